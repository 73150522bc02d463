"""Retries of queue requests whose outcome is unknown, for single messages and for batches."""

import asyncio
from typing import Any
from uuid import UUID

import dramatiq
import pytest

from dss.base.errors import Forbidden, Indeterminate, Unavailable
from dss.client import NewMessage
from dss.client.queues import batches
from dss.client.queues.queue import Queue
from dss.client.transport.channel import Channel
from dss.dramatiq import DssBroker
from helpers.fakes.stream_node import FakeNode, run_with_fake_node

UNKNOWN = {"ok": False, "status": 504, "code": "indeterminate", "message": "who knows"}
UNAVAILABLE = {"ok": False, "status": 503, "code": "unavailable", "message": "an election"}
STALE = {"ok": False, "status": 409, "code": "stale_receipt", "message": "over"}


def results(*each: dict[str, object]) -> tuple[int, dict[str, object]]:
    return 200, {"results": list(each)}


def sent(number: int) -> dict[str, object]:
    return {"ok": True, "id": f"1-{number}"}


def test_send_with_a_dedup_id__is_retried_when_its_response_is_lost() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [None, (201, {"id": "1-1"})]
        assert await Queue(channel, "q").send("a", dedup_id="x") == "1-1"
        node.responses = [None]
        with pytest.raises(Indeterminate):
            await Queue(channel, "q").send("a")

    run_with_fake_node(scenario)


def test_dramatiq_message__sent_once_when_its_response_is_lost() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        loop = asyncio.get_running_loop()

        class Blocking:
            """A minimal `sync.Client` that uses the fake node."""

            def queue(self, name: str) -> Queue:
                return Queue(channel, name)

            def run(self, work: Any) -> Any:
                return asyncio.run_coroutine_threadsafe(work(self), loop).result()

            _run_direct = run

        broker = DssBroker(Blocking())  # type: ignore[arg-type]
        node.responses = [None, (201, {"id": "1-1"}), (201, {"id": "1-2"})]
        for _ in range(2):
            message = dramatiq.Message("default", "work", (), {}, {})
            await asyncio.to_thread(broker.enqueue, message)
        first, again, second = [args["dedup_id"] for _, args in node.requests]
        assert first == again != second

    run_with_fake_node(scenario)


def test_delete_whose_response_is_lost__a_missing_queue_counts_as_deleted() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        gone = (404, {"code": "unknown_queue", "message": "no queue q"})
        node.responses = [None, gone, gone]
        assert await Queue(channel, "q").delete()
        assert not await Queue(channel, "q").delete()

    run_with_fake_node(scenario)


@pytest.mark.parametrize("method", [Queue.purge, Queue.redrive, Queue.drop_dead])
def test_counting_call_whose_response_is_lost__is_indeterminate_and_not_retried(
    method: Any,
) -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [None, (200, {"count": 0})]
        with pytest.raises(Indeterminate):
            await method(Queue(channel, "q"))

    run_with_fake_node(scenario)


def test_batch__retries_refused_and_idempotent_messages() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [
            results(sent(1), UNKNOWN, UNKNOWN, UNAVAILABLE),
            results(sent(3), sent(4)),
        ]
        messages = ["a", "b", NewMessage("c", dedup_id="c"), "d"]
        got = await Queue(channel, "q").send_many(messages, check=False)
        assert [result.id for result in got] == ["1-1", None, "1-3", "1-4"]
        assert isinstance(got[1].error, Indeterminate)
        repeated = [message["body_json"] for message in node.requests[1][1]["messages"]]
        assert repeated == [b'"c"', b'"d"']

    run_with_fake_node(scenario)


def test_retry_fails_as_a_whole__earlier_results_are_kept() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        forbidden = (403, {"code": "forbidden", "message": "the token was revoked"})
        node.responses = [results(sent(1), UNAVAILABLE, UNKNOWN), forbidden]
        messages = ["a", "b", NewMessage("c", dedup_id="c")]
        got = await Queue(channel, "q").send_many(messages, check=False)
        assert [result.id for result in got] == ["1-1", None, None]
        assert [type(result.error) for result in got] == [type(None), Forbidden, Indeterminate]

    run_with_fake_node(scenario)


def test_unknown_outcome_and_then_a_refusal__stays_unknown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(batches, "RETRY_S", 0.015)  # allows one retry

    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [results(UNKNOWN), results(UNAVAILABLE)]
        [got] = await Queue(channel, "q").send_many([NewMessage("a", dedup_id="a")], check=False)
        assert isinstance(got.error, Indeterminate)

    run_with_fake_node(scenario)


def test_retried_ack_finds_a_stale_receipt__is_no_error() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [results(UNKNOWN, {"ok": True}), results(STALE)]
        got = await Queue(channel, "q").ack("1-1-1", "1-2-1")
        assert [result.ok for result in got] == [True, True]

    run_with_fake_node(scenario)


def test_later_batch_fails__the_rest_is_not_sent() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        refused = (403, {"code": "forbidden", "message": "not yours"})
        node.responses = [results(*[sent(n) for n in range(1_000)]), refused]
        got = await Queue(channel, "q").send_many(range(2_001), check=False)
        assert [result.ok for result in got] == [True] * 1_000 + [False] * 1_001
        assert (got[1_000].error and got[1_000].error.status) == 403
        assert isinstance(got[-1].error, Unavailable)
        assert len(node.requests) == 2

    run_with_fake_node(scenario)


@pytest.mark.parametrize(
    ("method", "argument", "advice"),
    [
        ("send", NewMessage("a", delay=9), "for send_many"),
        ("send_many", "hello", "not one str"),
        ("send_many", b"hello", "not one bytes"),
        ("send_many", {"to": "ann"}, "not one dict"),
        ("withdraw", ["1-1"], "name several as"),
        ("ack", ["1-1-1"], "name several as"),
    ],
)
def test_single_and_multiple_arguments_mixed_up__refused_before_sending(method, argument, advice):
    async def scenario(node: FakeNode, channel: Channel) -> None:
        with pytest.raises(TypeError, match=advice):
            await getattr(Queue(channel, "q"), method)(argument)
        assert node.requests == []

    run_with_fake_node(scenario)


def test_uuid_key_in_send_many__is_sent_as_text() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [results(sent(1))]
        await Queue(channel, "q").send_many([NewMessage(1, key=UUID(int=7))])
        assert node.requests[0][1]["messages"][0]["key"] == str(UUID(int=7))

    run_with_fake_node(scenario)
