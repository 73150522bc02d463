"""Data loss in a real backing store: lost values are missing, and no stale value is read."""

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest

from dss.base.slots import slot_of
from dss.server.backing_store import open_store
from dss.server.backing_store.ports import BackingStore, OwnershipLost, Stored
from dss.server.core.mesi.messages import PUT
from helpers.in_process.cache_cluster import Cluster
from helpers.processes.backing_stores import RedisKeys, SqliteRows, redis_server, tampered
from helpers.waiting import run


@pytest.fixture(params=["sqlite", "redis"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "sqlite":
        yield f"sqlite://{tmp_path}/memory.db"
    else:
        with redis_server(tmp_path) as port:
            yield f"redis://127.0.0.1:{port}/0"


def stored(version: int, value: bytes) -> Stored:
    return Stored(value, version, "text/plain", 0)


Scenario = Callable[[BackingStore, RedisKeys | SqliteRows], Awaitable[None]]


def run_with_tampering(url: str, scenario: Scenario) -> None:
    async def main() -> None:
        memory = open_store(url, "test")
        await memory.start()
        try:
            await memory.acquire_slots("me", 1, [0, 1])
            with tampered(url) as outside:
                await scenario(memory, outside)
        finally:
            await memory.stop()

    run(main())


def test_flushed__empty_and_writable_at_once(url: str) -> None:
    async def scenario(memory: BackingStore, outside: RedisKeys | SqliteRows) -> None:
        begin = (await memory.acquire_slots("me", 1, [0, 1]))[0]
        await memory.write(0, "k", stored(begin + 1, b"v"))
        outside.flush()
        assert await memory.read(0, "k") is None
        assert await memory.write(0, "k", stored(begin + 2, b"w")) is False
        assert await memory.read(0, "k") == stored(begin + 2, b"w")
        assert memory.losses_detected == 1
        assert await memory.delete(1, "other", begin + 1_000) is False
        assert memory.losses_detected == 2

    run_with_tampering(url, scenario)


def test_slot_record_evicted__its_values_are_missing_and_others_stay(url: str) -> None:
    async def scenario(memory: BackingStore, outside: RedisKeys | SqliteRows) -> None:
        numbers = await memory.acquire_slots("me", 1, [0, 1])
        for slot in (0, 1):
            await memory.write(slot, f"k{slot}", stored(numbers[slot] + 1, b"v"))
        outside.forget_slot(0)
        assert await memory.read(0, "k0") is None, "the value could be stale"
        assert await memory.read(1, "k1") is not None
        assert await memory.write(0, "k0", stored(numbers[0] + 2, b"w")) is False
        assert await memory.read(0, "k0") == stored(numbers[0] + 2, b"w")

    run_with_tampering(url, scenario)


def test_rollback__overwritten_key_is_missing_rather_than_stale(url: str) -> None:
    async def scenario(memory: BackingStore, outside: RedisKeys | SqliteRows) -> None:
        begin = (await memory.acquire_slots("me", 1, [0, 1]))[0]
        await memory.write(0, "k", stored(begin + 1, b"old"))
        copy = outside.copy()
        assert await memory.read(0, "k") == stored(begin + 1, b"old")
        outside.restore(copy)
        assert await memory.read(0, "k") == stored(begin + 1, b"old"), "it lacks nothing"
        await memory.write(0, "k", stored(begin + 2, b"new"))
        outside.restore(copy)
        assert await memory.read(0, "k") is None
        assert memory.losses_detected == 1

    run_with_tampering(url, scenario)


@pytest.mark.parametrize(("lost_writes", "survives"), [(50, True), (500, False)])
def test_rollback__older_values_stay_if_the_journal_covers_it(url, lost_writes, survives):
    async def scenario(memory, outside):
        versions = itertools.count((await memory.acquire_slots("me", 1, [0]))[0] + 1)

        def write(key):
            return memory.write(0, key, stored(next(versions), b"v"))

        await asyncio.gather(*map(write, ("old", "overwritten", "deleted")))
        copy = outside.copy()
        await write("overwritten")
        await memory.delete(0, "deleted", next(versions))
        await asyncio.gather(*(write(f"page/{n}") for n in range(lost_writes)))
        for _ in range(2):
            outside.restore(copy)
            if memory.kind == "redis":  # One batch finds the loss, and is retried in order.
                await asyncio.gather(write("a"), memory.read(0, "old"), write("b"))
                assert await memory.read(0, "a") is not None
            assert (await memory.read(0, "old") is not None) == survives
            assert await memory.read(0, "overwritten") is None
            assert await memory.read(0, "deleted") is None

    run_with_tampering(url, scenario)


def test_rollback_to_an_earlier_process__the_slot_is_renewed(url: str) -> None:
    async def scenario(memory: BackingStore, outside: RedisKeys | SqliteRows) -> None:
        begin = (await memory.acquire_slots("me", 1, [0]))[0]
        await memory.write(0, "k", stored(begin + 1, b"v"))
        copy = outside.copy()
        after = open_store(url, "test")
        await after.start()
        begin = (await after.acquire_slots("my next process", 1, [0]))[0]
        outside.restore(copy)
        assert await after.read(0, "k") is None
        assert await after.write(0, "k", stored(begin + 1, b"w")) is False
        assert after.losses_detected == 1
        await after.stop()

    run_with_tampering(url, scenario)


def test_slot_lost_during_a_failover__is_not_renewed(url: str) -> None:
    """The home may have returned and acquired the slot before the record was lost."""

    async def scenario(home: BackingStore, outside: RedisKeys | SqliteRows) -> None:
        begin = (await home.acquire_slots("home/1", 1, [0, 1]))[0]
        home.renounce()
        successor = open_store(url, "test")
        await successor.start()
        assert sorted(
            await successor.acquire_slots("other/1", 1, [0, 1], predecessor="home/1")
        ) == [
            0,
            1,
        ]
        outside.flush()
        for lost in (
            successor.read(0, "k"),
            successor.write(1, "l", stored(begin * 2, b"v")),
            home.read(0, "k"),
            home.fence(1, "l", begin * 2),
        ):
            with pytest.raises(OwnershipLost):
                await lost
        assert await successor.acquire_slots("other/1", 1, [0, 1], predecessor="home/1") == {}
        await successor.stop()

    run_with_tampering(url, scenario)


def test_successor_takes_over_again__only_slots_that_lost_data_are_emptied(url):
    async def scenario(memory, outside):
        numbers = await memory.acquire_slots("next/1", 1, [0, 1, 2], "me")
        for slot in numbers:
            await memory.write(slot, f"k{slot}", stored(numbers[slot] + 1, b"old"))
        copy = outside.copy()
        await memory.write(1, "k1", stored(numbers[1] + 2, b"new"))
        outside.restore(copy)
        outside.forget_slot(0)
        assert await memory.acquire_slots("next/2", 1, [0, 1, 2], "")
        assert [bool(await memory.read(n, f"k{n}")) for n in numbers] == [False, False, True]

    run_with_tampering(url, scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_flushed_while_no_home_runs__versions_keep_rising(url: str) -> None:
    async def main() -> None:
        begun = []
        for owner in ("first", "second"):
            memory = open_store(url, "test")
            await memory.start()
            begun.append((await memory.acquire_slots(owner, 1, [0]))[0])
            for n in range(1, 101):
                await memory.write(0, "k", stored(begun[-1] + n, b"v"))
            await memory.stop()
            with tampered(url) as outside:
                outside.flush()
        assert begun[1] > begun[0] + 100

    asyncio.run(main())


def test_flushed_under_two_nodes__both_keep_serving_and_log_once(
    url: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        made = Cluster(2, url)
        for name in made.configs:
            await made.start(name)
        await made.ready()
        one, two = (node.service for node in made.nodes.values())
        keys = [made.key_at(name) for name in made.configs]
        before = {}
        for key in keys:
            before[key] = (await one.write(key, PUT, b"v")).version
            assert (await two.read(key)).value == b"v"
        with tampered(url) as outside:
            outside.flush()
        for key in keys:
            # Both nodes still have valid copies, despite the flush.
            assert one.lookup(key) is not None
            assert two.lookup(key) is not None
            missing = await two.read(f"{key}/never written")
            assert missing.status == 404
            refused = await two.write(key, PUT, b"x", if_match=(1,))
            assert refused.status == 412
            result = await two.write(key, PUT, b"w")
            assert result.status in (200, 201)
            assert result.version > before[key]
            assert (await one.read(key)).value == b"w"
        assert one.memory.losses_detected + two.memory.losses_detected >= 2
        for name in list(made.nodes):
            await made.stop(name)

    with caplog.at_level(logging.WARNING, "dss.cache"):
        asyncio.run(main())
    lines = [r.message for r in caplog.records if "has lost data" in r.message]
    assert len(lines) == 2, "one for each node"


def test_slot_lost_before_a_graceful_shutdown__the_successor_still_serves_it(
    url: str,
) -> None:
    async def main() -> None:
        made = Cluster(2, url)
        for name in made.configs:
            await made.start(name)
        await made.ready()
        home, other = (node.service for node in made.nodes.values())
        key = made.key_at(home.node_id)
        with tampered(url) as outside:
            outside.forget_slot(slot_of(key))
        await home.hand_over()
        assert home.core.handover.successor == other.node_id
        assert (await other.write(key, PUT, b"v")).status == 201
        for name in list(made.nodes):
            await made.stop(name)

    asyncio.run(main())
