"""`get_or_load` loads once per cluster, and never stores a stale value after a write."""

import asyncio
import itertools
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import Mock, create_autospec

import pytest

from dss.base.errors import Conflict, Invalid, Unavailable
from dss.client import Client, connect, sync
from dss.client.cache import single_flight
from dss.client.transport import stream
from dss.server.core.mesi.load_leases import LoadLeaseTable
from helpers.in_process.cache_client import run_blocking, run_with_cache_clients
from helpers.processes.free_ports import free_port
from helpers.waiting import until, wait_until


@dataclass
class Price:
    eur: int


class Source:
    """A data source that counts its loads. With `waits`, a load blocks until `go` is set."""

    def __init__(self, value: Any = "loaded", *, waits: bool = False) -> None:
        self.value = value
        self.loads = 0
        self.began = asyncio.Event()
        self.go = asyncio.Event()
        if not waits:
            self.go.set()

    async def load(self) -> Any:
        had = self.value
        self.loads += 1
        self.began.set()
        await self.go.wait()
        return had


def test_concurrent_misses__one_caller_loads(tmp_path: Path) -> None:
    async def scenario(one: Client, two: Client) -> None:
        source = Source(waits=True)
        callers = [
            asyncio.create_task(client.cache.get_or_load("k", source.load, ttl=60))
            for client in (one, two)
            for _ in range(100)
        ]
        await source.began.wait()
        source.go.set()
        assert await asyncio.gather(*callers) == ["loaded"] * 200
        assert source.loads == 1

    run_with_cache_clients(tmp_path, scenario)


def test_more_callers_than_the_in_flight_limit__all_get_the_value(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "STREAM_IN_FLIGHT_MAX", 10)

    async def scenario(one: Client, two: Client) -> None:
        source = Source(waits=True)
        callers = [
            asyncio.create_task(client.cache.get_or_load("k", source.load, load_time=600))
            for client in (one, two)
            for _ in range(50)
        ]
        await source.began.wait()
        source.go.set()
        assert set(await asyncio.gather(*callers)) == {"loaded"}
        assert source.loads == 1

    run_with_cache_clients(tmp_path, scenario)


