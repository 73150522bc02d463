"""The addresses and the state of a cluster on 127.0.0.1, however its nodes were started."""

import os
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from dss.base.ids import LOCK_GROUP
from tools.cluster.http import request
from tools.cluster.polling import wait_until
from tools.cluster.ports import free_base_port

ROLE_OFFSET = {"lock": 0, "queue": 10, "cache": 20}
READY_S = 90
"""The startup timeout. It allows eight nodes to start and elect leaders on two busy cores."""
_SETTING_PREFIXES = (
    "ALLOW_", "AUTH_", "CACHE_", "CLUSTER_", "DATA_", "DSS_", "ELECTION_", "HEARTBEAT_", "MAKE",
    "MEMORY_", "NODE_", "QUEUE_", "RAFT_", "TEST_",
)  # fmt: skip


def clean_environment() -> dict[str, str]:
    """Return this process's environment without the variables that configure DSS or make."""
    return {
        name: value for name, value in os.environ.items() if not name.startswith(_SETTING_PREFIXES)
    }


class LocalCluster(ABC):
    """A cluster on free ports, with `counts` lock, queue and cache nodes."""

    tls = False
    status_timeout_s = 5.0
    token = ""
    """The bearer token for status requests, if the nodes require one."""

    def __init__(
        self, data_dir: Path, counts: tuple[int, int, int], env: Mapping[str, str] | None = None
    ) -> None:
        self.data_dir = data_dir
        self.env = dict(env or {})
        self.counts = dict(zip(ROLE_OFFSET, counts, strict=True))
        self.base_port = free_base_port()

    @abstractmethod
    def pid(self, name: str) -> int:
        """Return the pid of a node, or 0 if it is not running."""

    @abstractmethod
    def report(self) -> str:
        """Return the recent logs, for the message of a failure."""

    def pids(self) -> dict[str, int]:
        return {name: self.pid(name) for name in self.all_names()}

    def up_command(self) -> list[str]:
        """Return the `dss up` command that runs this cluster."""
        counts = [word for role, n in self.counts.items() for word in (f"--{role}", str(n))]
        place = ["--base-port", str(self.base_port), "--data-dir", str(self.data_dir)]
        return [sys.executable, "-m", "dss.cli.main", "up", *counts, *place, *["--tls"] * self.tls]

    def until[T](
        self, condition: Callable[[], T | None], description: str, timeout_s: float = 30
    ) -> T:
        """Call `wait_until`, and add every node's log to a failure."""
        try:
            return wait_until(description, condition, timeout_s)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.report()}") from None

    # --- addresses ---

    def names(self, role: str) -> list[str]:
        return [f"{role}-{n}" for n in range(1, self.counts[role] + 1)]

    def port(self, name: str) -> int:
        role, ordinal = name.split("-")
        return self.base_port + ROLE_OFFSET[role] + int(ordinal)

    def url(self, name: str) -> str:
        return f"{'https' if self.tls else 'http'}://127.0.0.1:{self.port(name)}"

    def urls(self, role: str) -> list[str]:
        return [self.url(name) for name in self.names(role)]

    def all_names(self) -> list[str]:
        return [name for role in ROLE_OFFSET for name in self.names(role)]

    def endpoints(self) -> str:
        return ",".join(self.url(name) for name in self.all_names())

    # --- cluster state ---

    def raft_groups(self, name: str) -> list[dict[str, Any]]:
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        url = f"{self.url(name)}/v1/raft/status"
        reply = request("GET", url, headers=headers, timeout=self.status_timeout_s)
        return reply.body["groups"] if reply.status == 200 else []

    def lock_group(self, name: str) -> dict[str, Any] | None:
        """Return a node's view of the Raft group that stores locks, or None if it reports none."""
        return next((g for g in self.raft_groups(name) if g["group_id"] == LOCK_GROUP), None)

    def leader_of(self, names: Iterable[str]) -> str | None:
        """Return the node among `names` that leads the lock group in the highest term, if any."""
        found = [
            (group["term"], name)
            for name in names
            if (group := self.lock_group(name)) and group["role"] == "leader"
        ]
        return max(found)[1] if found else None

    def lock_leader(self) -> str:
        """Wait until a lock node leads, and return its name."""
        return self.until(lambda: self.leader_of(self.names("lock")), "a leader of the lock group")

    def all_ready(self) -> bool:
        return all(
            request("GET", f"{self.url(name)}/readyz", timeout=5).status == 200
            for name in self.all_names()
        )
