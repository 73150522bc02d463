"""`get_many` when a node refuses the whole batch or some of its keys."""

from typing import Any

from dss.client.cache.cache import SINGLE_READS_MAX, Cache
from dss.client.transport.channel import Channel
from helpers.fakes.stream_node import FakeNode, run_with_fake_node

TOO_LARGE = (413, {"code": "too_large", "message": "ask for fewer keys"})
BUSY = {"ok": False, "code": "overloaded", "message": "too many"}
VALUE = {"value": b"1", "content_type": "application/json"}


def found(keys: str) -> tuple[int, Any]:
    return 200, {"results": [{"ok": True, "key": key, **VALUE} for key in keys]}


def test_response_too_large__the_batch_is_split_in_half() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [TOO_LARGE, found("ab"), TOO_LARGE, found("c"), found("de")]
        assert list(await Cache(channel).get_many([*"abcde"])) == [*"abcde"]
        requested_keys = ["abcde", "ab", "cde", "c", "de"]
        assert node.requests == [("get_many", {"keys": [*keys]}) for keys in requested_keys]

    run_with_fake_node(scenario, "cache")


def test_many_keys_refused__single_reads_have_bounded_concurrency() -> None:
    keys = [f"k/{n}" for n in range(SINGLE_READS_MAX + 2)]

    async def scenario(node: FakeNode, channel: Channel) -> None:
        refused = [{"key": key, **BUSY} for key in keys]
        node.responses = [(200, {"results": refused}), *[(200, VALUE)] * len(keys)]
        assert await Cache(channel).get_many(keys) == dict.fromkeys(keys, 1)
        assert max(node.batch_sizes) == SINGLE_READS_MAX

    run_with_fake_node(scenario, "cache")
