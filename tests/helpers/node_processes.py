"""A base class for clusters whose node processes the test starts and stops, without `dss up`."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from cluster_process import READY_S, Cluster, request
from tls_files import TLS_EVERYWHERE, shared_settings
from waiting import T, wait_until

_libc = ctypes.CDLL(None, use_errno=True)


def _die_with_parent() -> None:
    _libc.prctl(1, signal.SIGKILL, 0, 0, 0)  # PR_SET_PDEATHSIG: nothing outlives the tests


class NodeProcesses(Cluster):
    """A cluster without a supervisor: a node restarts only when the test restarts it.

    Args:
        counts: the numbers of lock, queue and cache nodes.
        env: extra environment variables for every node, which a subclass applies in `env_of`.
    """

    python = sys.executable
    """The interpreter, and therefore the DSS version, with which the next node starts."""

    def __init__(
        self, data_dir: Path, counts: tuple[int, int, int], env: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(data_dir, counts, dict(env or {}))
        self.nodes: dict[str, subprocess.Popen[str]] = {}
        self.logs: dict[str, list[str]] = {name: [] for name in self.all_names()}
        self._readers: dict[subprocess.Popen[str], threading.Thread] = {}

    def env_of(self, name: str) -> dict[str, str]:
        """Return the environment for the node's next start."""
        raise NotImplementedError

    def command_of(self, name: str) -> list[str]:
        """Return the command that starts a node."""
        return [self.python, "-m", "dss.cli.main", "node"]

    def start(self, *, wait: bool = True) -> None:
        for name in self.all_names():
            self.start_node(name)
        if wait:
            self.wait_ready()

    def start_node(self, name: str) -> None:
        """Start a node. Only the main thread may call this.

        The kernel kills the child when the thread that created it exits (PR_SET_PDEATHSIG).
        """
        assert threading.current_thread() is threading.main_thread()
        assert not self.pid(name), f"{name} is already running"
        process = self.nodes[name] = subprocess.Popen(
            self.command_of(name),
            stdin=subprocess.DEVNULL,
            # Use a pipe, not a file, so that a node that cannot write files can still log the
            # error.
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=(shared_settings(name) if TLS_EVERYWHERE else {}) | self.env_of(name),
            start_new_session=True,
            preexec_fn=_die_with_parent if sys.platform == "linux" else None,
        )
        reader = threading.Thread(target=self._read, args=(process, self.logs[name]), daemon=True)
        reader.start()
        self._readers[process] = reader

    def _read(self, process: subprocess.Popen[str], lines: list[str]) -> None:
        assert process.stdout is not None
        with process.stdout as stdout:
            lines.extend(line.rstrip("\n") for line in stdout)

    def _collect(self, process: subprocess.Popen[str]) -> None:
        raise AssertionError("this cluster does not use dss up")

    def wait_ready(self) -> None:
        def ready() -> bool:
            assert self.running() == self.all_names(), f"a node has exited\n{self.report()}"
            return self.all_ready()

        self.until(ready, "every node is ready", READY_S)

    def until(
        self, condition: Callable[[], T | None], description: str, timeout_s: float = 30
    ) -> T:
        """Call `wait_until`, and add every node's log to a failure."""
        try:
            return wait_until(description, condition, timeout_s)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.report()}") from None

    def pid(self, name: str) -> int:
        process = self.nodes.get(name)
        return process.pid if process is not None and process.poll() is None else 0

    def kill(self, name: str) -> int:
        pid = self.pid(name)
        assert pid, f"{name} is not running\n{self.report()}"
        self.nodes[name].kill()
        self.nodes[name].wait()
        return pid

    def wait_for_exit(self, name: str, timeout_s: float = 30) -> int:
        """Wait for a node to exit, and return its exit code. `logs` then has all of its output."""
        process = self.nodes[name]
        self.until(lambda: process.poll() is not None, f"{name} exits", timeout_s)
        self._readers[process].join(5)
        return process.returncode

    def running(self) -> list[str]:
        return [name for name in self.all_names() if self.pid(name)]

    def send(self, names: Iterable[str], number: signal.Signals) -> None:
        for name in names:
            if pid := self.pid(name):  # pid 0 would signal the whole process group
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        self.send(self.running(), signal.SIGCONT)
        for process in self.nodes.values():
            process.send_signal(number)
        for process in self.nodes.values():
            try:
                process.wait(15)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        for reader in self._readers.values():
            reader.join(10)
        return 0

    def report(self) -> str:
        parts = []
        for name, lines in self.logs.items():
            ready = request("GET", f"{self.url(name)}/readyz", timeout=2)
            parts += [f"--- {name} (pid {self.pid(name)})", *lines[-25:], str(ready)]
        return "\n".join(parts)
