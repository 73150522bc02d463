"""The Redis backing store against a real server: restarts, failover, limits and ACLs."""

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import redis

from dss.base.clock import boottime_ms
from dss.base.errors import Invalid
from dss.base.slots import slot_of
from dss.server.backing_store import open_store
from dss.server.backing_store.ports import (
    BackingStore,
    Stored,
    StoreFull,
    StoreUnavailable,
    StoreUnknown,
)
from dss.server.backing_store.redis import scripts as redis_scripts
from dss.server.backing_store.redis import store as redis_memory
from dss.server.backing_store.redis.server import RedisServer
from dss.server.backing_store.redis.settings import CHECKED_SETTINGS, warnings_of
from dss.server.config.memory_url import parse_memory_url
from dss.server.core.mesi.messages import PUT
from helpers.in_process.cache_cluster import Cluster
from helpers.marks import linux_only
from helpers.processes.backing_stores import redis_server
from helpers.waiting import run, until, wait_until


def stored(version: int, value: bytes = b"x", expires_unix_ms: int = 0) -> Stored:
    return Stored(value, version, "text/plain", expires_unix_ms)


def run_with_acquired_slot(
    port: int, scenario: Callable[[BackingStore, int], Awaitable[None]], user: str = ""
) -> None:
    """Acquire slot 0, then run `scenario` with the store and the slot's sequence number."""

    async def main() -> None:
        memory = open_store(f"redis://{user}127.0.0.1:{port}/0", "test")
        await memory.start()
        try:
            await scenario(memory, (await memory.acquire_slots("me", 1, [0]))[0])
        finally:
            await memory.stop()

    run(main())


def admin(port: int) -> redis.Redis:
    return redis.Redis(port=port)


def test_scripts_flushed__are_reloaded_transparently(tmp_path: Path) -> None:
    with redis_server(tmp_path) as port, admin(port) as client:

        async def scenario(memory: BackingStore, begin: int) -> None:
            await memory.write(0, "k", stored(begin + 1))
            client.script_flush()
            written = [memory.write(0, f"k{n}", stored(begin + 2 + n)) for n in range(20)]
            assert await asyncio.gather(*written) == [False] * 20
            client.script_flush()
            assert await memory.read(0, "k") == stored(begin + 1)
            client.script_flush()
            assert await memory.fence(0, "k", begin + 30) == stored(begin + 1)
            client.script_flush()
            assert await memory.delete(0, "k", begin + 31) is True
            client.script_flush()
            assert (await memory.acquire_slots("me", 1, list(range(100))))[0] > begin + 31

        run_with_acquired_slot(port, scenario)


@pytest.mark.slow
@pytest.mark.smoke
@linux_only
def test_failover_by_replicaof__new_primary_found_by_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("one", "two"):
        (tmp_path / name).mkdir()

    async def main(port: int) -> None:
        primary = ["127.0.0.1"]

        async def look_up(host: str, *args: object, **kwargs: object) -> list[object]:
            return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (primary[0], port))]

        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)
        memory = open_store(f"redis://redis.example:{port}/0", "test")
        await memory.start()
        begin = (await memory.acquire_slots("me", 1, [0]))[0]
        await memory.write(0, "k", stored(begin + 1))
        with redis.Redis("127.0.0.1", port) as old, redis.Redis("127.0.0.2", port) as new:
            old.config_set("repl-diskless-sync-delay", 0)
            new.replicaof("127.0.0.1", port)
            await until(lambda: new.info("replication").get("master_link_status") == "up")
            assert old.wait(1, 5_000) == 1
            new.replicaof("NO", "ONE")
            old.replicaof("127.0.0.2", port)
            primary[0] = "127.0.0.2"
            with pytest.raises(StoreUnavailable, match="read only replica"):
                await memory.write(0, "k", stored(begin + 2))
            assert await memory.write(0, "k", stored(begin + 3)) is True
            assert new.hget("dss:{test}:line:k", "n") == b"%d" % (begin + 3)
        await memory.stop()

    with (
        redis_server(tmp_path / "one") as port,
        redis_server(tmp_path / "two", port=port, host="127.0.0.2"),
    ):
        asyncio.run(main(port))


