"""A cluster whose node processes the caller starts and stops, without `dss up`."""

import contextlib
import ctypes
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

from dss.deploy.model import cluster_of
from dss.deploy.render_local import render_local
from tools.cluster.host_faults import HostFaults
from tools.cluster.http import request
from tools.cluster.local import READY_S, LocalCluster, clean_environment

_SECRET: Final = "only-for-tests-0123456789"  # noqa: S105 - the nodes listen only on the loopback

_libc = ctypes.CDLL(None, use_errno=True)


def die_with_parent() -> None:
    _libc.prctl(1, signal.SIGKILL, 0, 0, 0)  # PR_SET_PDEATHSIG: nothing outlives the caller


class NodeProcesses(LocalCluster):
    """A cluster without a supervisor: a node restarts only when the caller restarts it.

    Args:
        counts: the numbers of lock, queue and cache nodes. Without lock nodes, RAFT_PEERS names
            one that never runs.
        env: environment variables for every node, which override the generated ones.
    """

    python = sys.executable
    """The interpreter, and therefore the DSS version, with which the next node starts."""

    def __init__(
        self, data_dir: Path, counts: tuple[int, int, int], env: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(data_dir, counts, env)
        cluster = cluster_of(*(max(count, 1) for count in counts))
        rendered = render_local(cluster, data_dir, base_port=self.base_port, cluster_secret=_SECRET)
        # A starting node would wait several seconds for a listed node that never runs.
        lists = {"QUEUE_NODES": counts[1], "CACHE_PEERS": counts[2]}
        own = {variable: "[]" for variable, count in lists.items() if not count} | self.env
        self._envs = {node.id: clean_environment() | node.env | own for node in rendered}
        self._hosts: dict[str, HostFaults] = {}
        self.nodes: dict[str, subprocess.Popen[str]] = {}
        self.logs: dict[str, list[str]] = {name: [] for name in self.all_names()}
        self._readers: dict[subprocess.Popen[str], threading.Thread] = {}

    def env_of(self, name: str) -> dict[str, str]:
        """Return the environment for the node's next start. The caller may change it."""
        return self._envs[name]

    def host(self, name: str) -> HostFaults:
        """Return the control of a node's disk and clock. First call this before the node starts."""
        if name not in self._hosts:
            assert not self.pid(name), f"call host({name!r}) before the node starts"
            self._hosts[name] = HostFaults()
            self._envs[name] |= self._hosts[name].env
        return self._hosts[name]

    def route_peers(
        self, names: list[str], listen: Callable[[list[tuple[str, str, int]]], list[int]]
    ) -> None:
        """Route the links among the nodes `names` through a proxy, from their next start.

        `listen` opens a proxy port for each (dialer, target, target's port), and returns the ports.
        """
        for name in names:
            env = self._envs[name]
            for variable in ("RAFT_PEERS", "QUEUE_NODES", "CACHE_PEERS"):
                peers = json.loads(env[variable])
                for peer in peers:
                    if peer["id"] != name and peer["id"] in names:
                        (peer["peer_port"],) = listen([(name, peer["id"], peer["peer_port"])])
                env[variable] = json.dumps(peers)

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
            env=self.env_of(name),
            start_new_session=True,
            preexec_fn=die_with_parent if sys.platform == "linux" else None,
        )
        reader = threading.Thread(target=self._read, args=(process, self.logs[name]), daemon=True)
        reader.start()
        self._readers[process] = reader

    def _read(self, process: subprocess.Popen[str], lines: list[str]) -> None:
        assert process.stdout is not None
        with process.stdout as stdout:
            lines.extend(line.rstrip("\n") for line in stdout)

    def wait_ready(self) -> None:
        def ready() -> bool:
            assert self.running() == self.all_names(), f"a node has exited\n{self.report()}"
            return self.all_ready()

        self.until(ready, "every node is ready", READY_S)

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

    def restart(self, name: str) -> None:
        """Shut a node down gracefully and start it again, without waiting until it is ready."""
        self.send([name], signal.SIGTERM)
        assert self.wait_for_exit(name) == 0, self.report()
        self.start_node(name)

    def running(self) -> list[str]:
        return [name for name in self.all_names() if self.pid(name)]

    def send(self, names: Iterable[str], number: signal.Signals) -> None:
        for name in names:
            if pid := self.pid(name):  # pid 0 would signal the whole process group
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        for host in self._hosts.values():
            host.set()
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
