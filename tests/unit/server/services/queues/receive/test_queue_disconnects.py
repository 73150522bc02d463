"""Receives whose client has disconnected or cancelled: their messages are released at no cost."""

import asyncio
from typing import Any

import aiohttp
import pytest

from dss.server.core.queues.commands import Message, QueueSettings
from dss.server.services.queues import polls as queue_polls
from dss.server.services.queues.receive import receiver as queue_receiver
from dss.server.services.queues.receive.receiver import RECEIVE
from dss.server.services.queues.types import Leased
from helpers.in_process.queue_servers import LONG_MS, Setting, run_with_queue_servers
from helpers.waiting import until

ONE_ATTEMPT = QueueSettings(visibility_ms=LONG_MS, max_deliveries=1)


async def next_one(setting: Setting) -> tuple[bytes, int, int]:
    """Receive one message, and return its body, delivery count and attempt number."""
    [leased] = await setting.services[2].receive("q", 1, 5_000, None)
    one = leased.delivered
    return one.body, one.deliveries, one.tries


def lead_all(setting: Setting, node: str) -> None:
    for group in setting.world.queue_groups():
        setting.world.lead(group, node)


@pytest.mark.parametrize("leader", ["queue-1", "queue-2"])
def test_http_client_disconnects_during_a_long_poll__the_next_message_is_not_leased(
    leader: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_polls, "RECHECK_INTERVAL_S", 60.0)

    async def scenario(setting: Setting) -> None:
        await setting.services[0].put("q", ONE_ATTEMPT)
        lead_all(setting, leader)
        polls = setting.services[0].polls
        for _ in range(3):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05):
                    await setting.post("q/receive", {"wait_ms": LONG_MS})
        assert polls.waiting == 3
        await asyncio.sleep(0.02)  # Let the node notice the closed connections.
        await setting.services[1].send("q", [Message(b"1")])
        assert await next_one(setting) == (b"1", 1, 1)
        await until(lambda: polls.waiting == 0)

    run_with_queue_servers(scenario)


def test_http_client_disconnected__its_poll_ends_by_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_polls, "RECHECK_INTERVAL_S", 0.02)

    async def scenario(setting: Setting) -> None:
        await setting.services[0].put("q", ONE_ATTEMPT)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await setting.post("q/receive", {"wait_ms": LONG_MS})
        await until(lambda: setting.services[0].polls.waiting == 0, 2.0)

    run_with_queue_servers(scenario)


def test_client_disconnected_when_the_messages_arrive__they_are_released() -> None:
    async def scenario(setting: Setting) -> None:
        await setting.services[0].put("q", ONE_ATTEMPT)
        await setting.services[0].send("q", [Message(b"1")])
        assert await setting.services[0].receive("q", 1, 0, None, lambda: True) == []
        assert await next_one(setting) == (b"1", 2, 1)

    run_with_queue_servers(scenario)


@pytest.mark.parametrize("other", [False, True])
def test_cancelled_on_the_stream__the_node_leases_nothing_more(other: bool) -> None:
    async def scenario(setting: Setting) -> None:
        await setting.services[0].put("q", ONE_ATTEMPT)
        stream = await setting.stream()
        receive = ("receive", {"queue": "q", "wait_ms": LONG_MS})
        ids = await stream.send(*[receive] * (2 if other else 1))
        # Cancel immediately, possibly before the node has started the receives.
        [cancelled] = await stream.request_many(("cancel", {"request": ids[0]}))
        assert cancelled == (200, {})
        assert await stream.take(ids[:1]) == [(200, {"messages": []})]
        assert await stream.one("cancel", request=ids[0]) == (200, {}), "nothing left to do"
        await until(lambda: setting.services[0].polls.waiting == len(ids) - 1)
        await setting.services[1].send("q", [Message(b"1")])
        if other:
            [(_, body)] = await stream.take(ids[1:])
            assert [one["deliveries"] for one in body["messages"]] == [1]
        else:
            assert await next_one(setting) == (b"1", 1, 1)

    run_with_queue_servers(scenario)


def test_cancelled_in_the_same_stream_message__the_response_is_empty() -> None:
    async def scenario(setting: Setting) -> None:
        await setting.services[0].put("q", ONE_ATTEMPT)
        await setting.services[0].send("q", [Message(b"1")])
        stream = await setting.stream()
        receive = ("receive", {"queue": "q", "wait_ms": LONG_MS})
        responses = await stream.request_many(receive, ("cancel", {"request": 1}))
        assert responses == [(200, {"messages": []}), (200, {})]
        responses = await stream.request_many(receive, receive, ("cancel", {"request": 3}))
        assert [len(body.get("messages", ())) for _, body in responses] == [0, 1, 0]

    run_with_queue_servers(scenario)