@pytest.mark.parametrize("first_address", ["refuses", "hangs"])
def test_name_has_several_addresses__the_reachable_one_is_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first_address: str
) -> None:
    async def main(port: int) -> None:
        async def look_up(host: str, *args: object, **kwargs: object) -> list[object]:
            addresses = ("127.0.0.2", "127.0.0.1")
            return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (each, port)) for each in addresses]

        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)
        server = RedisServer(*parse_memory_url(f"redis://redis.example:{port}/1"), 60)
        with socket.socket() as silent:
            if first_address == "hangs":
                silent.bind(("127.0.0.2", port))
                silent.listen()
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.3):
                        await server.connect()
            connection = await server.connect()
        assert connection.host == "127.0.0.1"
        await connection.disconnect()

    with redis_server(tmp_path) as port:
        run(main(port))


def test_listing_keys__its_script_names_a_key(tmp_path: Path) -> None:
    """ElastiCache Serverless refuses scripts without keys."""
    with redis_server(tmp_path) as port, admin(port) as client:

        async def scenario(memory: BackingStore, begin: int) -> None:
            client.config_set("slowlog-log-slower-than", 0)
            await memory.keys("", "", 10)
            commands = [entry["command"].split() for entry in client.slowlog_get(100)]
            # The periodic sweep of expired keys may have run its script too.
            scripts = [words for words in commands if words[0] == b"EVALSHA"]
            keys = {tuple(words[2:4]) for words in scripts if b"dss:{test}:line:*" in words}
            assert keys == {(b"1", b"dss:{test}:slot:0")}

        run_with_acquired_slot(port, scenario)


def test_listing_one_key__reads_only_its_slot(tmp_path: Path) -> None:
    with redis_server(tmp_path) as port, admin(port) as client:

        async def scenario(memory: BackingStore, begin: int) -> None:
            slot = slot_of("k")
            begin = (await memory.acquire_slots("me", 1, [slot]))[slot]
            await memory.write(slot, "k", stored(begin + 1))
            client.config_resetstat()
            assert [name.key for name in (await memory.keys("", "", 10)).names] == ["k"]
            # Periodic checks of the store can add a few.
            assert client.info("commandstats")["cmdstat_hmget"]["calls"] < 20

        run_with_acquired_slot(port, scenario)


def test_full__writes_fail_and_other_operations_work(tmp_path: Path) -> None:
    with redis_server(tmp_path) as port, admin(port) as client:
        if client.info()["redis_version"] < "7":
            pytest.skip("not applicable: a full Redis 6 refuses everything except reads")

        async def scenario(memory: BackingStore, begin: int) -> None:
            await memory.write(0, "k", stored(begin + 1))
            client.config_set("maxmemory", 1)
            with pytest.raises(StoreFull, match="full: raise its maxmemory") as caught:
                await memory.write(0, "other", stored(begin + 2))
            assert (caught.value.code, caught.value.status) == ("memory_full", 503)
            assert await memory.read(0, "k") == stored(begin + 1)
            assert await memory.fence(0, "k", begin + 2) == stored(begin + 1)
            assert (await memory.acquire_slots("me", 1, [0, 1]))[0] > begin + 2
            assert await memory.delete(0, "k", begin + 1_000_000_000) is True
            client.config_set("maxmemory", 0)
            assert await memory.write(0, "k", stored(begin + 1_000_000_001)) is False

        run_with_acquired_slot(port, scenario)


def wait_for_dataset(port: int) -> None:
    """Wait until a restarted Redis has loaded its data. It accepts connections before that."""
    with redis.Redis("127.0.0.1", port, protocol=2) as client:
        wait_until("Redis has loaded its data", lambda: not client.info("persistence")["loading"])


