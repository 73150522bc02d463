"""The cache service: real links over TCP, real SQLite, real coherence."""

import asyncio
import contextlib
import logging
import sqlite3
import time
from pathlib import Path

import pytest

from dss.server.core.mesi.effects import CacheResult
from dss.server.core.mesi.messages import ANY_VERSION, DELETE, INCR, PUT, TOUCH
from dss.server.services.cache.service import CacheService
from helpers.in_process.cache_cluster import LEASE_MS, Cluster, cluster
from helpers.processes.free_ports import free_port
from helpers.waiting import run, until


async def put(service: CacheService, key: str, value: bytes, ttl_ms: int = 0) -> CacheResult:
    return await service.write(key, PUT, value, "text/plain", ttl_ms)


async def get(service: CacheService, key: str) -> bytes | None:
    line = service.lookup(key)
    if line is not None:
        return line.value
    response = await service.read(key)
    assert response.status in (200, 404), response
    return response.value if response.status == 200 else None


async def states(made: Cluster, key: str) -> list[str]:
    return [(await node.service.diagnostics.line(key)).state for node in made.nodes.values()]


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("home", ["cache-1", "cache-2"])
def test_read_read_write_read__goes_through_states_e_s_m_i(tmp_path: Path, home: str) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            key = made.key_at(home)
            assert await get(one, key) is None
            first = await put(one, key, b"v1")
            assert first.status == 201
            assert await states(made, key) == ["M", "I"]
            await asyncio.sleep(2.5 * LEASE_MS / 1000)  # renewals keep a used copy alive
            assert await states(made, key) == ["M", "I"]
            assert await get(two, key) == b"v1"
            assert await states(made, key) == ["S", "S"]
            second = await put(two, key, b"v2")
            assert (second.status, second.version > first.version) == (200, True)
            assert await states(made, key) == ["I", "M"]
            assert await get(one, key) == b"v2"
            assert (await one.write(key, DELETE)).status == 204
            assert await states(made, key) == ["I", "I"]
            assert await get(two, key) is None
            view = await two.diagnostics.line(key)
            assert (view.home, view.owner, view.sharers, view.epoch) == (home, None, [], 1)

    asyncio.run(main())


