"""Three cache nodes and a real Redis under load, while links break and Redis crashes or loses data.

No read may be stale (see cache_load.py), and the directory audit must find nothing. The tests print
the longest time without a response.
"""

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
from cache_load import TIMEOUT_S, CacheLoad

from dss.base.slots import SLOTS
from dss.server.core.mesi.audit import AUDIT_MS
from helpers.processes.backing_stores import redis_server, sentinel
from helpers.processes.cache_nodes import CacheNodes
from helpers.processes.dss_up import Reply, request
from helpers.processes.fault_proxy import DROP, HOLD, PASS, FaultProxy
from helpers.waiting import wait_until

pytestmark = pytest.mark.faults
IDLE_KEYS = [f"resting-{n}" for n in range(12)]
"""Keys that the workload does not touch, because its next write would hide a stale value or a copy
that the directory does not know about.
"""
REGRESSED = "dss_cache_memory_regressed_total"


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


def redis_command(port: int, *command: object) -> Any:
    """Send a command to Redis or a Sentinel, retrying until it responds, and return the result."""

    def attempt() -> Any:
        client = redis.Redis("127.0.0.1", port, decode_responses=True, socket_timeout=TIMEOUT_S)
        with client, suppress(redis.ConnectionError):
            return [client.execute_command(*command)]

    return wait_until(f"a response to {command}", attempt, TIMEOUT_S)[0]


def pid_of(port: int) -> int:
    return int(redis_command(port, "INFO")["process_id"])


def request_until_served(
    caches: CacheNodes, node: str, method: str, key: str, value: bytes | None
) -> Reply:
    def attempt() -> Reply | None:
        reply = request(method, f"{caches.url(node)}/v1/cache/{key}", raw=value)
        return reply if reply.status in (200, 201, 204, 404) else None

    return caches.until(attempt, f"{method} {key} at {node}", TIMEOUT_S)


def write_idle_keys(caches: CacheNodes, value: bytes | None) -> None:
    """Write `value` to all idle keys, or delete them if `value` is None."""
    for key in IDLE_KEYS:
        request_until_served(caches, "cache-1", "PUT" if value else "DELETE", key, value)


def read_idle_keys(caches: CacheNodes) -> set[bytes | None]:
    """Return the values of the idle keys on all nodes. Every node caches the keys as a result."""
    pairs = itertools.product(caches.names("cache"), IDLE_KEYS)
    replies = [request_until_served(caches, node, "GET", key, None) for node, key in pairs]
    return {reply.body if reply.status == 200 else None for reply in replies}


def assert_audit_finds_nothing(caches: CacheNodes) -> None:
    time.sleep(AUDIT_MS / 1000 + 0.5)  # let each node report its cached copies to the audit
    assert caches.metric_total("dss_cache_unknown_total") == 0, caches.report()


def both_ways(one: str, *others: str) -> list[tuple[str, str]]:
    return [pair for other in others for pair in ((one, other), (other, one))]


def assert_refuses_as_isolated(caches: CacheNodes, node: str) -> None:
    """Check that the node refuses requests at once, instead of waiting for a peer or for Redis."""
    url = caches.url(node)
    caches.until(
        lambda: "cut off" in str(request("GET", f"{url}/v1/cache:stream").body),
        f"{node} refuses streams",
        TIMEOUT_S,
    )
    for method, key in itertools.product(("GET", "PUT", "DELETE"), IDLE_KEYS):
        value = b"refused" if method == "PUT" else None
        reply = request(method, f"{url}/v1/cache/{key}", raw=value)
        assert (reply.status, reply.body["code"]) == (503, "memory_unavailable"), reply.body
        assert "cut off" in reply.body["detail"]


def partition_and_heal(caches: CacheNodes, load: CacheLoad, proxy: FaultProxy) -> None:
    links = both_ways("cache-2", "cache-1", "cache-3")
    proxy.change(links, DROP)
    time.sleep(3)  # longer than the node's leases, and than a failover would take
    load.wait_for_progress(
        "a node is partitioned from its peers",
        lambda client: (client.node == "cache-2") == (client.key.home == "cache-2"),
    )
    proxy.change(links, PASS)
    load.wait_for_progress("the partition is healed")

    write_idle_keys(caches, b"old")
    assert read_idle_keys(caches) == {b"old"}
    links += both_ways("cache-2", "redis")
    proxy.change(links, HOLD)  # its writes reach Redis after those of its failover home
    load.wait_for_progress(
        "a node is partitioned from its peers and from Redis",
        lambda client: client.node != "cache-2",
    )
    assert "cache-2" in caches.failed_over_nodes("cache-1", "cache-3"), caches.report()
    write_idle_keys(caches, b"new")
    assert_refuses_as_isolated(caches, "cache-2")
    proxy.change(links, PASS)
    caches.until(
        lambda: caches.all_ready() and not caches.failed_over_nodes(*caches.names("cache")),
        "the node serves its keys again",
        TIMEOUT_S,
    )
    load.wait_for_progress("the partition is healed")
    assert read_idle_keys(caches) == {b"new"}


