"""The lab with a Redis pair as its backing store, and the ways to break the pair."""

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import permutations
from typing import Any

import chaos_faults as inject
from chaos_history import History
from chaos_lab import Lab

from dss.base.ids import META_GROUP
from helpers.processes.fault_proxy import DROP, PASS
from helpers.processes.redis_server import RedisProcess
from tools.cluster.http import request

SERVERS = ("127.0.0.1", "127.1")
"""Two spellings of one address. Each cache node has its own proxy ports, and a server's name, on
which the nodes must agree, omits the port only if the hosts differ.
"""
HISTORY_LEAD_S = 2
LAG_S = 0.5
"""Less than the second after which the primary would drop its standby, and run alone."""


class PairLab(Lab):
    """Every connection to a Redis server passes through the proxy, including its peer's."""

    def start_store(self) -> None:
        self.servers: dict[str, RedisProcess] = {}
        for number, (name, peer) in enumerate(permutations(SERVERS), 1):
            server = RedisProcess(self.data_dir / f"redis-{number}")
            (port,) = self.proxy.listen([(peer, name, server.port)])
            server.settings += ["--replica-announce-port", str(port)]
            self.servers[name] = self.redis.enter_context(server)
        for node in self.names("cache"):
            ports = self.proxy.listen((node, name, self.servers[name].port) for name in SERVERS)
            hosts = ",".join(f"{name}:{port}" for name, port in zip(SERVERS, ports, strict=True))
            self.env_of(node)["MEMORY_URL"] = f"redis+pair://{hosts}/0"

    def _store(self, node: str) -> dict[str, Any]:
        headers = {"Authorization": f"Bearer {self.token}"}
        return request("GET", f"{self.url(node)}/v1/store", headers=headers).body

    def server_with(self, role: str) -> str:
        def find() -> str | None:
            pair = self._store("cache-1")["pair"]
            names = {server["role"]: server["name"] for server in pair["servers"]}
            return names.get(role) if pair["state"] == "replicated" else None

        return self.until(find, "the pair is replicated")

    def targets(self, service: str, position: str) -> list[str]:
        if position in ("primary", "standby"):
            return [self.server_with(position)]
        primary = self.server_with("primary")
        if position == "link":
            return list(SERVERS)
        cache = self.choose("cache", leader=False)
        if position == "client":
            return [primary, cache]
        (leader,) = (
            name
            for name in self.names("lock")
            for group in self.raft_groups(name)
            if (group["group_id"], group["role"]) == (META_GROUP, "leader")
        )
        return [primary, cache, leader]

    @contextmanager
    def check_data(self) -> Iterator[list[str]]:
        history, failures = History(), []
        with history.record(self.urls("cache")):
            time.sleep(HISTORY_LEAD_S)
            yield failures
        failures += history.violations({name: partial(self._stored, name) for name in SERVERS})

    def _stored(self, server: str, key: str) -> str | None:
        cluster_id = self.env_of("cache-1")["CLUSTER_ID"]
        return self.servers[server].call("HGET", f"dss:{{{cluster_id}}}:line:{key}", "v")


def stop(number: signal.Signals, *, lose_disk: bool = False) -> inject.Injector:
    """Return an injector that stops a server, and kills the nodes on its machine."""

    @contextmanager
    def injector(lab: PairLab, targets: list[str]) -> Iterator[None]:
        server, *nodes = targets
        with inject.kill(lab, nodes):
            lab.servers[server].stop(number, lose_disk=lose_disk)
            yield
            lab.servers[server].start()

    return injector


@contextmanager
def pause(lab: PairLab, targets: list[str]) -> Iterator[None]:
    server, *nodes = targets
    with inject.pause(lab, nodes):
        lab.servers[server].process.send_signal(signal.SIGSTOP)
        yield
        lab.servers[server].process.send_signal(signal.SIGCONT)


@contextmanager
def cut(lab: PairLab, targets: list[str]) -> Iterator[None]:
    lab.proxy.change(permutations(targets), DROP)
    yield
    lab.proxy.change(permutations(targets), PASS)


@contextmanager
def lose_primary_during_lag(lab: PairLab, targets: list[str]) -> Iterator[None]:
    """Lose writes that only the primary has. Over the loopback, a standby hardly ever lags."""
    (primary,) = (lab.servers[name] for name in targets)
    with cut(lab, list(SERVERS)):
        time.sleep(LAG_S)
        primary.stop(lose_disk=True)
    yield
    primary.start()
