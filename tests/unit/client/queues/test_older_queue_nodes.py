"""The queue client against nodes of an older release that lack some operations."""

import pytest

from dss.base.errors import Conflict, Invalid
from dss.client.queues.queue import Queue
from dss.client.transport.channel import Channel
from helpers.fakes.stream_node import FakeNode, run_with_fake_node

UNKNOWN = (422, {"code": "invalid", "message": "unknown op 'x'; known: send"})
OLD = {"name": "q", "visibility_ms": 5, "max_deliveries": 20, "max_length": 6, "version": 3}


def test_create__falls_back_to_read_modify_write() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [UNKNOWN, (200, OLD), (200, {})]
        await Queue(channel, "q", None).create(max_deliveries=7)
        settings = {"visibility_ms": 5, "max_deliveries": 7, "max_length": 6}
        assert node.requests[1:] == [
            ("queue.get", {"queue": "q"}),
            ("queue.put", {"queue": "q", "settings": settings}),
        ]

    run_with_fake_node(scenario)


def test_create_without_a_change__writes_nothing() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [UNKNOWN, (200, OLD)]
        await Queue(channel, "q", None).create(max_length=6)
        assert [op for op, _ in node.requests] == ["queue.change", "queue.get"]

    run_with_fake_node(scenario)


def test_create_of_a_new_queue__sends_only_the_given_settings() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        missing = (404, {"code": "unknown_queue", "message": "no"})
        node.responses = [UNKNOWN, missing, (201, {})]
        await Queue(channel, "q", None).create(max_length=6)
        assert node.requests[2] == ("queue.put", {"queue": "q", "settings": {"max_length": 6}})

    run_with_fake_node(scenario)


def test_wrong_setting__is_the_callers_error() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [(422, {"code": "invalid", "message": "field 'x': no", "field": "x"})]
        with pytest.raises(Invalid, match="field 'x'"):
            await Queue(channel, "q", None).create(x=6)

    run_with_fake_node(scenario)


def test_release__is_a_nack() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        stale = {"ok": False, "status": 409, "code": "stale_receipt", "message": "over"}
        node.responses = [UNKNOWN, (200, {"results": [{"ok": True}]}), (200, {"results": [stale]})]
        await Queue(channel, "q", None).release("1-1-1")
        assert [op for op, _ in node.requests] == ["release", "nack"]
        with pytest.raises(Conflict, match="over"):
            await Queue(channel, "q", None).release("1-1-1")
        assert len(node.requests) == 3

    run_with_fake_node(scenario)


def test_release_over_http__is_a_nack_where_there_is_no_such_route() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.handshake_status = 400
        node.responses = [(404, {"code": "not_found", "detail": "no route"}), (200, {})]
        await Queue(channel, "q", None).release("1-1-1")
        assert [path for path, _ in node.posted] == ["/v1/queues/q/release", "/v1/queues/q/nack"]

    run_with_fake_node(scenario)


def test_producer_batch__falls_back_to_plain_messages() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        unknown = {"code": "invalid", "message": "unknown field", "field": "bodies_json"}
        node.responses = [(422, unknown), (200, {"results": [{"ok": True, "id": "1-1"}]})]
        assert [one.id for one in await Queue(channel, "q", None).send_many([7])] == ["1-1"]
        assert node.requests[1] == ("send", {"queue": "q", "messages": [{"body_json": b"7"}]})

    run_with_fake_node(scenario)


def test_producer_batch_retried_on_an_older_node__falls_back_to_plain_messages() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        away = {"ok": False, "status": 503, "code": "unavailable", "message": "an election"}
        unknown = {"code": "invalid", "message": "unknown field", "field": "bodies_json"}
        done = {"ok": True, "id": "1-1"}
        node.responses = [(200, {"results": [away]}), (422, unknown), (200, {"results": [done]})]
        assert [one.id for one in await Queue(channel, "q", None).send_many([7], check=False)] == [
            "1-1"
        ]

    run_with_fake_node(scenario)


@pytest.mark.parametrize(("max_deliveries", "tries", "wanted"), [(1, [1], 1), (2, [2, 2], 32)])
def test_consumer_with_last_attempts__releases_none_since_a_nack_would_dead_letter_them(
    max_deliveries: int, tries: list[int], wanted: int
) -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        messages = [
            {"id": f"1-{at}", "receipt": f"1-{at}-{each}", "deliveries": each}
            for at, each in enumerate(tries)
        ]
        node.responses = [
            (200, OLD | {"max_deliveries": max_deliveries}),
            (200, {"messages": messages}),
            *[(200, {"done": 1})] * 2,
        ]
        async with Queue(channel, "q", None).consume(idle=0) as consumer:
            await anext(consumer)
            assert [op for op, _ in node.requests] == ["queue.get", "receive"]
            assert node.requests[1][1]["max"] == wanted

    run_with_fake_node(scenario)
