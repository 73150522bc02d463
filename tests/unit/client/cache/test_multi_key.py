"""`put_many` and `delete_many` batch their keys and handle each key's result separately."""

from typing import Any

import pytest

from dss.base.errors import Indeterminate, Unavailable
from dss.client.cache.cache import Cache
from dss.client.cache.requests import CacheLimits
from dss.client.transport.channel import Channel
from helpers.fakes.stream_node import FakeNode, run_with_fake_node

HOME_UNAVAILABLE = {"ok": False, "code": "home_unavailable", "message": "its home is not reachable"}
BUSY = {"ok": False, "code": "overloaded", "message": "too many requests wait for this key"}
MISSING = {"ok": False, "code": "not_found", "message": "no such key"}
LOST = {"ok": False, "code": "indeterminate", "message": "it may or may not have happened"}
UNAVAILABLE = (503, {"code": "home_unavailable", "message": "away", "retry_after_ms": 60_000})


def done(version: int) -> dict[str, Any]:
    return {"ok": True, "version": version}


def test_many_keys__are_sent_in_full_batches() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        keys = [f"k{n}" for n in range(2_500)]
        counts = (1_000, 1_000, 500)
        node.responses = [(200, {"results": [done(9)] * count}) for count in counts]
        assert await Cache(channel).set_many(dict.fromkeys(keys, 1)) == dict.fromkeys(keys, '"9"')
        assert [len(args["items"]) for _, args in node.requests] == [*counts]
        node.responses = [(200, {"results": [done(9)] * count}) for count in counts]
        assert await Cache(channel).delete_many(keys + keys[:5]) == 2_500
        assert [op for op, _ in node.requests] == ["set_many"] * 3 + ["delete_many"] * 3

    run_with_fake_node(scenario, "cache")


def test_large_values__batches_are_limited_by_size() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [(200, {"results": [done(9)] * 2})] * 2 + [(200, {"version": 9})]
        values = {f"k{n}": b"x" * 200_000 for n in range(5)}
        assert len(await Cache(channel).set_many(values)) == 5
        assert [op for op, _ in node.requests] == ["set_many", "set_many", "set"]

    run_with_fake_node(scenario, "cache")


def test_put_many__refused_keys_are_retried_and_indeterminate_ones_are_not() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [
            (200, {"results": [done(1), HOME_UNAVAILABLE, LOST, BUSY]}),
            (200, {"version": 2}),
            UNAVAILABLE,
        ]
        with pytest.raises(Indeterminate) as lost:
            await Cache(channel).set_many(dict.fromkeys("abcd", 1) | {"e": float("nan")})
        assert lost.value.extra["failed"] == ["c", "d", "e"]
        assert [args.get("key") for _, args in node.requests] == [None, "b", "d"]

    run_with_fake_node(scenario, "cache")


def test_delete_many__indeterminate_key_is_retried_and_never_reported_as_not_applied() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        batch = (200, {"results": [done(1), MISSING, LOST]})
        node.responses = [batch, (204, None)]
        assert await Cache(channel).delete_many([*"abc"]) == 2
        node.responses = [batch, UNAVAILABLE]
        with pytest.raises(Indeterminate) as lost:
            await Cache(channel).delete_many([*"abc"])
        assert lost.value.extra["failed"] == ["c"]

    run_with_fake_node(scenario, "cache")


def test_whole_batch_unavailable__all_keys_fail_with_one_request() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [UNAVAILABLE]
        with pytest.raises(Unavailable) as away:
            await Cache(channel).set_many({"a": 1, "b": 2})
        assert away.value.extra["failed"] == ["a", "b"]

    run_with_fake_node(scenario, "cache")


def test_older_node_without_delete_many__one_request_per_key() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        unknown = (422, {"code": "invalid", "message": "unknown op 'delete_many'; known: get"})
        node.responses = [unknown, (204, None), (404, MISSING)]
        assert await Cache(channel).delete_many([*"ab"]) == 1

    run_with_fake_node(scenario, "cache")


def test_cache_wait_is_set__one_request_per_key() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [(200, {"version": 1}), ()]
        with pytest.raises(Indeterminate) as late:
            await Cache(channel, CacheLimits(wait_s=0.5)).set_many({"a": 1, "b": 2})
        assert late.value.extra["failed"] == ["b"]

    run_with_fake_node(scenario, "cache")