def test_restarted_while_idle__the_first_write_works(tmp_path: Path) -> None:
    async def main() -> None:
        with redis_server(tmp_path) as port:
            memory = open_store(f"redis://127.0.0.1:{port}/0", "test")
            await memory.start()
            begin = (await memory.acquire_slots("me", 1, [0]))[0]
            await memory.write(0, "k", stored(begin + 1))
        await asyncio.sleep(2 * redis_memory.IDLE_S)
        with redis_server(tmp_path, port=port):
            wait_for_dataset(port)
            assert await memory.write(0, "k", stored(begin + 2)) is True
        await asyncio.sleep(2 * redis_memory.IDLE_S)
        with pytest.raises(StoreUnavailable, match="connecting"):
            await memory.write(0, "k", stored(begin + 3))
        with redis_server(tmp_path, port=port):
            wait_for_dataset(port)
            assert await memory.read(0, "k") == stored(begin + 2)
            assert memory.losses_detected == 0
        await memory.stop()

    asyncio.run(main())


def test_script_fails_partway__outcome_is_unknown_until_fenced(tmp_path: Path) -> None:
    with redis_server(tmp_path) as port, admin(port) as client:
        client.acl_setuser(
            "dss", enabled=True, nopass=True, keys=["*"], commands=["+@all", "-pexpire"]
        )

        async def scenario(memory: BackingStore, begin: int) -> None:
            later = int(time.time() * 1000) + 60_000
            with pytest.raises(StoreUnknown, match=r"can't run this command|no permissions to run"):
                await memory.write(0, "k", stored(begin + 1, b"half", later))
            found = await memory.fence(0, "k", begin + 1)
            assert found == stored(begin + 1, b"half", later), "nothing undoes it"
            assert await memory.write(0, "k", stored(begin + 2)) is True

        run_with_acquired_slot(port, scenario, "dss:any@")


def test_malformed_record__fails_its_operation_and_not_the_next(tmp_path: Path) -> None:
    with redis_server(tmp_path) as port, admin(port) as client:

        async def scenario(memory: BackingStore, begin: int) -> None:
            client.hset("dss:{test}:slot:1", "sequence", "not a number")
            with pytest.raises(StoreUnavailable, match="malformed data"):
                await memory.slot_owner(1)
            assert await memory.write(0, "k", stored(begin + 1)) is False

        run_with_acquired_slot(port, scenario)


def test_wrong_password__unavailable_and_password_not_shown(tmp_path: Path) -> None:
    async def main(port: int) -> None:
        memory = open_store(f"redis://:wr0ng-secret@127.0.0.1:{port}/0", "test")
        await memory.start()
        with pytest.raises(StoreUnavailable) as caught:
            await memory.acquire_slots("me", 1, [0])
        await memory.stop()
        assert "wr0ng-secret" not in str(caught.value)

    with redis_server(tmp_path, "--requirepass", "right") as port:
        asyncio.run(main(port))


@pytest.mark.parametrize("ttl_ms", [100, 60_000, 366 * 24 * 3_600_000])
def test_value_with_ttl__is_kept_one_second_longer_plus_clock_drift(
    tmp_path: Path, ttl_ms: int
) -> None:
    with redis_server(tmp_path) as port, admin(port) as client:

        async def scenario(memory: BackingStore, begin: int) -> None:
            ends = memory.unix_ms() + ttl_ms
            await memory.write(0, "k", stored(begin + 1, b"x", ends))
            left = client.pttl("dss:{test}:line:k")
            assert ttl_ms < left <= ttl_ms + ttl_ms // 1_000 + 1_000
            await memory.write(0, "k", stored(begin + 2))
            assert client.pttl("dss:{test}:line:k") == -1

        run_with_acquired_slot(port, scenario)


