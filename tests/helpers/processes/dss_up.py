"""A real cluster for tests: `dss up` as a child process on free ports, and small HTTP helpers."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import psutil

from helpers.inputs.tls_files import TLS_EVERYWHERE, copy_authority
from tools.cluster.http import Reply, request
from tools.cluster.local import READY_S, ROLE_OFFSET, LocalCluster, clean_environment

__all__ = ["ROLE_OFFSET", "Cluster", "Reply", "alive", "dss", "environment", "request"]


def environment() -> dict[str, str]:
    """Return this process's environment without the variables that configure DSS."""
    trust = {"DSS_CA_FILE": os.environ["DSS_CA_FILE"]} if TLS_EVERYWHERE else {}
    return clean_environment() | trust


def dss(*arguments: str, env: dict[str, str] | None = None, timeout: float = 60) -> Any:
    """Run a `dss` command and return its CompletedProcess, with the output as text."""
    return subprocess.run(
        [sys.executable, "-m", "dss.cli.main", *arguments],
        capture_output=True,
        text=True,
        timeout=timeout,
        env={**environment(), **(env or {})},
    )


class Cluster(LocalCluster):
    """A cluster run by `dss up`. `stop()` may be called at any time, and ends all its nodes."""

    tls = TLS_EVERYWHERE

    def __init__(
        self,
        data_dir: Path,
        counts: tuple[int, int, int] = (3, 3, 2),
        env: dict[str, str] | None = None,
        options: tuple[str, ...] = (),
    ) -> None:
        super().__init__(data_dir, counts, env)
        self.options = options
        self.lines: list[str] = []
        self.process: subprocess.Popen[str] | None = None

    def start(self, *, wait: bool = True) -> None:
        self.lines = []
        if TLS_EVERYWHERE:
            copy_authority(self.data_dir / "tls")
        self.process = subprocess.Popen(
            [*self.up_command(), *self.options],
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            env={**environment(), **self.env},
        )  # fmt: skip
        self._reader = threading.Thread(target=self._collect, args=(self.process,), daemon=True)
        self._reader.start()
        if wait:
            self.wait_ready()

    def _collect(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        with process.stdout as stdout:
            for line in stdout:
                self.lines.append(line.rstrip("\n"))

    def wait_ready(self) -> None:
        def ready() -> bool:
            assert self.process is not None
            assert self.process.poll() is None, f"dss up ended:\n{self.report()}"
            return any(line.startswith("Try:") for line in list(self.lines))

        self.until(ready, "dss up is ready", READY_S)

    def stop(self, number: signal.Signals = signal.SIGINT) -> int:
        """Signal `dss up` and return its exit code. Kill it if it still runs after 30 s."""
        process = self.process
        if process is None:
            return 0
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(number)
        try:
            code = process.wait(30)
        except subprocess.TimeoutExpired:
            process.kill()
            code = process.wait()
        self._reader.join(10)
        return code

    def report(self) -> str:
        """Return the output of `dss up` and the last lines of each node's log."""
        parts = ["\n".join(self.lines)]
        for log in sorted(self.data_dir.glob("logs/*.log")):
            tail = log.read_text(errors="replace").splitlines()[-15:]
            parts.append("\n".join([f"--- {log.name}", *tail]))
        return "\n".join(parts)

    def pid(self, name: str) -> int:
        """Return the pid of the process that listens on the node's port, or 0 if there is none."""
        assert self.process is not None
        for child in psutil.Process(self.process.pid).children():
            with contextlib.suppress(psutil.Error):
                # Listing a process's connections parses those of the whole machine.
                if child.environ().get("NODE_ID") != name:
                    continue
                for found in child.net_connections("tcp"):
                    if (found.status, found.laddr.port) == (psutil.CONN_LISTEN, self.port(name)):
                        return child.pid
        return 0

    def kill(self, name: str) -> int:
        """Kill a node with SIGKILL and return its pid."""
        pid = self.pid(name)
        assert pid, f"{name} does not run\n{self.report()}"
        os.kill(pid, signal.SIGKILL)
        return pid


def alive(pid: int) -> bool:
    """Return True if the process exists and is not a zombie."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
