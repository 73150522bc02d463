"""A cluster whose nodes talk to each other through a fault proxy, with methods to inject faults."""

import signal
from collections.abc import Iterable, Mapping
from itertools import permutations
from pathlib import Path

from dss.server.config.variables import PEER_LISTS
from helpers.processes.fault_proxy import DROP, PASS, FaultProxy
from helpers.processes.nodes import NodeProcesses


class FaultCluster(NodeProcesses):
    """A cluster of lock or queue nodes, connected to each other through a fault-injecting proxy.

    Args:
        nodes: the number of nodes of `role`.
        role: `lock` or `queue`. A queue cluster also has one lock node, which gets no faults.
        dirs: data directories by node name. Other nodes keep their data under `data_dir`.
        env: environment variables for every node, which override the generated ones.
    """

    status_timeout_s = 2.0  # a paused node never responds

    def __init__(
        self,
        data_dir: Path,
        nodes: int,
        *,
        role: str = "lock",
        dirs: Mapping[str, Path] | None = None,
        env: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(data_dir, (nodes, 0, 0) if role == "lock" else (1, nodes, 0), env)
        self.role = role
        self.dirs = dict(dirs or {})
        self.proxy = FaultProxy()
        self.route_peers(self.names(role), self.proxy.listen)
        absent = {name: "[]" for name, listed in PEER_LISTS.items() if not self.counts[listed]}
        for name, own in self._envs.items():
            own.update(absent, DATA_DIR=str(self.dir_of(name)))

    def dir_of(self, name: str) -> Path:
        return self.dirs.get(name, self.data_dir / name)

    def wait_ready(self) -> None:
        super().wait_ready()
        self.lock_leader()

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        super().stop(number)
        self.proxy.stop()
        return 0

    def report(self) -> str:
        seen = [f"{name}: {self.lock_group(name)}" for name in self.running()]
        return "\n".join([super().report(), *seen])

    # --- network faults ---

    def others(self, *names: str) -> list[str]:
        return [name for name in self.names(self.role) if name not in names]

    def between(self, one: Iterable[str], other: Iterable[str]) -> list[tuple[str, str]]:
        """Return the directed links from the nodes in `one` to the nodes in `other`."""
        other = list(other)
        return [(a, b) for a in one for b in other if a != b]

    def isolate(self, names: Iterable[str], mode: str = DROP) -> None:
        """Partition the given nodes from the rest, in both directions."""
        names = list(names)
        rest = self.others(*names)
        self.proxy.change(self.between(names, rest) + self.between(rest, names), mode)

    def heal(self) -> None:
        pairs = list(permutations(self.names(self.role), 2))
        self.proxy.change(pairs, PASS)