@pytest.mark.smoke
def test_node_partitioned_then_redis_restarted_and_flushed__no_stale_read(
    tmp_path: Path, stack: ExitStack
) -> None:
    first = stack.enter_context(ExitStack())
    port = first.enter_context(redis_server(tmp_path))
    proxy = FaultProxy()
    stack.callback(proxy.stop)
    caches = CacheNodes(tmp_path / "data", 3)
    caches.route_through(proxy, port)
    stack.callback(caches.stop)
    caches.start()
    with CacheLoad(caches) as load:
        load.wait_for_progress("no fault")
        partition_and_heal(caches, load, proxy)

        write_idle_keys(caches, b"old")
        os.kill(pid_of(port), signal.SIGKILL)
        first.close()
        first.enter_context(redis_server(tmp_path, port=port))
        load.wait_for_progress("Redis is killed and started again")
        assert read_idle_keys(caches) == {b"old"}
        assert caches.metric_total(REGRESSED) == 0

        load.allow_misses = True
        redis_command(port, "FLUSHALL")
        load.wait_for_progress("FLUSHALL")
        assert caches.metric_total(REGRESSED) > 0
        write_idle_keys(caches, b"new")  # nodes still cache these keys, but Redis has lost them
        assert read_idle_keys(caches) == {b"new"}
    assert_audit_finds_nothing(caches)
    # A slot that Redis has lost cannot fail over, so even unused slots must be registered again.
    caches.until(
        lambda: len(redis_command(port, "KEYS", "*:slot:*")) == SLOTS, "all slots exist", TIMEOUT_S
    )
    caches.kill("cache-2")
    write_idle_keys(caches, b"served")


def test_sentinel_fails_over_to_a_lagging_replica__no_stale_read(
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
    wait_until(
        "a replica", lambda: redis_command(replica, "INFO")["master_link_status"] == "up", TIMEOUT_S
    )
    sentinel_port = stack.enter_context(
        sentinel(tmp_path, master, "sentinel failover-timeout main 10000")
    )
    wait_until(
        "the Sentinel knows the replica",
        lambda: bool(redis_command(sentinel_port, "SENTINEL", "REPLICAS", "main")),
        TIMEOUT_S,
    )
    caches = CacheNodes(tmp_path / "data", 3, f"redis+sentinel://127.0.0.1:{sentinel_port}/main/0")
    stack.callback(caches.stop)
    caches.start()

    def replica_has_idle_keys() -> bool:
        return len(redis_command(replica, "KEYS", "*:line:resting-*")) == len(IDLE_KEYS)

    with CacheLoad(caches) as load:
        write_idle_keys(caches, b"old")
        wait_until("the replica has the values", replica_has_idle_keys, TIMEOUT_S)
        replica_pid = pid_of(replica)
        os.kill(replica_pid, signal.SIGSTOP)
        try:
            redis_command(master, "CLIENT", "KILL", "TYPE", "replica")
            write_idle_keys(caches, None)  # so that no node can serve a read from its cache
            load.wait_for_progress("no fault")
            load.allow_misses = True
            os.kill(pid_of(master), signal.SIGKILL)
        finally:
            os.kill(replica_pid, signal.SIGCONT)
        assert replica_has_idle_keys(), "the replica has missed the deletes"
        # Lower the timeout only now: on a busy machine, the Sentinel could have failed over a live
        # master.
        redis_command(sentinel_port, "SENTINEL", "SET", "main", "down-after-milliseconds", 2_000)
        load.wait_for_progress("the master is killed, its replica is behind")
        assert read_idle_keys(caches) == {None}
        assert caches.metric_total(REGRESSED) > 0
    assert_audit_finds_nothing(caches)