@pytest.fixture
def claim_requests(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Count the requests for a load lease that reach a key's home."""
    spy = create_autospec(LoadLeaseTable.acquire, side_effect=LoadLeaseTable.acquire)
    monkeypatch.setattr(LoadLeaseTable, "acquire", spy)
    return spy


def test_load_outlasts_the_long_poll__waiters_keep_waiting(
    tmp_path: Path, claim_requests: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(single_flight, "WAIT_MS_MAX", 100)

    async def scenario(one: Client, two: Client) -> None:
        source = Source(waits=True)
        first = asyncio.create_task(one.cache.get_or_load("k", source.load))
        await source.began.wait()
        later = asyncio.create_task(two.cache.get_or_load("k", source.load))
        await until(lambda: claim_requests.call_count > 5)
        source.go.set()
        assert [await first, await later, source.loads] == ["loaded", "loaded", 1]

    run_with_cache_clients(tmp_path, scenario)


@pytest.mark.parametrize("change", ["delete", "set", "forget", "delete_prefix", "clear"])
def test_key_changes_during_the_load__loaded_value_is_not_stored(
    tmp_path: Path, change: str
) -> None:
    async def scenario(one: Client, two: Client) -> None:
        source = Source("old", waits=True)
        late = asyncio.create_task(one.cache.get_or_load("row", source.load, ttl=60, tags=["t"]))
        await source.began.wait()
        if change == "set":
            await two.cache.set("row", "new")
        else:
            arguments = {"delete": ["row"], "forget": ["t"], "delete_prefix": ["ro"], "clear": []}
            await getattr(two.cache, change)(*arguments[change])
        source.go.set()
        assert await late == "old"
        source.value = "new"
        assert await two.cache.get_or_load("row", source.load, ttl=60) == "new"
        assert await one.cache.get("row") == "new"

    run_with_cache_clients(tmp_path, scenario)


def test_load_fails_or_is_cancelled__the_next_one_loads_at_once(tmp_path: Path) -> None:
    async def scenario(one: Client, two: Client) -> None:
        def fail() -> None:
            raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            await one.cache.get_or_load("k", fail, load_time=600)
        source = Source(waits=True)
        task = asyncio.create_task(two.cache.get_or_load("k", source.load, load_time=600))
        await source.began.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert await one.cache.get_or_load("k", lambda: 5, load_time=600) == 5

    run_with_cache_clients(tmp_path, scenario)


def start_waiters(
    clients: list[Client], load: Callable[[], Any], **options: Any
) -> asyncio.Future[list[Any]]:
    """Start ten callers in each client."""
    return asyncio.gather(
        *(client.cache.get_or_load("k", load, **options) for client in clients for _ in range(10))
    )


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("fate", ["cancelled", "invalidated", "killed"])
@pytest.mark.parametrize("waiters_in", ["the same client", "another client", "both"])
def test_loader_is_lost__exactly_one_waiter_takes_over_and_stores(
    tmp_path: Path, fate: str, waiters_in: str
) -> None:
    async def scenario(one: Client, two: Client) -> None:
        load_time = 1.5 if fate == "killed" else 600
        lost, source = Source("old", waits=True), Source("new", waits=True)
        first = asyncio.create_task(one.cache.get_or_load("k", lost.load, load_time=load_time))
        await lost.began.wait()
        clients = {"the same client": [one], "another client": [two], "both": [one, two]}
        waiters = start_waiters(clients[waiters_in], source.load, load_time=load_time)
        await asyncio.sleep(0.1)
        if fate == "cancelled":
            first.cancel()
        elif fate == "invalidated":
            await two.cache.delete("k")
            lost.go.set()
        await source.began.wait()  # a killed loader never releases its lease
        await asyncio.sleep(0.2)
        source.go.set()
        assert set(await waiters) == {"new"}
        assert (source.loads, await two.cache.get("k")) == (1, "new")
        first.cancel()

    run_with_cache_clients(tmp_path, scenario)


def test_load_raises__waiters_in_all_clients_load_concurrently(
    tmp_path: Path, claim_requests: Mock
) -> None:
    async def scenario(one: Client, two: Client) -> None:
        failing, source = Source(waits=True), Source(waits=True)

        async def fail() -> None:
            await failing.load()
            raise ZeroDivisionError

        first = asyncio.create_task(one.cache.get_or_load("k", fail, load_time=600))
        await failing.began.wait()
        waiters = start_waiters([one, two], source.load, load_time=600)
        await until(lambda: claim_requests.call_count == 3)
        for client in (one, two):
            await client.cache.get("k")  # after this, the waiters' earlier reads have completed
        failing.go.set()
        with pytest.raises(ZeroDivisionError):
            await first
        await until(lambda: source.loads == 20)
        source.go.set()
        assert set(await waiters) == {"loaded"}
        assert await two.cache.get("k") == "loaded"

    run_with_cache_clients(tmp_path, scenario)


def test_key_is_invalidated_during_every_load__callers_are_not_served_one_by_one(
    tmp_path: Path,
) -> None:
    async def scenario(one: Client, two: Client) -> None:
        together = asyncio.Barrier(10 - single_flight.LOADS_AWAITED_MAX)
        order = itertools.count(1)

        async def load() -> int:
            if next(order) > single_flight.LOADS_AWAITED_MAX:
                await together.wait()  # ends only if all remaining callers load concurrently
            await two.cache.delete("k")
            return 1

        assert await start_waiters([one], load, load_time=600) == [1] * 10

    run_with_cache_clients(tmp_path, scenario)


def test_load_reads_its_own_key__the_inner_call_bypasses_the_cache(tmp_path: Path) -> None:
    async def scenario(one: Client, two: Client) -> None:
        options: dict[str, Any] = {"ttl": 0.1, "stale": 3_600, "load_time": 600}
        finished = asyncio.Event()
        background = []

        async def read_later() -> Any:
            await finished.wait()
            return await one.cache.get_or_load("k", lambda: "not from the cache")

        async def outer() -> list[str]:
            background.append(asyncio.create_task(read_later()))
            inner = asyncio.create_task(one.cache.get_or_load("k", lambda: ["tea"], **options))
            return [*await inner, "punch"]

        for _ in range(2):  # the second time, there is a stale value
            assert await one.cache.get_or_load("k", outer, **options) == ["tea", "punch"]
            await asyncio.sleep(0.2)
        finished.set()
        assert await asyncio.gather(*background) == [["tea", "punch"]] * 2

    run_with_cache_clients(tmp_path, scenario)


def test_load_hangs__its_key_is_loaded_and_stored_by_the_next_one(tmp_path: Path) -> None:
    async def scenario(one: Client, two: Client) -> None:
        hung, source = Source("old", waits=True), Source("new")
        late = asyncio.create_task(one.cache.get_or_load("k", hung.load, load_time=0.1))
        await hung.began.wait()
        assert await one.cache.get_or_load("k", source.load, load_time=5) == "new"
        assert await two.cache.get("k") == "new"
        hung.go.set()
        assert await late == "old"
        assert await two.cache.get("k") == "new"

    run_with_cache_clients(tmp_path, scenario)


def test_expired_load_finishes_late__callers_keep_waiting_for_the_current_load(
    tmp_path: Path,
) -> None:
    async def scenario(one: Client, two: Client) -> None:
        hung, source = Source(None, waits=True), Source(waits=True)
        late = asyncio.create_task(one.cache.get_or_load("k", hung.load, load_time=0.1))
        await hung.began.wait()
        for _ in range(3):
            await one.cache.get_or_load("k", lambda: None, load_time=5)
        callers = [asyncio.create_task(one.cache.get_or_load("k", source.load)) for _ in range(9)]
        await source.began.wait()
        hung.go.set()
        assert await late is None
        await asyncio.sleep(0.1)
        source.go.set()
        assert await asyncio.gather(*callers) == ["loaded"] * 9
        assert source.loads == 1

    run_with_cache_clients(tmp_path, scenario)


def test_load_returns_none__waiters_load_concurrently(tmp_path: Path, claim_requests: Mock) -> None:
    async def scenario(one: Client, two: Client) -> None:
        source = Source(None, waits=True)
        first = asyncio.create_task(one.cache.get_or_load("none", source.load))
        await source.began.wait()
        together = asyncio.Barrier(3)

        async def load() -> None:
            await together.wait()  # ends only if all three load concurrently

        later = [two.cache.get_or_load("none", load) for _ in range(3)]
        waiting = asyncio.gather(*later)
        await until(lambda: claim_requests.call_count > 2)
        source.go.set()
        assert [await first, *await waiting] == [None] * 4
        assert await one.cache.get("none", "nothing") == "nothing"

    run_with_cache_clients(tmp_path, scenario)


def test_value_is_stale__one_caller_reloads_and_the_others_get_the_stale_value(
    tmp_path: Path,
) -> None:
    async def scenario(one: Client, two: Client) -> None:
        spec: dict[str, Any] = {"ttl": 0.1, "stale": 3_600}
        assert await one.cache.get_or_load("k", lambda: "old", **spec) == "old"
        await asyncio.sleep(0.2)
        source = Source("new", waits=True)
        loader = asyncio.create_task(one.cache.get_or_load("k", source.load, **spec))
        await source.began.wait()
        assert await two.cache.get_or_load("k", source.load, **spec) == "old"
        source.go.set()
        assert await loader == "new"
        assert await two.cache.get("k") == "new"
        assert source.loads == 1

    run_with_cache_clients(tmp_path, scenario)


def test_value_of_another_type__is_reloaded_and_all_get_the_requested_type(tmp_path: Path) -> None:
    async def scenario(one: Client, two: Client) -> None:
        await one.cache.set("k", {"usd": 5})
        for _ in range(2):
            found = await two.cache.get_or_load("k", lambda: Price(7), type=Price)
            assert found == Price(7)
        assert await one.cache.get("k") == {"eur": 7}
        # Without a type, the loader gets the same decoded value as later readers.
        assert await one.cache.get_or_load("l", lambda: (Price(7),)) == [{"eur": 7}]
        with pytest.raises(TypeError, match="cannot be read back as"):
            await one.cache.get_or_load("m", lambda: "seven", type=Price, load_time=600)
        assert await one.cache.get_or_load("m", lambda: Price(1), type=Price) == Price(1)

    run_with_cache_clients(tmp_path, scenario)


def test_value_is_too_large__is_loaded_each_time(tmp_path: Path) -> None:
    async def scenario(one: Client, two: Client) -> None:
        source = Source("x" * 2_000_000)
        for client in (one, two):
            assert await client.cache.get_or_load("k", source.load, load_time=600) == source.value
        assert source.loads == 2

    run_with_cache_clients(tmp_path, scenario)


def test_cache_unavailable__raises_or_loads_as_configured() -> None:
    async def main() -> None:
        url = f"http://127.0.0.1:{free_port()}"
        source = Source()
        async with connect(url, cache_wait=0.2) as client:
            with pytest.raises(Unavailable):
                await client.cache.get_or_load("k", source.load)
        assert source.loads == 0
        async with connect(url, cache_wait=0.2, cache_on_error="miss") as client:
            assert await client.cache.get_or_load("k", source.load) == "loaded"

    asyncio.run(main())


@pytest.mark.parametrize("over_http", [False, True])
def test_explicit_load_lease__only_its_owner_stores_and_a_write_revokes_it(
    tmp_path: Path, over_http: bool
) -> None:
    async def scenario(one: Client, two: Client) -> None:
        mine = await one.cache.claim("k")
        assert (mine.value, mine.version) == (None, "")
        assert mine.claim
        theirs = await two.cache.claim("k", wait=0)
        assert not theirs.claim
        for ttl in (None, 0):
            with pytest.raises(Conflict, match="the claim is empty") as refused:
                await two.cache.set("k", "theirs", ttl=ttl, claim=theirs.claim)
            assert refused.value.code == "claim_ended"
        await two.cache.give_back("k", theirs.claim)
        assert await one.cache.get("k") is None
        await two.cache.delete("k")
        with pytest.raises(Conflict) as refused:
            await one.cache.set("k", "old", claim=mine.claim)
        assert refused.value.code == "claim_ended"
        mine = await one.cache.claim("k")
        await one.cache.give_back("k", mine.claim)
        theirs = await two.cache.claim("k", wait=0)
        version = await two.cache.set("k", "new", claim=theirs.claim)
        assert await one.cache.claim("k") == ("new", version, None, "")
        assert (await two.cache.claim("k", wait=None)).value == "new"

    run_with_cache_clients(tmp_path, scenario, over_http=over_http)


def test_blocking_load_reads_its_own_key__does_not_wait_for_itself(tmp_path: Path) -> None:
    def scenario(client: sync.Client) -> None:
        def outer() -> int:
            return 1 + client.cache.get_or_load("k", lambda: 1)

        assert client.cache.get_or_load("k", outer) == client.cache.get("k") == 2

    run_blocking(tmp_path, scenario)


def test_blocking_load_is_interrupted__its_lease_passes_to_a_waiter(
    tmp_path: Path, claim_requests: Mock
) -> None:
    def scenario(client: sync.Client) -> None:
        with ThreadPoolExecutor(1) as pool:
            waiters = []

            def interrupted() -> None:
                waiters.append(pool.submit(client.cache.claim, "k", wait=60))
                wait_until("the waiter is at the home", lambda: claim_requests.call_count == 2)
                raise SystemExit

            with pytest.raises(SystemExit):
                client.cache.get_or_load("k", interrupted, load_time=600)
            assert waiters[0].result().claim

    run_blocking(tmp_path, scenario)


def test_failed_load_over_http__its_waiter_is_released_without_a_lease(
    tmp_path: Path, claim_requests: Mock
) -> None:
    async def scenario(one: Client, two: Client) -> None:
        source = Source(None, waits=True)
        first = asyncio.create_task(one.cache.get_or_load("k", source.load))
        await source.began.wait()
        waiter = asyncio.create_task(two.cache.claim("k"))
        await until(lambda: claim_requests.call_count == 2)
        source.go.set()
        assert (await first, (await waiter).claim) == (None, "")

    run_with_cache_clients(tmp_path, scenario, over_http=True)


def test_blocking_load__runs_in_its_callers_thread(tmp_path: Path) -> None:
    def scenario(client: sync.Client) -> None:
        found = client.cache.get_or_load("k", lambda: threading.current_thread().name)
        assert found == threading.current_thread().name
        assert client.cache.get("k") == found
        with pytest.raises(ZeroDivisionError):
            client.cache.get_or_load("l", lambda: 1 // 0, load_time=600)
        assert client.cache.get_or_load("l", lambda: 5) == 5
        claim = client.cache.claim("m").claim
        client.cache.give_back("m", claim)
        assert client.cache.claim("m", wait=0).claim

    run_blocking(tmp_path, scenario)


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"stale": 5}, "stale needs a ttl"),
        ({"ttl": 366 * 86_400, "stale": 5}, "ttl and stale together"),
        ({"load_time": 0}, "load_time is 0.1 to 600"),
        ({"tags": "shop"}, "not one str"),
        ({"ttl": "5"}, "ttl is a number"),
    ],
)
def test_invalid_arguments__error_states_what_is_allowed(
    spec: dict[str, Any], message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with connect(f"http://127.0.0.1:{free_port()}") as client:
            call: Callable[..., Awaitable[Any]] = client.cache.get_or_load
            with pytest.raises(Invalid, match=message):
                await call("k", lambda: 1, **spec)
            with pytest.raises(Invalid, match=message):
                client.cache.cached("k", **spec)

    asyncio.run(main())
