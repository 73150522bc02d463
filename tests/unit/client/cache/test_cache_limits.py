"""Timeouts, retries and the circuit breaker of the cache client during an outage."""

import asyncio
from typing import Any

import pytest

from dss.base.errors import Indeterminate, Invalid, Unavailable
from dss.client.cache import requests
from dss.client.cache.cache import Cache
from dss.client.cache.requests import CacheLimits
from dss.client.transport.channel import Channel
from helpers.fakes.stream_node import FakeNode, run_with_fake_node

UNAVAILABLE = (
    503,
    {"code": "home_unavailable", "message": "its home is not reachable", "retry_after_ms": 20},
)
FOUND = (200, {"value": b"1", "content_type": "application/json", "version": 7})


def requested_keys(node: FakeNode) -> list[str]:
    return [args["key"] for _, args in node.requests]


def test_home_unavailable__first_call_retries_and_later_calls_fail_fast(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(requests, "RETRY_S", 2.0)

    async def scenario(node: FakeNode, channel: Channel) -> None:
        cache = Cache(channel)
        node.responses = [UNAVAILABLE] * 500
        for key in "abc":
            with pytest.raises(Unavailable, match="its home"):
                await cache.get(key)
        assert requested_keys(node).count("a") > 1
        assert requested_keys(node)[-2:] == ["b", "c"]
        node.responses = [FOUND]
        assert await cache.get("a") == 1

    run_with_fake_node(scenario, "cache")


def test_circuit_closes_after_a_quiet_period__calls_retry_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(requests, "RETRY_S", 2.0)
    monkeypatch.setattr(requests, "CIRCUIT_OPEN_S", 0.05)

    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [UNAVAILABLE] * 500
        cache = Cache(channel)
        with pytest.raises(Unavailable):
            await cache.get("a")
        await asyncio.sleep(0.1)
        node.responses = [UNAVAILABLE, UNAVAILABLE, FOUND]
        assert await cache.get("b") == 1

    run_with_fake_node(scenario, "cache")


def test_connection_breaks__only_idempotent_requests_are_retried() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        cache = Cache(channel)
        node.responses = [(), (), (), (), None, *[FOUND] * 4]
        put, *others = await asyncio.gather(
            cache.set("a", 1), *map(cache.get, "bcd"), cache.delete("e"), return_exceptions=True
        )
        assert isinstance(put, Indeterminate)
        assert others == [1, 1, 1, True]

    run_with_fake_node(scenario, "cache")


def test_write_with_unknown_outcome__does_not_open_the_circuit() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        cache = Cache(channel)
        node.responses = [None, UNAVAILABLE, UNAVAILABLE, FOUND]
        with pytest.raises(Indeterminate):
            await cache.set("a", 1)
        assert await cache.get("a") == 1

    run_with_fake_node(scenario, "cache")


def test_connection_breaks_while_the_circuit_is_open__read_is_retried(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        cache = Cache(channel)
        monkeypatch.setattr(requests, "RETRY_S", 0.1)
        node.responses = [UNAVAILABLE] * 500
        with pytest.raises(Unavailable):
            await cache.get("a")
        monkeypatch.setattr(requests, "RETRY_S", 30.0)
        node.responses = [None, FOUND]
        assert await cache.get("b") == 1

    run_with_fake_node(scenario, "cache")


def test_on_error_miss__applies_only_to_reads() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        cache = Cache(channel, CacheLimits.of(0.1, "miss"))
        node.responses = [UNAVAILABLE] * 500
        assert await cache.get("a", "none") == "none"
        with pytest.raises(Unavailable):
            await cache.delete("a")  # the old value may still be there
        with pytest.raises(Unavailable):
            await cache.set("a", 1)

    run_with_fake_node(scenario, "cache")


def test_node_does_not_respond__calls_time_out_and_a_write_is_indeterminate() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        cache = Cache(channel, CacheLimits.of(0.1, "raise"))
        node.responses = [(), (), (), FOUND]
        with pytest.raises(Unavailable, match=r"no response within 0.1 s \(cache_wait\)"):
            await cache.get("a")
        with pytest.raises(Indeterminate, match="the write may have been applied"):
            await cache.set("a", 1)
        assert await Cache(channel, CacheLimits.of(0.1, "miss")).get("a", 5) == 5
        assert await Cache(channel, CacheLimits.of(30, "raise")).get("a") == 1

    run_with_fake_node(scenario, "cache")


def test_delete_prefix__is_exempt_from_cache_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "RETRY_S", 30.0)

    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [*[UNAVAILABLE] * 10, (200, {"deleted": 3, "next": None})]
        assert await Cache(channel, CacheLimits.of(0.1, "raise")).delete_prefix("a") == 3

    run_with_fake_node(scenario, "cache")


@pytest.mark.parametrize(("wait", "on_error"), [(0, "raise"), (-1, "miss"), (None, "ignore")])
def test_invalid_limits__are_refused(wait: Any, on_error: str) -> None:
    with pytest.raises(Invalid, match="cache_"):
        CacheLimits.of(wait, on_error)


def test_ttl_of_zero__deletes_the_key() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [(204, None), (200, {"version": 3})]
        assert await Cache(channel).set("a", 1, ttl=0) == ""
        assert await Cache(channel).set("a", 1, ttl=0.1) == '"3"'
        assert [op for op, _ in node.requests] == ["delete", "set"]
        assert node.requests[1][1]["ttl_ms"] == 100

    run_with_fake_node(scenario, "cache")


@pytest.mark.parametrize("ttl", [0.05, -1, 10**9, float("nan"), "5", True])
def test_invalid_ttl__error_states_the_range_in_seconds(ttl: Any) -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        with pytest.raises(Invalid, match=r"^ttl is .*seconds"):
            await Cache(channel).set("a", 1, ttl=ttl)
        assert not node.requests

    run_with_fake_node(scenario, "cache")


def test_retried_write_is_lost__later_calls_fail_fast() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        cache = Cache(channel)
        node.responses = [UNAVAILABLE, None, UNAVAILABLE, FOUND]
        with pytest.raises(Indeterminate):
            await cache.set("a", 1)
        with pytest.raises(Unavailable):
            await cache.get("b")

    run_with_fake_node(scenario, "cache")
