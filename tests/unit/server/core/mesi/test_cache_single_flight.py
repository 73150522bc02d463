"""Load leases: only one client in the cluster loads a value that is missing or about to expire."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from cache_simulation import judge, simulate

from dss.base import limits
from dss.server.core.mesi import effects as fx
from dss.server.core.mesi.effects import CacheResult
from dss.server.core.mesi.entries import Entry, LoadLease
from dss.server.core.mesi.load_leases import LoadLeaseTable
from dss.server.core.mesi.messages import (
    DELETE,
    INCR,
    PUT,
    GetLoadLease,
    HandoverRequest,
    LoadLeaseReply,
)
from dss.server.core.mesi.node import CacheNode
from dss.server.services.cache.service import CacheService
from helpers.in_process.cache_cluster import Cluster, cluster
from helpers.waiting import until

MINUTE_MS = 60_000


async def claim(
    service: CacheService,
    key: str,
    *,
    wait_ms: int = MINUTE_MS,
    stale_ms: int = 0,
    load_ms: int = MINUTE_MS,
) -> CacheResult:
    return await service.claim(key, load_ms=load_ms, wait_ms=wait_ms, stale_ms=stale_ms)


def waiting(made: Cluster) -> int:
    """Return the number of clients that wait for a load lease, across all homes."""
    return sum(node.service.core.directory.load_leases.waiting for node in made.nodes.values())


@pytest.mark.parametrize("home", ["cache-1", "cache-2"])
def test_many_clients_miss__one_loads_the_value_and_all_get_it(tmp_path: Path, home: str) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            services = [node.service for node in made.nodes.values()]
            key = made.key_at(home)
            loads = 0

            async def get_or_load(service: CacheService) -> bytes:
                nonlocal loads
                result = await claim(service, key)
                if result.status == 200:
                    assert not result.claim
                    return result.value
                assert (result.status, result.claim > 0) == (404, True)
                loads += 1
                await until(lambda: waiting(made) == 199)
                stored = await service.write(key, PUT, b"row", claim=result.claim)
                assert stored.status == 201
                return b"row"

            found = await asyncio.gather(*(get_or_load(services[n % 2]) for n in range(200)))
            assert (set(found), loads) == ({b"row"}, 1)
            assert waiting(made) == 0

    asyncio.run(main())


def test_key_written_during_a_load__loaded_value_is_not_stored(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            for home in made.configs:
                key = made.key_at(home)
                for op, left in ((DELETE, 404), (PUT, 200)):
                    number = (await claim(one, key)).claim
                    assert number
                    # even a delete of a missing key ends the lease
                    await two.write(key, op, b"newer")
                    fill = await one.write(key, PUT, b"old", claim=number)
                    assert (fill.status, fill.code) == (412, "claim_ended")
                    assert (await two.read(key)).status == left

    asyncio.run(main())


def test_lease_released__next_waiter_gets_it_and_no_value_is_deleted(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            for home in made.configs:
                key = made.key_at(home)
                first = await claim(one, key)
                second = asyncio.create_task(claim(two, key))
                await until(lambda: waiting(made) == 1)
                assert (await one.write(key, DELETE, claim=first.claim)).status == 204
                result = await second
                assert result.claim > first.claim
                late = await one.write(key, PUT, b"late", claim=first.claim)
                assert (late.status, late.code) == (412, "claim_ended")
                assert (await two.write(key, PUT, b"v", claim=result.claim)).status == 201
                for number in (first.claim, result.claim):
                    assert (await two.write(key, DELETE, claim=number)).status == 204
                assert (await one.read(key)).value == b"v"

    asyncio.run(main())


def test_lease_released_after_a_failed_load__all_waiters_return_without_one(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            for home in made.configs:
                key = made.key_at(home)
                first = await claim(one, key)
                waiters = asyncio.gather(claim(one, key), claim(two, key), claim(two, key))
                await until(lambda: waiting(made) == 3)
                await one.write(key, DELETE, claim=first.claim, failed=True)
                assert {(result.status, result.claim) for result in await waiters} == {(404, 0)}
                assert (await claim(two, key)).claim

    asyncio.run(main())


def test_loaded_value_is_being_written_at_a_successor__its_key_still_counts_as_loading(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            key = made.key_at("cache-1")
            await made.nodes["cache-1"].service.hand_over()
            await made.stop("cache-1")
            two = made.nodes["cache-2"].service
            number = (await claim(two, key)).claim
            writing, go, write = asyncio.Event(), asyncio.Event(), two.memory.start_write

            async def slow_write(*args: Any) -> None:
                writing.set()
                await go.wait()
                write(*args)

            monkeypatch.setattr(
                two.memory, "start_write", lambda *args: asyncio.create_task(slow_write(*args))
            )
            stored = two.write(key, PUT, b"old", claim=number)
            await writing.wait()
            assert [name.key for name in (await two.diagnostics.loading_keys("", "")).names] == [
                key
            ]
            go.set()
            assert (await stored).status == 201
            assert (await two.diagnostics.loading_keys("", "")).names == []

    asyncio.run(main())


def test_lease_times_out__next_client_loads_too_and_the_first_write_wins(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            key = made.key_at("cache-2")
            first = await claim(one, key, load_ms=100)
            second = await claim(two, key)
            assert second.claim > first.claim > 0
            assert (await one.write(key, PUT, b"late", claim=first.claim)).status == 201
            assert (await two.write(key, PUT, b"later", claim=second.claim)).status == 412
            assert (await two.read(key)).value == b"late"

    asyncio.run(main())


@pytest.mark.parametrize("deleted", [False, True])
def test_lease_times_out_without_waiters__value_is_stored_unless_the_key_was_deleted(
    tmp_path: Path, deleted: bool
) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            key = made.key_at("cache-2")
            table = made.nodes["cache-2"].service.core.directory.load_leases
            number = (await claim(one, key, load_ms=100)).claim
            await until(lambda: bool(table._overdue))
            if deleted:
                await two.write(key, DELETE)
            stored = await one.write(key, PUT, b"row", claim=number)
            assert stored.status == (412 if deleted else 201)
            assert not table._overdue

    asyncio.run(main())


def test_link_to_a_waiter_is_lost__the_lease_skips_that_waiter() -> None:
    given: list[LoadLeaseReply] = []
    numbers = iter(range(1, 9))
    table = LoadLeaseTable(
        1,
        next_number=lambda key: next(numbers),
        send=lambda peer, reply: given.append(reply),
        is_alive=lambda peer, boot: True,
        forget=lambda entry: None,
    )
    entry = Entry("k")
    for request, peer in enumerate(("b", "c", "d"), 1):
        message = GetLoadLease("k", 1, "a1", request, 1, 5_000, 0, MINUTE_MS, 5_000)
        table.acquire(entry, peer, f"{peer}1", message, 0)
    table.on_link_down("c")
    table.release(entry, 1, 0)
    table.check_invariants()
    assert [(reply.request, reply.claim) for reply in given] == [(1, 1), (3, 2)]


def test_wait_times_out__no_lease_and_no_value(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            key = made.key_at("cache-2")
            assert (await claim(one, key)).claim
            for wait_ms in (0, 150):
                result = await claim(two, key, wait_ms=wait_ms)
                assert (result.status, result.claim) == (404, 0)

    asyncio.run(main())


def test_waiter_disconnects__the_lease_passes_to_the_next_waiter(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            key = made.key_at("cache-2")
            first = await claim(one, key)
            gone = asyncio.create_task(claim(one, key))
            await until(lambda: waiting(made) == 1)
            last = asyncio.create_task(claim(two, key))
            await until(lambda: waiting(made) == 2)
            gone.cancel()
            await one.write(key, DELETE, claim=first.claim)
            assert (await last).claim > first.claim

    asyncio.run(main())


def test_value_about_to_expire__one_client_refreshes_it_and_none_waits(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            for home in made.configs:
                key = made.key_at(home)
                await one.write(key, PUT, b"old", ttl_ms=MINUTE_MS)
                fresh = await claim(two, key, stale_ms=MINUTE_MS // 2)
                assert (fresh.value, fresh.claim) == (b"old", 0)
                results = await asyncio.gather(
                    *(claim((one, two)[n % 2], key, stale_ms=MINUTE_MS) for n in range(50))
                )
                assert {(a.status, a.value) for a in results} == {(200, b"old")}
                assert all(0 < a.ttl_left_ms <= MINUTE_MS for a in results)
                (number,) = (a.claim for a in results if a.claim)
                assert (await one.write(key, PUT, b"new", claim=number)).status == 200
                assert (await claim(two, key, stale_ms=MINUTE_MS)).value == b"new"

    asyncio.run(main())


def test_home_restarts__its_leases_are_revoked_and_the_waiter_gets_a_new_one(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            two = made.nodes["cache-2"].service
            key = made.key_at("cache-1")
            first = await claim(two, key)
            waits = asyncio.create_task(claim(two, key))
            await until(lambda: waiting(made) == 1)
            await made.nodes["cache-1"].service.hand_over()
            second = await waits
            assert second.claim > first.claim, "the successor grants load leases too"
            assert (await two.write(key, PUT, b"old", claim=first.claim)).status == 412
            await made.stop("cache-1")
            await made.start("cache-1")
            await made.ready()
            await until(lambda: not two.core.handover.replaced_homes)
            late = await two.write(key, PUT, b"old", claim=second.claim)
            assert (late.status, late.code) == (412, "claim_ended")
            assert (await claim(two, key)).claim > second.claim

    asyncio.run(main())


def test_too_many_leases_or_waiters__lease_is_denied_but_the_read_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CACHE_LOAD_LEASES_MAX", 1)
    monkeypatch.setattr(limits, "CACHE_LOAD_KEY_WAITERS_MAX", 1)

    async def main() -> None:
        async with cluster(tmp_path) as made:
            two = made.nodes["cache-2"].service
            key = made.key_at("cache-1")
            first = await claim(two, key)
            other = next(k for k in map(str, range(999)) if made.ring.home(k) == "cache-1")
            result = await claim(two, other)
            assert (result.status, result.claim) == (404, 0)
            assert "too many values are being loaded" in result.message
            waits = asyncio.create_task(claim(two, key))
            await until(lambda: waiting(made) == 1)
            result = await claim(two, key)
            assert (result.status, result.claim) == (404, 0)
            assert "too many clients are waiting" in result.message
            await two.write(key, DELETE, claim=first.claim)
            assert (await waits).claim

    asyncio.run(main())


def test_increment_under_a_lease__applies_only_while_the_lease_is_valid(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one = made.nodes["cache-1"].service
            number = (await claim(one, "n")).claim
            assert (await one.write("n", INCR, delta=5, claim=number)).value == b"5"
            assert (await one.write("n", INCR, delta=5, claim=number)).status == 412

    asyncio.run(main())


def test_second_failover_of_a_home__revokes_the_leases_of_the_first() -> None:
    node = CacheNode(
        "b",
        "b1",
        home_of=lambda key: "a",
        slot_of=lambda key: 0,
        lease_ms=1_000,
        capacity_bytes=1_000,
        started_ms=0,
    )
    node.step([fx.SlotsAcquired({0: 1}), fx.LinkUp("a", "a1")], 5_000)

    def claim_at(now_ms: int) -> CacheResult:
        (read,) = node.step([fx.ReadOrLoad(now_ms, "k", MINUTE_MS, 0)], now_ms)
        assert isinstance(read, fx.ReadStore)
        (read,) = node.step([fx.StoreRead("k", read.txn, None)], now_ms)
        assert isinstance(read, fx.ReadStore)
        (result,) = node.step([fx.StoreRead("k", read.txn, None)], now_ms)
        assert isinstance(result, CacheResult)
        return result

    def hand_over(boot: str, sequence: int, now_ms: int) -> None:
        node.step([fx.LinkUp("a", boot)], now_ms)
        (request,) = node.step([fx.Receive("a", boot, HandoverRequest(1, boot))], now_ms)
        node.step([fx.SlotsTakenOver("a", request.owner, {0: sequence})], now_ms)

    hand_over("a1", 100, 5_001)
    first = claim_at(5_002)
    assert first.claim == 101
    hand_over("a2", 200, 5_003)
    (result,) = node.step([fx.Write(1, "k", PUT, b"old", claim=first.claim)], 5_004)
    assert isinstance(result, CacheResult)
    assert (result.status, result.code) == (412, "claim_ended")
    assert claim_at(5_005).claim == 201


def delete_does_not_end_the_lease(patch: pytest.MonkeyPatch) -> None:
    written = LoadLeaseTable.on_write

    def buggy(self: LoadLeaseTable, entry: Entry) -> None:
        if entry.txn is None or getattr(entry.txn.message, "op", None) != DELETE:
            written(self, entry)

    patch.setattr(LoadLeaseTable, "on_write", buggy)


def every_requester_gets_the_lease(patch: pytest.MonkeyPatch) -> None:
    acquire = LoadLeaseTable.acquire

    def buggy(self: LoadLeaseTable, entry: Entry, *args: Any) -> None:
        if entry.load_lease is None:
            acquire(self, entry, *args)
        else:
            self.reply(*args[:3], claim=entry.load_lease.number)

    patch.setattr(LoadLeaseTable, "acquire", buggy)


def ended_lease_can_still_store(patch: pytest.MonkeyPatch) -> None:
    end = LoadLeaseTable._end

    def buggy(self: LoadLeaseTable, claim: LoadLease) -> None:
        end(self, claim)
        self._next_number = lambda key: claim.number

    patch.setattr(LoadLeaseTable, "_end", buggy)


def waiters_are_not_woken_by_a_write(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LoadLeaseTable, "_wake_to_reread", lambda self, claim, waiter: None)


@pytest.mark.parametrize(
    "bug",
    [
        delete_does_not_end_the_lease,
        every_requester_gets_the_lease,
        ended_lease_can_still_store,
        waiters_are_not_woken_by_a_write,
    ],
)
def test_planted_bug__found_by_the_simulation(bug: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    bug(monkeypatch)

    def search() -> None:
        for seed in range(400):
            judge(simulate(seed, 0, 0.03, loads=True))

    with pytest.raises(AssertionError):
        search()
