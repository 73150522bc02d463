"""Concurrent sends are batched into one request, with the same results as separate sends."""

import asyncio

import pytest

from dss.base.errors import Indeterminate, Invalid, Overloaded
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX
from dss.client import Closed
from dss.client.queues.queue import Queue
from dss.client.transport.channel import Channel
from helpers.fakes.stream_node import FakeNode, run_with_fake_node

TEN = [b"%d" % number for number in range(10)]
IDS = [f"3-{number}" for number in range(7, 17)]
BATCH_RESPONSE = (200, {"done": 10, "partition": 3, "first": 7})
SINGLE_RESPONSES = [(201, {"id": each}) for each in IDS]
FULL = (429, {"code": "queue_full", "message": "full", "retry_after_ms": 60_000})


def connected(scenario):
    async def main(node: FakeNode, channel: Channel) -> None:
        node.responses = [(200, {})]
        queue = Queue(channel, "q")
        await queue.stats()
        node.requests.clear()
        await scenario(node, queue)

    run_with_fake_node(main)


async def send_all(queue: Queue, bodies=TEN) -> list:
    return await asyncio.gather(*map(queue.send, bodies), return_exceptions=True)


@pytest.mark.parametrize(
    "response", [BATCH_RESPONSE, (200, {"results": [{"ok": True, "id": each} for each in IDS]})]
)
@pytest.mark.parametrize(("bodies", "field"), [(TEN, "bodies_bytes"), (range(10), "bodies_json")])
def test_ten_tasks__one_request_and_each_has_its_id(response, bodies, field) -> None:
    async def scenario(node: FakeNode, queue: Queue) -> None:
        node.responses = [response]
        assert await send_all(queue, bodies) == IDS
        assert node.requests == [("send", {"queue": "q", field: TEN})]

    connected(scenario)


def test_other_sends_in_between__order_is_preserved() -> None:
    async def scenario(node: FakeNode, queue: Queue) -> None:
        node.responses = [BATCH_RESPONSE, *SINGLE_RESPONSES[:2], BATCH_RESPONSE]
        other = Queue(queue._channel, "other")
        last = [other.send(b"a"), queue.send(b"b"), queue.send_many(TEN)]
        await asyncio.gather(*map(queue.send, TEN), *last)
        assert [args for _, args in node.requests] == [
            {"queue": "q", "bodies_bytes": TEN},
            {"queue": "other", "body_bytes": b"a"},
            {"queue": "q", "body_bytes": b"b"},
            {"queue": "q", "bodies_bytes": TEN},
        ]

    connected(scenario)


def test_sends_with_options__share_a_batch_and_keep_the_headers_that_they_had() -> None:
    async def scenario(node: FakeNode, queue: Queue) -> None:
        node.responses = [BATCH_RESPONSE]
        headers = {}

        async def send(number):
            headers["n"] = str(number)
            return await queue.send(number, headers=headers)

        assert await asyncio.gather(*map(send, range(9)), queue.send(b"plain")) == IDS
        messages = [{"body_json": TEN[n], "headers": {"n": str(n)}} for n in range(9)]
        batch = {"queue": "q", "messages": [*messages, {"body_bytes": b"plain"}]}
        assert node.requests == [("send", batch)]

    connected(scenario)


def test_option_that_cannot_be_encoded__fails_only_its_own_send() -> None:
    async def scenario(node: FakeNode, queue: Queue) -> None:
        node.responses = [BATCH_RESPONSE]
        sends = [queue.send(b"x", key=object()), *map(queue.send, TEN)]
        error, *ids = await asyncio.gather(*sends, return_exceptions=True)
        assert (type(error), ids) == (Invalid, IDS)

    connected(scenario)


@pytest.mark.parametrize(
    ("size", "each"), [(1, BATCH_ITEMS_MAX), (BODY_BYTES_MAX // 20, 10)], ids=["many", "large"]
)
def test_batch_exceeds_the_request_limits__is_split(size: int, each: int) -> None:
    async def scenario(node: FakeNode, queue: Queue) -> None:
        node.responses = [BATCH_RESPONSE, BATCH_RESPONSE]
        await asyncio.gather(*(queue.send(bytes(size)) for _ in range(2 * each)))
        assert [len(args["bodies_bytes"]) for _, args in node.requests] == [each, each]

    connected(scenario)


def test_queue_has_capacity_for_some__those_are_sent_and_the_others_refused() -> None:
    async def scenario(node: FakeNode, queue: Queue) -> None:
        node.responses = [FULL, *SINGLE_RESPONSES[:4], *[FULL] * 6]
        ends = await send_all(queue)
        assert ends[:4] == IDS[:4]
        assert [type(end) for end in ends[4:]] == [Overloaded] * 6

    connected(scenario)


def test_batch_not_applied__each_send_is_retried() -> None:
    async def scenario(node: FakeNode, queue: Queue) -> None:
        node.responses = [
            (503, {"code": "unavailable", "message": "an election"}),
            *SINGLE_RESPONSES,
        ]
        assert sorted(await send_all(queue)) == sorted(IDS)

    connected(scenario)


@pytest.mark.parametrize("response", [None, (504, {"code": "indeterminate", "message": "unknown"})])
def test_outcome_unknown__each_send_is_indeterminate_and_none_is_retried(response) -> None:
    async def scenario(node: FakeNode, queue: Queue) -> None:
        node.responses = [response]
        assert [type(end) for end in await send_all(queue)] == [Indeterminate] * 10
        assert len(node.requests) == 1

    connected(scenario)


def test_one_send_is_invalid__the_next_sends_are_still_batched() -> None:
    async def scenario(node: FakeNode, queue: Queue) -> None:
        invalid = (422, {"code": "invalid", "message": "above 9", "field": "messages[9].priority"})
        node.responses = [invalid, *SINGLE_RESPONSES[:9], invalid, BATCH_RESPONSE]
        sends = [*map(queue.send, TEN[:9]), queue.send(TEN[9], priority=99)]
        *ids, error = await asyncio.gather(*sends, return_exceptions=True)
        assert (ids, type(error)) == (IDS[:9], Invalid)
        assert await send_all(queue) == IDS
        assert len(node.requests) == 12

    connected(scenario)


@pytest.mark.parametrize(("iterations", "sent"), [(1, TEN[1:]), (2, TEN)])
def test_one_send_is_cancelled__is_omitted_if_possible_and_the_others_proceed(
    iterations, sent
) -> None:
    async def scenario(node: FakeNode, queue: Queue) -> None:
        node.responses = [BATCH_RESPONSE]
        first, *others = [asyncio.create_task(queue.send(body)) for body in TEN]
        for _ in range(iterations):
            await asyncio.sleep(0)
        first.cancel()
        assert await asyncio.gather(*others) == IDS[len(sent) - 9 : len(sent)]
        assert node.requests[0][1]["bodies_bytes"] == sent

    connected(scenario)


@pytest.mark.parametrize("count", [1, 10])
def test_client_closed_while_a_batch_forms__no_send_hangs(count: int) -> None:
    async def scenario(node: FakeNode, queue: Queue) -> None:
        sends = [asyncio.create_task(queue.send(body)) for body in TEN[:count]]
        await asyncio.sleep(0)
        await queue._channel.close()
        ends = await asyncio.gather(*sends, return_exceptions=True)
        assert [type(end) for end in ends] == [Closed] * count

    connected(scenario)
