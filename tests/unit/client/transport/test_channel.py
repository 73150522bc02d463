"""Retries and the HTTP fallback of a channel (client/transport/channel.py)."""

import asyncio
from typing import Any

import msgspec
import pytest

from dss.base.errors import Forbidden, Indeterminate, NotFound
from dss.client.errors import Closed
from dss.client.transport import channel as channel_module
from dss.client.transport.channel import Channel
from dss.client.transport.health import REFUSALS_MAX
from helpers.fakes.stream_node import FakeNode, run_with_fake_node
from helpers.waiting import until

MESSAGE = {"queue": "a", "body_json": b'{"n":1}'}


def test_responses__success_and_accepted_statuses_are_returned_and_others_raise() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        missing = (404, {"code": "unknown_queue", "message": "no"})
        node.responses = [(201, {"id": "1"}), missing, missing]
        assert await channel.call("send", {}) == (201, {"id": "1"})
        assert await channel.call("queue.get", {}, accept=(404,)) == missing
        with pytest.raises(NotFound, match="no"):
            await channel.call("queue.get", {})

    run_with_fake_node(scenario)


def test_request_not_applied__retried_after_the_nodes_retry_after() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        busy = {"code": "no_quorum", "message": "x", "retry_after_ms": 30}
        node.responses = [(503, busy), (429, {**busy, "code": "overloaded"}), (200, {})]
        started_s = asyncio.get_running_loop().time()
        assert await channel.call("send", {"n": 1}) == (200, {})
        assert asyncio.get_running_loop().time() - started_s >= 0.06
        assert node.requests == [("send", {"n": 1})] * 3

    run_with_fake_node(scenario)


def test_connection_breaks__a_read_is_retried_and_a_write_is_indeterminate() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [None, (200, {}), None]
        assert await channel.call("queue.get", {}) == (200, {})
        with pytest.raises(Indeterminate):
            await channel.call("send", {})
        assert len(node.requests) == 3

    run_with_fake_node(scenario)


def test_retried_ack__a_stale_receipt_is_no_error() -> None:
    stale = {"ok": False, "status": 409, "code": "stale_receipt", "message": "x"}

    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [
            None,
            (200, {"results": [dict(stale)]}),
            (200, {"results": [dict(stale)]}),
        ]
        _, body = await channel.call("ack", {"receipts": ["1"]})
        assert body["results"][0]["ok"]
        _, body = await channel.call("ack", {"receipts": ["1"]})
        assert body["results"] == [stale], "a first attempt reports the stale receipt"

    run_with_fake_node(scenario)


def test_connection_breaks_during_a_long_poll__the_retry_waits_the_remaining_time() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [(), (200, {"messages": []})]
        polling = asyncio.ensure_future(channel.call("receive", {"max": 1, "wait_ms": 3_000}))
        await until(lambda: node.requests)
        await asyncio.sleep(0.1)
        await node.sockets[0].close()
        await polling
        first, second = (args["wait_ms"] for _, args in node.requests)
        assert first == 3_000
        assert 0 < second <= 2_900

    run_with_fake_node(scenario)


@pytest.mark.parametrize("status", [404, 426, 502])
def test_stream_unsupported__http_is_used_and_the_stream_is_retried_later(
    status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channel_module, "HTTP_FALLBACK_S", 0.2)

    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.handshake_status = status
        node.responses = [(201, {"id": "1"}), (201, {"id": "2"})]
        assert await channel.call("send", MESSAGE) == (201, {"id": "1"})
        assert await channel.call("send", {**MESSAGE, "queue": "c d/e"}) == (201, {"id": "2"})
        assert node.posted == [
            ("/v1/queues/a/messages", {"body": {"n": 1}}),
            ("/v1/queues/c d/e/messages", {"body": {"n": 1}}),
        ]
        refused = REFUSALS_MAX if status >= 500 else 1
        assert node.handshakes == refused
        node.handshake_status, node.responses = 0, [(200, {})]
        await asyncio.sleep(0.25)
        assert await channel.call("send", {}) == (200, {})
        assert node.handshakes == refused + 1

    run_with_fake_node(scenario)


def test_refused_token__is_not_hidden_by_http() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.handshake_status = 403
        with pytest.raises(Forbidden):
            await channel.call("send", {})

    run_with_fake_node(scenario)


def test_cancelled_caller__late_success_is_passed_to_the_callback() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        late_responses: list[Any] = []
        for number, (status, body) in enumerate(((200, {"messages": [1]}), (409, {}))):
            node.responses = [(), ()]
            task = asyncio.ensure_future(
                channel.call("receive", {}, on_late_response=late_responses.append)
            )
            await until(lambda wanted=number + 1: len(node.requests) == wanted)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            response = msgspec.msgpack.encode([(number + 1, status, body)])
            await node.sockets[0].send_bytes(response)
            await asyncio.sleep(0.05)
        assert late_responses == [{"messages": [1]}]

    run_with_fake_node(scenario)


def test_closed__requests_are_refused_and_notifications_are_dropped() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [(), (200, {})]
        channel.stream.notify("nack", {})
        await until(lambda: node.requests)
        await channel.close()
        channel.stream.notify("nack", {})
        with pytest.raises(Closed):
            await channel.call("send", {})
        assert len(node.requests) == 1

    run_with_fake_node(scenario)