def test_lone_read__exclusive(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            key = made.key_at("cache-1")
            await put(made.nodes["cache-1"].service, key, b"v")
            for name in list(made.nodes):
                await made.stop(name)
            for name in made.configs:
                await made.start(name)
            await made.ready()
            two = made.nodes["cache-2"].service
            assert await get(two, key) == b"v"
            assert await states(made, key) == ["I", "E"]
            view = await two.diagnostics.line(key)
            assert (view.owner, view.sharers) == ("cache-2", ["cache-2"])
            assert view.lease_ms_left is not None
            assert 0 < view.lease_ms_left <= LEASE_MS

    asyncio.run(main())


def test_concurrent_increments_on_both_nodes__none_lost(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            services = [node.service for node in made.nodes.values()]
            responses = await asyncio.gather(
                *(services[n % 2].write("n", INCR, delta=1) for n in range(60))
            )
            assert [a for a in responses if a.status >= 300] == []
            assert sorted(int(a.value) for a in responses) == list(range(1, 61))
            assert len({a.version for a in responses}) == 60

    asyncio.run(main())


def test_conditions__checked_at_the_home(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            key = made.key_at("cache-1")
            created = await two.write(key, PUT, b"a", if_none_match=(ANY_VERSION,))
            assert created.status == 201
            again = await one.write(key, PUT, b"b", if_none_match=(ANY_VERSION,))
            assert (again.status, again.code, again.version) == (
                412,
                "precondition_failed",
                created.version,
            )
            swapped = await one.write(key, PUT, b"c", if_match=(created.version,))
            assert swapped.status == 200
            assert (await two.write(key, PUT, b"d", if_match=(created.version,))).status == 412
            assert await get(two, key) == b"c"
            assert (await two.write(key, INCR, delta=1)).status == 422

    asyncio.run(main())


def test_ttl__value_is_never_served_after_it_expires(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            for home in made.configs:
                key = made.key_at(home)
                began = time.monotonic()
                before = await put(one, key, b"v", ttl_ms=250)
                ends = time.monotonic() + 0.25
                assert await get(two, key) == b"v" or time.monotonic() >= began + 0.25
                while time.monotonic() < ends:
                    assert await get(two, key) in (b"v", None)
                    await asyncio.sleep(0.01)
                assert await get(one, key) is None
                assert await get(two, key) is None
                after = await put(two, key, b"w")
                assert after.version > before.version

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.smoke
def test_backing_store_fails_during_handover__failover_home_serves_once_it_recovers(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            home, other = (node.service for node in made.nodes.values())
            blocker = sqlite3.connect(tmp_path / "memory.db", isolation_level=None)
            blocker.execute("BEGIN IMMEDIATE")
            stop = asyncio.create_task(home.hand_over())
            await until(lambda: "cannot take over for cache-1" in caplog.text)
            blocker.execute("ROLLBACK")
            blocker.close()
            await until(lambda: other.core.handover.replaced_homes == ["cache-1"])
            assert (await put(other, made.key_at("cache-1"), b"v")).status == 201
            await stop

    with caplog.at_level(logging.INFO, "dss.cache"):
        asyncio.run(main())


def test_sharer_dies__write_waits_at_most_its_lease(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = made.nodes["cache-1"].service, made.nodes["cache-2"].service
            key = made.key_at("cache-1")
            await put(one, key, b"v")
            assert await get(two, key) == b"v"
            await made.stop("cache-2")
            assert (await put(one, key, b"w")).status == 200
            assert (await one.diagnostics.line(key)).sharers == ["cache-1"]

    asyncio.run(main())


def test_stop_before_the_backing_store_is_reachable__stops_acquiring_slots(tmp_path: Path) -> None:
    async def main() -> None:
        made = Cluster(1, f"redis://127.0.0.1:{free_port()}/0")
        node = await made.start("cache-1")

        def claims() -> bool:
            return any(task.get_name() == "cache-acquire-slots" for task in asyncio.all_tasks())

        await until(claims)
        await node.service.hand_over()
        assert not claims()
        await made.stop("cache-1")

    asyncio.run(main())


def test_values_exceed_the_capacity__are_evicted_and_still_read_correctly(tmp_path: Path) -> None:
    async def main() -> None:
        made = Cluster(2, f"sqlite://{tmp_path}/memory.db", capacity_mib=1)
        for name in made.configs:
            await made.start(name)
        await made.ready()
        one, two = (node.service for node in made.nodes.values())
        value = b"x" * 100_000
        # sequentially, because a response that is slower than a lease leaves no copy
        for n in range(40):
            await put(one, f"k{n}", value + b"%d" % n)
        assert one.diagnostics.stats().evictions >= 25
        assert one.diagnostics.stats().bytes <= one.capacity_bytes
        for n in range(40):
            assert await get(two, f"k{n}") == value + b"%d" % n
        assert one.core.directory.entry_count + two.core.directory.entry_count <= 20
        for name in list(made.nodes):
            await made.stop(name)

    asyncio.run(main())


@pytest.mark.parametrize("holder", ["cache-1", "cache-2"])
def test_peek_at_a_value_that_the_store_evicted__finds_another_nodes_copy(
    tmp_path: Path, holder: str
) -> None:
    async def main() -> None:
        async with cluster(tmp_path, 3) as made:
            service, key = made.nodes[holder].service, made.key_at("cache-1")
            # On a busy machine, a copy's lease can expire during an attempt.
            while True:
                await put(service, key, b"hot")
                with contextlib.closing(sqlite3.connect(tmp_path / "memory.db")) as store, store:
                    assert store.execute("DELETE FROM lines").rowcount == 1
                had_copy = service.lookup(key) is not None
                peeks = [await node.service.diagnostics.peek(key) for node in made.nodes.values()]
                if had_copy and service.lookup(key) is not None:
                    break
            assert [(each.status, each.value) for each in peeks] == [(200, b"hot")] * 3
            assert sorted(await states(made, key)) == ["I", "I", "M"]

    run(main())


def test_concurrent_reads_of_a_missing_key__share_one_request(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            two = made.nodes["cache-2"].service
            key = made.key_at("cache-1")
            responses = await asyncio.gather(*(two.read(key) for _ in range(200)))
            assert {a.status for a in responses} == {404}
            assert two.core.directory.entry_count == 0

    asyncio.run(main())


def test_touch__sets_a_new_ttl_and_keeps_the_value_on_all_nodes(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            for home in made.configs:
                key = made.key_at(home)
                assert (await one.write(key, TOUCH, ttl_ms=60_000)).status == 404
                put_ = await one.write(key, PUT, b"v", "text/plain", 60_000)
                assert 0 < put_.ttl_left_ms <= 60_000
                touched = await two.write(key, TOUCH, ttl_ms=3_600_000)
                assert (touched.status, touched.version > put_.version) == (200, True)
                for service in (one, two):
                    response = await service.read(key)
                    assert (response.value, response.content_type) == (b"v", "text/plain")
                    assert response.version == touched.version
                    assert 60_000 < response.ttl_left_ms <= 3_600_000
                assert (await one.write(key, TOUCH)).status == 200
                assert (await two.read(key)).ttl_left_ms == 0
                await one.write(key, PUT, b"", "text/plain")
                await two.write(key, TOUCH, ttl_ms=60_000)
                line = two.lookup(key)
                if line is not None:  # its lease may have expired
                    assert (line.value, line.content_type) == (b"", "text/plain")
                    assert 0 < two.ttl_left_ms(line) <= 60_000

    asyncio.run(main())


def test_counter_that_keeps_its_expiry__only_the_first_increment_sets_it(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            first = await one.write("n", INCR, delta=1, ttl_ms=60_000, keep_end=True)
            assert 0 < first.ttl_left_ms <= 60_000
            second = await two.write("n", INCR, delta=1, ttl_ms=3_600_000, keep_end=True)
            assert (second.value, 0 < second.ttl_left_ms <= 60_000) == (b"2", True)
            third = await one.write("n", INCR, delta=1, ttl_ms=3_600_000)
            assert third.ttl_left_ms > 60_000
            await one.write("m", INCR, delta=1)
            assert (await two.write("m", INCR, ttl_ms=60_000, keep_end=True)).ttl_left_ms == 0

    asyncio.run(main())


def test_cache_stopped_after_an_internal_error__discards_peer_messages(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one = made.nodes["cache-1"].service
            one._fail(AssertionError("planted"))
            await asyncio.sleep(3 * LEASE_MS / 1000)
            assert len(one._inbox) < 3
            assert "planted" in (one.readiness() or "")

    asyncio.run(main())


def test_core_raises_any_exception__the_node_stops_serving(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one = made.nodes["cache-1"].service
            await put(one, "copy", b"v")
            monkeypatch.setattr(one.core, "step", lambda events, now_ms: {}["planted"])
            assert (await put(one, "k", b"v")).status == 504
            assert "KeyError: 'planted'" in (one.readiness() or "")
            assert one.lookup("copy") is None

    run(main())
