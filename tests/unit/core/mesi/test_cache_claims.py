"""Load leases: only one client in the cluster loads a value that is missing or about to expire."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from cache_cluster import Cluster, cluster
from cache_simulation import judge, simulate
from msgspec.structs import replace
from waiting import until

from dss.base import limits
from dss.core.mesi import effects as fx
from dss.core.mesi.effects import CacheResult
from dss.core.mesi.entries import Entry, LoadLease
from dss.core.mesi.load_leases import LoadLeaseTable
from dss.core.mesi.messages import DELETE, INCR, PUT, GetLoadLease, LoadLeaseReply
from dss.core.mesi.node import CacheNode
from dss.services.cache.service import CacheService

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
def test_many_want_a_missing_value__one_loads_it_and_all_get_it(tmp_path: Path, home: str) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            services = [node.service for node in made.nodes.values()]
            key = made.key_at(home)
            loads = 0

            async def get_or_load(service: CacheService) -> bytes:
                nonlocal loads
                answer = await claim(service, key)
                if answer.status == 200:
                    assert not answer.claim
                    return answer.value
                assert (answer.status, answer.claim > 0) == (404, True)
                loads += 1
                await until(lambda: waiting(made) == 199)
                stored = await service.write(key, PUT, b"row", claim=answer.claim)
                assert stored.status == 201
                return b"row"

            found = await asyncio.gather(*(get_or_load(services[n % 2]) for n in range(200)))
            assert (set(found), loads) == ({b"row"}, 1)
            assert waiting(made) == 0

    asyncio.run(main())


def test_value_changes_while_it_is_loaded__what_was_loaded_is_not_stored(tmp_path: Path) -> None:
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


def test_claim_given_back__the_next_one_gets_it_and_no_value_is_deleted(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            for home in made.configs:
                key = made.key_at(home)
                first = await claim(one, key)
                second = asyncio.create_task(claim(two, key))
                await until(lambda: waiting(made) == 1)
                assert (await one.write(key, DELETE, claim=first.claim)).status == 204
                answer = await second
                assert answer.claim > first.claim
                late = await one.write(key, PUT, b"late", claim=first.claim)
                assert (late.status, late.code) == (412, "claim_ended")
                assert (await two.write(key, PUT, b"v", claim=answer.claim)).status == 201
                for number in (first.claim, answer.claim):
                    assert (await two.write(key, DELETE, claim=number)).status == 204
                assert (await one.read(key)).value == b"v"

    asyncio.run(main())


def test_claim_given_back_after_a_failed_load__all_waiters_return_without_one(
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
                assert {(answer.status, answer.claim) for answer in await waiters} == {(404, 0)}
                assert (await claim(two, key)).claim

    asyncio.run(main())


def test_loaded_value_is_being_written_at_a_stand_in__its_key_still_counts_as_loading(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            key = made.key_at("cache-1")
            await made.nodes["cache-1"].service.hand_over()
            await made.stop("cache-1")
            two = made.nodes["cache-2"].service
            number = (await claim(two, key)).claim
            writing, go, write = asyncio.Event(), asyncio.Event(), two.memory.write

            async def slow_write(*args: Any) -> bool:
                writing.set()
                await go.wait()
                return await write(*args)

            monkeypatch.setattr(two.memory, "write", lambda *a: asyncio.create_task(slow_write(*a)))
            stored = two.write(key, PUT, b"old", claim=number)
            await writing.wait()
            assert [name.key for name in (await two.loads("", "")).names] == [key]
            go.set()
            assert (await stored).status == 201
            assert (await two.loads("", "")).names == []

    asyncio.run(main())


def test_loader_is_late__the_next_one_loads_too_and_whoever_comes_first_stores(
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
def test_loader_is_late_and_nobody_else_wants_the_value__stored_unless_the_key_was_deleted(
    tmp_path: Path, deleted: bool
) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            key = made.key_at("cache-2")
            claims = made.nodes["cache-2"].service.core.directory.load_leases
            number = (await claim(one, key, load_ms=100)).claim
            await until(lambda: bool(claims._overdue))
            if deleted:
                await two.write(key, DELETE)
            stored = await one.write(key, PUT, b"row", claim=number)
            assert stored.status == (412 if deleted else 201)
            assert not claims._overdue

    asyncio.run(main())


def test_node_of_a_waiter_is_lost__the_claim_goes_to_nobody_there() -> None:
    given: list[LoadLeaseReply] = []
    numbers = iter(range(1, 9))
    claims = LoadLeaseTable(
        1,
        "a1",
        next_number=lambda key: next(numbers),
        send=lambda peer, reply: given.append(reply),
        is_alive=lambda peer, boot: True,
        forget=lambda entry: None,
    )
    entry = Entry("k")
    for request, peer in enumerate(("b", "c", "d"), 1):
        message = GetLoadLease("k", 1, "a1", request, 1, 5_000, 0, MINUTE_MS, 5_000)
        claims.acquire(entry, peer, f"{peer}1", message, 0)
    claims.on_link_down("c")
    claims.release(entry, 1, 0)
    claims.check_invariants()
    assert [(reply.request, reply.claim) for reply in given] == [(1, 1), (3, 2)]


def test_waited_in_vain__no_claim_and_no_value(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            key = made.key_at("cache-2")
            assert (await claim(one, key)).claim
            for wait_ms in (0, 150):
                answer = await claim(two, key, wait_ms=wait_ms)
                assert (answer.status, answer.claim) == (404, 0)

    asyncio.run(main())


def test_client_that_has_gone__does_not_keep_the_claim(tmp_path: Path) -> None:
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


def test_value_about_to_end__one_loads_it_and_nobody_waits(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (node.service for node in made.nodes.values())
            for home in made.configs:
                key = made.key_at(home)
                await one.write(key, PUT, b"old", ttl_ms=MINUTE_MS)
                fresh = await claim(two, key, stale_ms=MINUTE_MS // 2)
                assert (fresh.value, fresh.claim) == (b"old", 0)
                answers = await asyncio.gather(
                    *(claim((one, two)[n % 2], key, stale_ms=MINUTE_MS) for n in range(50))
                )
                assert {(a.status, a.value) for a in answers} == {(200, b"old")}
                assert all(0 < a.ttl_left_ms <= MINUTE_MS for a in answers)
                (number,) = (a.claim for a in answers if a.claim)
                assert (await one.write(key, PUT, b"new", claim=number)).status == 200
                assert (await claim(two, key, stale_ms=MINUTE_MS)).value == b"new"

    asyncio.run(main())


def test_home_restarts__its_claims_have_ended_and_whoever_waited_gets_a_later_one(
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
            assert second.claim > first.claim, "the stand-in gives claims, too"
            assert (await two.write(key, PUT, b"old", claim=first.claim)).status == 412
            await made.stop("cache-1")
            await made.start("cache-1")
            await made.ready()
            await until(lambda: not two.core.handover.replaced_homes)
            late = await two.write(key, PUT, b"old", claim=second.claim)
            assert (late.status, late.code) == (412, "claim_ended")
            assert (await claim(two, key)).claim > second.claim

    asyncio.run(main())


def test_home_of_an_older_release__load_and_do_not_store(tmp_path: Path) -> None:
    async def main() -> None:
        made = Cluster(2, f"sqlite://{tmp_path}/memory.db")
        made.configs["cache-1"] = replace(made.configs["cache-1"], feature_level_max=2)
        for name in made.configs:
            await made.start(name)
        await made.ready()
        two = made.nodes["cache-2"].service
        answer = await claim(two, made.key_at("cache-1"))
        assert (answer.status, answer.claim) == (404, 0)
        assert (await claim(two, made.key_at("cache-2"))).claim
        for name in list(made.nodes):
            await made.stop(name)

    asyncio.run(main())


def test_too_many_claims_or_waiters__refused_and_the_read_still_answered(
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
            answer = await claim(two, other)
            assert (answer.status, answer.claim) == (404, 0)
            assert "too many values are being loaded" in answer.message
            waits = asyncio.create_task(claim(two, key))
            await until(lambda: waiting(made) == 1)
            answer = await claim(two, key)
            assert (answer.status, answer.claim) == (404, 0)
            assert "too many clients are waiting" in answer.message
            await two.write(key, DELETE, claim=first.claim)
            assert (await waits).claim

    asyncio.run(main())


def test_counter_under_a_claim__counted_only_while_it_is_open(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one = made.nodes["cache-1"].service
            number = (await claim(one, "n")).claim
            assert (await one.write("n", INCR, delta=5, claim=number)).value == b"5"
            assert (await one.write("n", INCR, delta=5, claim=number)).status == 412

    asyncio.run(main())


def test_stand_in_that_serves_a_home_again__has_no_claim_from_the_first_time() -> None:
    node = CacheNode(
        "b",
        "b1",
        home_of=lambda key: "a",
        slot_of=lambda key: 0,
        lease_ms=1_000,
        capacity_bytes=1_000,
        started_ms=0,
    )
    node.step([fx.SlotsAcquired({0: 1}), fx.LinkUp("a", "a1", True)], 5_000)

    def claim_at(now_ms: int) -> CacheResult:
        (read,) = node.step([fx.ReadOrLoad(now_ms, "k", MINUTE_MS, 0)], now_ms)
        assert isinstance(read, fx.ReadMemory)
        (read,) = node.step([fx.MemoryRead("k", read.txn, None)], now_ms)
        assert isinstance(read, fx.ReadMemory)
        (answer,) = node.step([fx.MemoryRead("k", read.txn, None)], now_ms)
        assert isinstance(answer, CacheResult)
        return answer

    node.step([fx.SlotsTakenOver("a", "a1", {0: 100})], 5_001)
    first = claim_at(5_002)
    assert first.claim == 101
    node.step([fx.LinkUp("a", "a2", True), fx.SlotsTakenOver("a", "a2", {0: 200})], 5_003)
    (answer,) = node.step([fx.Write(1, "k", PUT, b"old", claim=first.claim)], 5_004)
    assert isinstance(answer, CacheResult)
    assert (answer.status, answer.code) == (412, "claim_ended")
    assert claim_at(5_005).claim == 201


def test_node_of_a_waiter_comes_back_with_an_older_release__is_sent_nothing_of_claims() -> None:
    home = CacheNode(
        "a",
        "a1",
        home_of=lambda key: "a",
        slot_of=lambda key: 0,
        lease_ms=1_000,
        capacity_bytes=1_000,
        started_ms=0,
    )
    home.step([fx.SlotsAcquired({0: 1}), fx.LinkUp("b", "b1", True)], 5_000)

    def replies(*events: fx.Event) -> list[fx.Effect]:
        effects = home.step(events, 5_001)
        while effects and isinstance(effects[0], fx.ReadMemory):
            effects = home.step([fx.MemoryRead("k", effects[0].txn, None)], 5_001)
        return effects

    first, second = (
        fx.Receive("b", "b1", GetLoadLease("k", 1, "a1", request, 1, 5_000, 0, MINUTE_MS, 5_000))
        for request in (1, 2)
    )
    (given,) = replies(first)
    assert isinstance(given, fx.Send)
    assert isinstance(given.message, LoadLeaseReply)
    assert given.message.claim
    assert replies(second) == []
    (write,) = replies(fx.LinkUp("b", "b2", False), fx.Write(1, "k", PUT, b"v"))
    assert isinstance(write, fx.WriteMemory), "and no word to the waiter"


def delete_ends_no_claim(patch: pytest.MonkeyPatch) -> None:
    written = LoadLeaseTable.on_write

    def careless(self: LoadLeaseTable, entry: Entry) -> None:
        if entry.txn is None or getattr(entry.txn.message, "op", None) != DELETE:
            written(self, entry)

    patch.setattr(LoadLeaseTable, "on_write", careless)


def whoever_asks_gets_the_claim(patch: pytest.MonkeyPatch) -> None:
    ask = LoadLeaseTable.acquire

    def careless(self: LoadLeaseTable, entry: Entry, *args: Any) -> None:
        if entry.load_lease is None:
            ask(self, entry, *args)
        else:
            self.reply(*args[:3], claim=entry.load_lease.number)

    patch.setattr(LoadLeaseTable, "acquire", careless)


def claim_that_is_over_can_still_store(patch: pytest.MonkeyPatch) -> None:
    end = LoadLeaseTable._end

    def careless(self: LoadLeaseTable, claim: LoadLease) -> None:
        end(self, claim)
        self._next_number = lambda key: claim.number

    patch.setattr(LoadLeaseTable, "_end", careless)


def who_waits_hears_nothing_of_a_write(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LoadLeaseTable, "_wake_to_reread", lambda self, claim, waiter: None)


@pytest.mark.parametrize(
    "bug",
    [
        delete_ends_no_claim,
        whoever_asks_gets_the_claim,
        claim_that_is_over_can_still_store,
        who_waits_hears_nothing_of_a_write,
    ],
)
def test_planted_bug__found_by_the_simulation(bug: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    bug(monkeypatch)

    def search() -> None:
        for seed in range(400):
            judge(simulate(seed, 0, 0.03, loads=True))

    with pytest.raises(AssertionError):
        search()