@pytest.mark.parametrize("ahead_s", [-3_600, 3_600])
def test_node_clock_is_wrong__values_expire_by_the_server_clock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ahead_s: int
) -> None:
    async def main(url: str) -> None:
        made = Cluster(1, url)
        node = await made.start("cache-1")
        await made.ready()
        assert (await node.service.write("k", PUT, b"v", ttl_ms=600_000)).status == 201
        await made.stop("cache-1")
        now, now_ns = time.time, time.time_ns
        monkeypatch.setattr(time, "time", lambda: now() + ahead_s)
        monkeypatch.setattr(time, "time_ns", lambda: now_ns() + ahead_s * 10**9)
        node = await made.start("cache-1")
        await made.ready()
        result = await node.service.read("k")
        assert (result.status, result.value) == (200, b"v")
        line = node.service.lookup("k")
        assert line is not None
        assert line.expires_ms - boottime_ms() < 660_000
        await made.stop("cache-1")

    with redis_server(tmp_path) as port:
        asyncio.run(main(f"redis://127.0.0.1:{port}/0"))


def test_user_may_not_run_time__works_with_a_warning(tmp_path: Path) -> None:
    with redis_server(tmp_path) as port, admin(port) as client:
        client.acl_setuser(
            "dss", enabled=True, nopass=True, keys=["*"], commands=["+@all", "-time"]
        )

        async def scenario(memory: BackingStore, begin: int) -> None:
            await memory.write(0, "k", stored(begin + 1))
            assert await memory.read(0, "k") == stored(begin + 1)
            assert abs(memory.unix_ms() - time.time() * 1000) < 60_000
            (line,) = memory.warnings()
            assert "TIME is not allowed" in line

        run_with_acquired_slot(port, scenario, "dss:any@")


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-lru", "allkeys-random"])
def test_evicting__a_miss_and_never_an_error_or_an_older_value(tmp_path: Path, policy: str) -> None:
    options = ("--appendonly", "yes", "--appendfsync", "always", "--maxmemory-policy", policy)
    with redis_server(tmp_path, *options) as port, admin(port) as client:
        client.config_set("maxmemory", client.info("memory")["used_memory"] + 3_000_000)

        async def scenario(memory: BackingStore, begin: int) -> None:
            numbers = await memory.acquire_slots("me", 1, list(range(64)))
            newest: dict[str, Stored] = {}
            missing = 0
            for round_ in range(20):
                later = int(time.time() * 1000) + 600_000
                writes, reads = [], []
                for n in range(200):
                    slot, key = n % 64, f"k{round_ % 7}/{n}"
                    numbers[slot] += 1
                    value = b"%d" % numbers[slot] + b"x" * 2_000
                    newest[key] = stored(numbers[slot], value, later)
                    writes.append(memory.write(slot, key, newest[key]))
                await asyncio.gather(*writes)
                keys = list(newest)
                reads = [memory.read(int(key.split("/")[1]) % 64, key) for key in keys]
                for key, found in zip(keys, await asyncio.gather(*reads), strict=True):
                    assert found in (newest[key], None)
                    missing += found is None
            assert missing > 0
            assert client.info("stats")["evicted_keys"] > 0
            (line,) = memory.warnings()
            assert policy in line

        run_with_acquired_slot(port, scenario)


def test_server_without_script_flags__gets_scripts_without_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unknown = {k: s.replace("#!lua", "#!later", 1) for k, s in redis_scripts.SCRIPTS.items()}
    monkeypatch.setattr(redis_memory, "SCRIPTS", unknown)
    with redis_server(tmp_path) as port:

        async def scenario(memory: BackingStore, begin: int) -> None:
            await memory.write(0, "k", stored(begin + 1))
            assert await memory.read(0, "k") == stored(begin + 1)
            assert await memory.delete(0, "k", begin + 2) is True

        run_with_acquired_slot(port, scenario)


