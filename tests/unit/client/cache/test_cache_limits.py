"""What a cache that is away costs its callers."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from stream_node import FakeNode, run_with_fake_node

from dss.base.errors import Indeterminate, Invalid, Unavailable
from dss.client.cache import requests
from dss.client.cache.cache import Cache
from dss.client.cache.requests import CacheLimits
from dss.client.transport.channel import Channel

OUTAGE_ERRORS = (
    503,
    {"code": "home_unavailable", "message": "its home is not reachable", "retry_after_ms": 20},
)
FOUND = (200, {"value": b"1", "content_type": "application/json", "version": 7})


def asked(node: FakeNode) -> list[str]:
    return [args["key"] for _, args in node.asked]


def test_home_is_away__the_first_waits_and_later_ones_are_told_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(requests, "RETRY_S", 2.0)

    async def scenario(node: FakeNode, channel: Channel) -> None:
        cache = Cache(channel)
        node.answers = [OUTAGE_ERRORS] * 500
        for key in "abc":
            with pytest.raises(Unavailable, match="its home"):
                await cache.get(key)
        assert asked(node).count("a") > 1
        assert asked(node)[-2:] == ["b", "c"]
        node.answers = [FOUND]
        assert await cache.get("a") == 1

    run_with_fake_node(scenario, "cache")


def test_nobody_was_refused_for_a_while__who_comes_then_waits_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(requests, "RETRY_S", 2.0)
    monkeypatch.setattr(requests, "CIRCUIT_OPEN_S", 0.05)

    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.answers = [OUTAGE_ERRORS] * 500
        cache = Cache(channel)
        with pytest.raises(Unavailable):
            await cache.get("a")
        await asyncio.sleep(0.1)
        node.answers = [OUTAGE_ERRORS, OUTAGE_ERRORS, FOUND]
        assert await cache.get("b") == 1

    run_with_fake_node(scenario, "cache")


def test_connection_breaks_under_a_write__what_may_be_repeated_is() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        cache = Cache(channel)
        node.answers = [(), (), (), (), None, *[FOUND] * 4]
        put, *others = await asyncio.gather(
            cache.put("a", 1), *map(cache.get, "bcd"), cache.delete("e"), return_exceptions=True
        )
        assert isinstance(put, Indeterminate)
        assert others == [1, 1, 1, True]

    run_with_fake_node(scenario, "cache")


def test_write_is_lost__nobody_has_waited_in_vain_yet() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        cache = Cache(channel)
        node.answers = [None, OUTAGE_ERRORS, OUTAGE_ERRORS, FOUND]
        with pytest.raises(Indeterminate):
            await cache.put("a", 1)
        assert await cache.get("a") == 1

    run_with_fake_node(scenario, "cache")


def test_cache_is_away_and_a_connection_breaks__its_reads_are_repeated(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        cache = Cache(channel)
        monkeypatch.setattr(requests, "RETRY_S", 0.1)
        node.answers = [OUTAGE_ERRORS] * 500
        with pytest.raises(Unavailable):
            await cache.get("a")
        monkeypatch.setattr(requests, "RETRY_S", 30.0)
        node.answers = [None, FOUND]
        assert await cache.get("b") == 1

    run_with_fake_node(scenario, "cache")


def test_errors_are_misses__for_reads_alone() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        cache = Cache(channel, CacheLimits.of(0.1, "miss"))
        node.answers = [OUTAGE_ERRORS] * 500
        assert await cache.get("a", "none") == "none"
        with pytest.raises(Unavailable):
            await cache.delete("a")  # the old value may still be there
        with pytest.raises(Unavailable):
            await cache.put("a", 1)

    run_with_fake_node(scenario, "cache")


def test_node_says_nothing__the_limit_holds_and_a_write_may_have_happened() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        cache = Cache(channel, CacheLimits.of(0.1, "raise"))
        node.answers = [(), (), (), FOUND]
        with pytest.raises(Unavailable, match=r"no response within 0.1 s \(cache_wait\)"):
            await cache.get("a")
        with pytest.raises(Indeterminate, match="the write may have been applied"):
            await cache.put("a", 1)
        assert await Cache(channel, CacheLimits.of(0.1, "miss")).get("a", 5) == 5
        assert await Cache(channel, CacheLimits.of(30, "raise")).get("a") == 1

    run_with_fake_node(scenario, "cache")


def test_call_by_prefix__takes_the_time_that_it_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "RETRY_S", 30.0)

    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.answers = [*[OUTAGE_ERRORS] * 10, (200, {"deleted": 3, "next": None})]
        assert await Cache(channel, CacheLimits.of(0.1, "raise")).delete_prefix("a") == 3

    run_with_fake_node(scenario, "cache")


@pytest.mark.parametrize(("wait", "on_error"), [(0, "raise"), (-1, "miss"), (None, "ignore")])
def test_limits__what_they_may_be_is_said(wait: Any, on_error: str) -> None:
    with pytest.raises(Invalid, match="cache_"):
        CacheLimits.of(wait, on_error)


def test_ttl_of_zero__gone_at_once() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.answers = [(204, None), (200, {"version": 3})]
        assert await Cache(channel).put("a", 1, ttl=0) == ""
        assert await Cache(channel).put("a", 1, ttl=0.1) == '"3"'
        assert [op for op, _ in node.asked] == ["delete", "set"]
        assert node.asked[1][1]["ttl_ms"] == 100

    run_with_fake_node(scenario, "cache")


@pytest.mark.parametrize("ttl", [0.05, -1, 10**9, float("nan"), "5", True])
def test_ttl__what_it_may_be_is_said_in_seconds(ttl: Any) -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        with pytest.raises(Invalid, match=r"^ttl is .*seconds"):
            await Cache(channel).put("a", 1, ttl=ttl)
        assert not node.asked

    run_with_fake_node(scenario, "cache")
