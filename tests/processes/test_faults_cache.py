"""Three cache nodes and a real Redis under load, while links break and Redis crashes or loses data.

No read may be stale (see cache_load.py), and the directory audit must find nothing. The tests print
the longest time without a response.
"""

from __future__ import annotations

import itertools
import os
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
import redis
from cache_load import PATIENCE_S, CacheLoad
from cache_nodes import CacheNodes
from cluster_process import Reply, request
from fault_proxy import DROP, HOLD, PASS, FaultProxy
from memory_servers import redis_server, sentinel
from waiting import wait_until

from dss.core.mesi.audit import AUDIT_MS
from dss.core.ring.ring import SLOTS

pytestmark = pytest.mark.faults
RESTING = [f"resting-{n}" for n in range(12)]
"""Keys that the workload does not touch, because its next write would hide a stale value or a copy
that the directory does not know about.
"""
REGRESSED = "dss_cache_memory_regressed_total"


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


def tell(port: int, *command: object) -> Any:
    """Send a command to Redis or a Sentinel, retrying until it responds, and return the result."""

    def answer() -> Any:
        client = redis.Redis("127.0.0.1", port, decode_responses=True, socket_timeout=PATIENCE_S)
        with client, suppress(redis.ConnectionError):
            return [client.execute_command(*command)]

    return wait_until(f"an answer to {command}", answer, PATIENCE_S)[0]


def pid_of(port: int) -> int:
    return int(tell(port, "INFO")["process_id"])


def answered(caches: CacheNodes, node: str, method: str, key: str, value: bytes | None) -> Reply:
    def answer() -> Reply | None:
        reply = request(method, f"{caches.url(node)}/v1/cache/{key}", raw=value)
        return reply if reply.status in (200, 201, 204, 404) else None

    return caches.until(answer, f"{method} {key} at {node}", PATIENCE_S)


def write_resting(caches: CacheNodes, value: bytes | None) -> None:
    """Write `value` to all idle keys, or delete them if `value` is None."""
    for key in RESTING:
        answered(caches, "cache-1", "PUT" if value else "DELETE", key, value)


def read_resting(caches: CacheNodes) -> set[bytes | None]:
    """Return the values of the idle keys on all nodes. Every node caches the keys as a result."""
    asked = itertools.product(caches.names("cache"), RESTING)
    replies = [answered(caches, node, "GET", key, None) for node, key in asked]
    return {reply.body if reply.status == 200 else None for reply in replies}


def assert_audit_finds_nothing(caches: CacheNodes) -> None:
    time.sleep(AUDIT_MS / 1000 + 0.5)  # let each node report its cached copies to the audit
    assert caches.total("dss_cache_unknown_total") == 0, caches.report()


def both_ways(one: str, *others: str) -> list[tuple[str, str]]:
    return [pair for other in others for pair in ((one, other), (other, one))]


def cut_off_and_heal(caches: CacheNodes, load: CacheLoad, proxy: FaultProxy) -> None:
    links = both_ways("cache-2", "cache-1", "cache-3")
    proxy.change(links, DROP)
    time.sleep(3)  # longer than the node's leases, and than a failover would take
    load.goes_on(
        "a node is cut off from the others",
        lambda client: (client.node == "cache-2") == (client.key.home == "cache-2"),
    )
    proxy.change(links, PASS)
    load.goes_on("its links are back")

    write_resting(caches, b"old")
    assert read_resting(caches) == {b"old"}
    links += both_ways("cache-2", "redis")
    proxy.change(links, HOLD)  # its writes reach Redis after those of its failover home
    load.goes_on(
        "a node is cut off from the others and from Redis",
        lambda client: client.node != "cache-2",
    )
    assert "cache-2" in caches.stood_in_for("cache-1", "cache-3"), caches.report()
    write_resting(caches, b"new")
    proxy.change(links, PASS)
    caches.until(
        lambda: caches.all_ready() and not caches.stood_in_for(*caches.names("cache")),
        "it has its keys again",
        PATIENCE_S,
    )
    load.goes_on("its links are back")
    assert read_resting(caches) == {b"new"}