DURABLE = {
    "appendonly": "yes",
    "appendfsync": "always",
    "no-appendfsync-on-rewrite": "no",
    "maxmemory": "0",
    "maxmemory-policy": "noeviction",
}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, []),
        ({"maxmemory": "100"}, []),
        ({"maxmemory-policy": "allkeys-lru"}, []),
        ({"appendonly": "no", "appendfsync": "everysec"}, ["since its last snapshot"]),
        ({"appendfsync": "everysec"}, ["about a second"]),
        ({"appendfsync": "no"}, ["half a minute"]),
        ({"no-appendfsync-on-rewrite": "yes"}, ["no-appendfsync-on-rewrite is yes"]),
        ({"maxmemory": "9", "maxmemory-policy": "allkeys-lru"}, ["full, values are evicted"]),
        ({"maxmemory": "9", "maxmemory-policy": "volatile-lru"}, ["values with a TTL are"]),
    ],
)
def test_settings__only_those_that_can_lose_data_cause_a_warning(
    changes: dict[str, str], expected: list[str]
) -> None:
    found = warnings_of(DURABLE | changes)
    assert len(found) == len(expected)
    assert all(part in line for part, line in zip(expected, found, strict=True))


def test_settings_that_cannot_be_read__named() -> None:
    (line,) = warnings_of({})
    assert all(name in line for name in CHECKED_SETTINGS)


def test_settings_of_a_running_server__are_checked(tmp_path: Path) -> None:
    options = ("--appendonly", "yes", "--appendfsync", "always")
    with redis_server(tmp_path, *options, "--no-appendfsync-on-rewrite", "yes") as port:

        async def scenario(memory: BackingStore, begin: int) -> None:
            (line,) = memory.warnings()
            assert "while the append-only file is rewritten" in line

        run_with_acquired_slot(port, scenario)


COMMANDS = [
    "+select", "+ping", "+time", "+config|get", "+script|load", "+evalsha", "+hmget", "+hset",
    "+del", "+persist", "+pexpire",
]  # fmt: skip


def test_user_with_the_commands_of_the_manual__serves_and_without_scan_lists_nothing(
    tmp_path: Path,
) -> None:
    async def scenario(memory: BackingStore, begin: int) -> None:
        later = int(time.time() * 1000) + 60_000
        await memory.write(0, "k", stored(begin + 1, b"x", later))
        await memory.write(0, "k", stored(begin + 2))
        await memory.delete(0, "k", begin + 3)
        with pytest.raises(StoreUnavailable, match=r"needs the command \+scan"):
            await memory.keys("", "", 10)
        assert await memory.write(0, "k", stored(begin + 4)) is False, "writes still work"
        client.acl_setuser("dss", enabled=True, nopass=True, keys=["dss:*"], commands=["+scan"])
        assert (await memory.keys("", "", 10)).after == ""

    with redis_server(tmp_path) as port, admin(port) as client:
        client.acl_setuser("dss", enabled=True, nopass=True, keys=["dss:*"], commands=COMMANDS)
        run_with_acquired_slot(port, scenario, "dss:any@")


def test_keys_with_an_unknown_cursor__invalid(tmp_path: Path) -> None:
    async def scenario(memory: BackingStore, begin: int) -> None:
        with pytest.raises(Invalid, match="`next` value of the previous page"):
            await memory.keys("", "k17", 10)

    with redis_server(tmp_path) as port:
        run_with_acquired_slot(port, scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_keys_among_many_others__bounded_work_and_none_lost(tmp_path: Path) -> None:
    async def scenario(memory: BackingStore, begin: int) -> None:
        with client.pipeline() as pipeline:
            for n in range(50_000):
                pipeline.set(f"another's:{n}", "")
            pipeline.execute()
        slot = slot_of("k")
        begin = (await memory.acquire_slots("me", 1, [slot]))[slot]
        await memory.write(slot, "k", stored(begin + 1))
        found, after, pages = [], "", 0
        while after or not pages:
            page = await memory.keys("", after, 1_000)
            found += [name.key for name in page.names]
            after, pages = page.after, pages + 1
        assert found == ["k"]
        assert pages > 3, "one page must not scan everything"

    with redis_server(tmp_path) as port, admin(port) as client:
        run_with_acquired_slot(port, scenario)
