"""Failovers of an external Redis, by Sentinel or in cluster mode."""

import itertools
from contextlib import ExitStack, suppress

import pytest
import redis
from pair_servers import retry

from dss.server.backing_store.ports import Stored, StoreUnavailable
from helpers.processes.backing_stores import redis_server, run_with_memory, sentinel
from helpers.processes.free_ports import free_port
from helpers.waiting import until, wait_until


@pytest.fixture
def start(tmp_path_factory):
    """Return a function that starts a server or Sentinel, and returns its port and a client."""
    with ExitStack() as stack:

        def start(kind, *arguments):
            port = stack.enter_context(kind(tmp_path_factory.mktemp("redis"), *arguments))
            return port, stack.enter_context(redis.Redis("127.0.0.1", port, protocol=2))

        yield start


def succeeds(client, *command):
    with suppress(redis.RedisError):
        return client.execute_command(*command)
    return False


async def writer(memory):
    versions = itertools.count((await retry(lambda: memory.acquire_slots("me", 1, [0])))[0] + 1)
    return lambda key: retry(lambda: memory.write(0, key, Stored(b"v", next(versions), "", 0)))


def test_sentinel_names_another_primary__writes_leave_the_old_one_that_still_works(start):
    (old, _), (new, new_client) = start(redis_server), start(redis_server)
    port, monitor = start(sentinel, old)

    async def scenario(memory):
        write = await writer(memory)
        monitor.sentinel_remove("main")
        monitor.sentinel_monitor("main", "127.0.0.1", new, 1)

        async def reaches_the_new_primary():
            await write("k")
            return new_client.exists("dss:{test}:line:k")

        await until(reaches_the_new_primary)

    run_with_memory(f"redis+sentinel://127.0.0.1:{port}/main", scenario)


@pytest.mark.parametrize("stale", ["dead", "replica", "older_epoch"])
def test_first_sentinel_is_stale__the_working_primary_is_used(start, stale):
    primary, client = start(redis_server)
    settings = ("--replicaof", "127.0.0.1", str(free_port())) if stale == "replica" else ()
    wrong = free_port() if stale == "dead" else start(redis_server, *settings)[0]
    epoch = 0 if stale == "older_epoch" else 5
    monitors = [
        start(sentinel, wrong, f"sentinel config-epoch main {epoch}"),
        start(sentinel, primary, "sentinel config-epoch main 5"),
    ]
    wait_until("the Sentinels run", lambda: all(succeeds(one, "PING") for _, one in monitors))

    async def scenario(memory):
        await (await writer(memory))("k")
        assert client.exists("dss:{test}:line:k")

    hosts = ",".join(f"127.0.0.1:{port}" for port, _ in monitors)
    run_with_memory(f"redis+sentinel://{hosts}/main", scenario)


def test_newest_primary_is_down__an_outdated_one_is_not_used(start):
    outdated, client = start(redis_server)
    monitors = [
        start(sentinel, outdated),
        start(sentinel, free_port(), "sentinel config-epoch main 5"),
    ]
    wait_until("the Sentinels run", lambda: all(succeeds(one, "PING") for _, one in monitors))

    async def scenario(memory):
        with pytest.raises(StoreUnavailable):
            await memory.acquire_slots("me", 1, [0])
        assert client.dbsize() == 0

    hosts = ",".join(f"127.0.0.1:{port}" for port, _ in monitors)
    run_with_memory(f"redis+sentinel://{hosts}/main", scenario)


def test_server_refuses_all_writes__its_usage_says_why(start):
    port, _ = start(redis_server, "--min-replicas-to-write", "1")

    async def scenario(memory):
        assert "NOREPLICAS" in (await retry(memory.usage)).write_error

    run_with_memory(f"redis://127.0.0.1:{port}", scenario)


@pytest.mark.slow
def test_cluster_mode_failover__moved_is_followed(start):
    if start(redis_server)[1].info()["redis_version"] < "7":
        pytest.skip("not applicable: Redis 6 cannot choose its cluster port")
    buses = [str(free_port()), str(free_port())]
    settings = ("--repl-diskless-sync-delay", "0", "--cluster-enabled", "yes", "--cluster-port")
    (port, old), (new_port, new) = (start(redis_server, *settings, bus) for bus in buses)
    old.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16_383)
    old.execute_command("CLUSTER", "MEET", "127.0.0.1", new_port, buses[1])
    old_id = old.execute_command("CLUSTER", "MYID")

    async def scenario(memory):
        await until(lambda: succeeds(new, "CLUSTER", "REPLICATE", old_id))
        write = await writer(memory)
        await write("before")
        await until(lambda: new.dbsize() == old.dbsize())
        new.execute_command("CLUSTER", "FAILOVER", "TAKEOVER")
        await until(lambda: old.info()["role"] == "slave")
        await write("after")
        assert await memory.read(0, "before") is not None

    run_with_memory(f"redis://127.0.0.1:{port}", scenario)