def test_release__over_http_and_the_stream() -> None:
    async def scenario(setting: Setting) -> None:
        await setting.services[0].put("q", ONE_ATTEMPT)
        await setting.services[0].send("q", [Message(b"1")])
        stream = await setting.stream(2)
        for number in range(1, 5):
            _, body = await setting.post("q/receive", {"wait_ms": 5_000})
            [message] = body["messages"]
            assert (message["deliveries"], message["tries"]) == (number, 1)
            receipt = message["receipt"]
            if number % 2:
                assert await setting.post("q/release", {"receipt": receipt}) == (200, {})
            else:
                done = await stream.one("release", queue="q", receipts=[receipt, receipt])
                assert [one["ok"] for one in done[1]["results"]] == [True, False]
        stats = (await setting.services[0].stats(["q"]))["q"]
        assert (stats["released"], stats["nacked"], stats["dead"]) == (4, 0, 0)

    run_with_queue_servers(scenario)


@pytest.mark.parametrize("late", [False, True])
def test_response_cannot_reach_the_requesting_node__the_messages_are_released(
    late: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(setting: Setting) -> None:
        world = setting.world
        await setting.services[0].put("q", ONE_ATTEMPT)
        lead_all(setting, "queue-2")
        await setting.services[1].send("q", [Message(b"1")])
        handlers = world.nodes["queue-2"].transport.calls
        original = handlers[RECEIVE.name]
        replies: list[int] = []

        def on_receive(peer: Any, body: bytes, reply: Any) -> None:
            original(peer, body, lambda status, response: replies.append(len(response)))
            if not late:
                world.link("queue-1", False)

        monkeypatch.setitem(handlers, RECEIVE.name, on_receive)
        if late:
            monkeypatch.setattr(queue_receiver, "REPLY_DEADLINE_SHARE", -1.0)
        poll = asyncio.ensure_future(setting.services[0].receive("q", 1, LONG_MS, None))
        await until(lambda: bool(replies))
        poll.cancel()
        assert replies == [1], "an empty list"
        monkeypatch.undo()
        handlers[RECEIVE.name] = original
        assert await next_one(setting) == (b"1", 2, 1)

    run_with_queue_servers(scenario)


def test_no_leader_for_a_moment__released_after_the_election(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(queue_receiver, "RELEASE_BACKOFF_S", (0.0, 0.05, 0.05, 0.05))

    async def scenario(setting: Setting) -> None:
        service = setting.services[0]
        await service.put("q", ONE_ATTEMPT)
        await service.send("q", [Message(b"1")])
        leased: list[Leased] = await service.receive("q", 1, 0, None)
        groups = {number: group.leader for number, group in setting.world.groups.items()}
        lead_all(setting, None)  # type: ignore[arg-type]
        service.release_undelivered("q", leased)
        await asyncio.sleep(0.02)
        for number in setting.world.queue_groups():
            setting.world.lead(number, groups[number])
        assert await next_one(setting) == (b"1", 2, 1)

    run_with_queue_servers(scenario)


def test_receive_applied_after_an_outage__its_messages_are_released() -> None:
    """The receive has already failed with 504, so its outcome was unknown."""

    async def scenario(setting: Setting) -> None:
        service, world = setting.services[0], setting.world
        await service.put("q", ONE_ATTEMPT)
        lead_all(setting, "queue-1")
        await service.send("q", [Message(b"1")])
        consensus = world.nodes["queue-1"].consensus
        left: list[tuple[int, Any]] = []

        async def indeterminate(group: int, command: Any, on_result: Any = None) -> tuple[int, Any]:
            left.append((group, command))
            return 504, {"code": "indeterminate", "message": "no leader"}

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(consensus, "call", indeterminate)
            assert await service.receive("q", 1, 0, None) == []
        [(group, command)] = left
        world.lead(group, "queue-2")
        world.apply(group, [command])
        assert await next_one(setting) == (b"1", 2, 1)

    run_with_queue_servers(scenario)


def test_half_closed_connection__counts_as_a_disconnect() -> None:
    """`curl --max-time` does this: the node reads the request and then end-of-file."""

    async def scenario(setting: Setting) -> None:
        await setting.services[0].put("q", ONE_ATTEMPT)
        url = aiohttp.client.URL(setting.urls[0])
        _, writer = await asyncio.open_connection(url.host, url.port)
        writer.write(
            b"POST /v1/queues/q/receive HTTP/1.1\r\nHost: x\r\nContent-Length: 17\r\n\r\n"
            b'{"wait_ms":20000}'
        )
        await until(lambda: setting.services[0].polls.waiting == 1)
        writer.close()
        await asyncio.sleep(0.02)
        await setting.services[1].send("q", [Message(b"1")])
        assert await next_one(setting) == (b"1", 1, 1)

    run_with_queue_servers(scenario)