@pytest.mark.smoke
def test_node_is_cut_off_then_redis_restarts_and_is_flushed__no_read_is_old(
    tmp_path: Path, stack: ExitStack
) -> None:
    first = stack.enter_context(ExitStack())
    port = first.enter_context(redis_server(tmp_path))
    proxy = FaultProxy()
    stack.callback(proxy.stop)
    caches = CacheNodes(tmp_path / "data", 3)
    caches.lead_through(proxy, port)
    stack.callback(caches.stop)
    caches.start()
    with CacheLoad(caches) as load:
        load.goes_on("no fault")
        cut_off_and_heal(caches, load, proxy)

        write_resting(caches, b"old")
        os.kill(pid_of(port), signal.SIGKILL)
        first.close()
        first.enter_context(redis_server(tmp_path, port=port))
        load.goes_on("Redis is killed and started again")
        assert read_resting(caches) == {b"old"}
        assert caches.total(REGRESSED) == 0

        load.may_forget = True
        tell(port, "FLUSHALL")
        load.goes_on("FLUSHALL")
        assert caches.total(REGRESSED) > 0
        write_resting(caches, b"new")  # nodes still cache these keys, but Redis has lost them
        assert read_resting(caches) == {b"new"}
    assert_audit_finds_nothing(caches)
    # A slot that Redis has lost cannot fail over, so even unused slots must be registered again.
    caches.until(lambda: len(tell(port, "KEYS", "*:slot:*")) == SLOTS, "all are back", PATIENCE_S)
    caches.kill("cache-2")
    write_resting(caches, b"served")


def test_sentinel_fails_over_to_an_older_copy__no_read_is_old(
    tmp_path: Path, stack: ExitStack
) -> None:
    for name in ("master", "replica"):
        (tmp_path / name).mkdir()
    master = stack.enter_context(
        redis_server(tmp_path / "master", "--repl-diskless-sync-delay", "0")
    )
    replica = stack.enter_context(
        redis_server(tmp_path / "replica", "--replicaof", "127.0.0.1", str(master))
    )
    wait_until("a replica", lambda: tell(replica, "INFO")["master_link_status"] == "up", PATIENCE_S)
    guide = stack.enter_context(sentinel(tmp_path, master, "sentinel failover-timeout main 10000"))
    wait_until("it is known", lambda: bool(tell(guide, "SENTINEL", "REPLICAS", "main")), PATIENCE_S)
    caches = CacheNodes(tmp_path / "data", 3, f"redis+sentinel://127.0.0.1:{guide}/main/0")
    stack.callback(caches.stop)
    caches.start()

    def replica_has_them() -> bool:
        return len(tell(replica, "KEYS", "*:line:resting-*")) == len(RESTING)

    with CacheLoad(caches) as load:
        write_resting(caches, b"old")
        wait_until("the replica has the values", replica_has_them, PATIENCE_S)
        behind = pid_of(replica)
        os.kill(behind, signal.SIGSTOP)
        try:
            tell(master, "CLIENT", "KILL", "TYPE", "replica")
            write_resting(caches, None)  # so that no node can serve a read from its cache
            load.goes_on("no fault")
            load.may_forget = True
            os.kill(pid_of(master), signal.SIGKILL)
        finally:
            os.kill(behind, signal.SIGCONT)
        # Lower the timeout only now: on a busy machine, the Sentinel could have failed over a live
        # master.
        tell(guide, "SENTINEL", "SET", "main", "down-after-milliseconds", 2_000)
        load.goes_on("the master is killed, its replica is behind")
        assert replica_has_them()
        assert read_resting(caches) == {None}
        assert caches.total(REGRESSED) > 0
    assert_audit_finds_nothing(caches)
