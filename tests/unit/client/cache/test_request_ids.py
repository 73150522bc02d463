"""`incr` and `add` when a response is lost, against real cache nodes."""

import asyncio
import time
import uuid

import pytest

from dss.client import Conflict, Indeterminate, Invalid
from dss.client.cache import request_ids
from dss.server.core.mesi.messages import INCR
from helpers.in_process.cache_client import run_with_cache_clients
from helpers.in_process.cache_cluster import cluster
from helpers.waiting import run


@pytest.fixture(autouse=True)
def no_margin(monkeypatch):
    """Let new nodes accept ids at once. All clocks in this process agree."""
    monkeypatch.setattr("dss.server.core.mesi.request_ids.CACHE_ID_MARGIN_MS", -60_000)


def lose_next_response(client, meanwhile=None):
    """Make the client's next request fail with Indeterminate after the node has executed it."""
    channel = client.cache._requests.channel
    transport = channel._http if channel._http_until_s else channel.policy.interceptor

    async def request(*args):
        del transport.request
        await transport.request(*args)
        if meanwhile:
            await meanwhile()
        raise Indeterminate("the response was lost")

    transport.request = request


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("over_http", [False, True])
def test_incr__counts_once_and_returns_its_own_sum(tmp_path, over_http):
    async def scenario(one, two):
        for key in "abcd":  # on both homes
            lose_next_response(one, lambda key=key: two.cache.incr(key, 10))
            assert await one.cache.incr(key, ttl=600) == 1
            assert await two.cache.get(key, type=int) == 11
            lose_next_response(one, lambda key=key: two.cache.delete(key))
            assert await one.cache._incr_existing(key, 1) == 12
            assert await two.cache.get(key) is None

    run_with_cache_clients(tmp_path, scenario, over_http=over_http)


def test_add__returns_the_result_of_its_first_attempt(tmp_path):
    async def scenario(one, two):
        lose_next_response(one)
        assert await one.cache.add("k", "first") is True
        lose_next_response(one, lambda: two.cache.delete("k"))
        assert await one.cache.add("k", "second") is False
        assert await two.cache.get("k") is None
        assert await one.cache.add("k", "expires at once", ttl=0) is True

    run_with_cache_clients(tmp_path, scenario)


def test_concurrent_increments__get_distinct_sums(tmp_path):
    async def scenario(one, two):
        for _ in range(2):
            lose_next_response(one)
            before = await two.cache.get("n", 0, type=int)
            sums = await asyncio.gather(*(each.cache.incr("n") for each in (one, two) * 50))
            assert sorted(sums) == list(range(before + 1, before + 101))

    run_with_cache_clients(tmp_path, scenario)


def test_outcome_is_not_known__raises_indeterminate_and_counts_once(tmp_path, monkeypatch):
    monkeypatch.setattr("dss.server.core.mesi.request_ids.CACHE_OUTCOMES_MAX", 1)

    async def scenario(one, two):
        await two.cache.set("tagged", 0, tags=["t"])
        lose_next_response(one)
        with pytest.raises(Indeterminate):
            await one.cache.incr("tagged")
        assert await two.cache.get("tagged") == 1

        async def replace():
            await two.cache.set("n", 100)
            await two.cache.incr("n")

        lose_next_response(one, replace)
        with pytest.raises(Indeterminate):
            await one.cache.incr("n")
        assert await two.cache.get("n") == 101

    run_with_cache_clients(tmp_path, scenario)


@pytest.mark.parametrize("time_ms", [1, 2**47])
def test_wrong_clock__the_write_goes_without_an_id(tmp_path, monkeypatch, time_ms):
    monkeypatch.setattr(request_ids, "new_request_id", lambda: f"{time_ms:012x}70008{0:015x}")

    async def scenario(one, two):
        assert [await one.cache.incr("n"), await two.cache.incr("n")] == [1, 2]
        assert [await one.cache.add("k", 1), await two.cache.add("k", 1)] == [True, False]

    run_with_cache_clients(tmp_path, scenario)


def test_write_log__is_not_visible_to_clients(tmp_path):
    async def scenario(one, two):
        requests = two.cache._requests
        for key in "abcd":
            await one.cache.add(key, b"1", tags=["t"])
            await one.cache.touch(key, 600)
            assert (await requests.read(key))[1]["content_type"] == "application/octet-stream"
        assert sorted([key async for key in one.cache.keys("")]) == list("abcd")
        await one.cache.forget("t")
        assert await two.cache.add("a", 2)
        args = {"key": "k", "value": b"1"}
        for wrong, message in (
            ({"content_type": "a/b; dss-writes=x"}, "is reserved"),
            ({"request_id": request_ids.new_request_id()}, "only for a write that adds"),
            ({"request_id": str(uuid.uuid4()), "if_none_match": "*"}, "request_id"),
        ):
            with pytest.raises(Invalid, match=message):
                await requests.call("set", args | wrong)
        with pytest.raises(Conflict, match="cannot tell"):
            await requests.call("incr", {"key": "n", "request_id": f"{1:012x}70008{0:015x}"})

    assert uuid.UUID(request_ids.new_request_id()).version == 7
    run_with_cache_clients(tmp_path, scenario)


@pytest.mark.parametrize("is_graceful", [True, False])
def test_failover__the_successor_refuses_an_id_that_it_cannot_check(
    tmp_path, monkeypatch, is_graceful
):
    monkeypatch.setattr("dss.server.core.mesi.request_ids.CACHE_ID_MARGIN_MS", 0)

    async def main():
        async with cluster(tmp_path) as nodes:
            key, service = nodes.key_at("cache-2"), nodes.nodes["cache-1"].service
            request_id = (time.time_ns() // 1_000_000, 7)
            if is_graceful:
                await nodes.nodes["cache-2"].service.hand_over()
            await nodes.stop("cache-2")
            while (await service.read(key)).status != 404:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            result = await service.write(key, INCR, delta=1, request_id=request_id)
            assert result.code == "request_id_expired"

    run(main())
