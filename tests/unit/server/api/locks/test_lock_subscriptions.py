"""The stream ops `events` and `events.stop`, on a real server and with a fake sink."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from aiohttp import WSMsgType

from dss.base.ids import LOCK_GROUP
from dss.base.websocket import BINARY, WebSocketConnection, frame
from dss.server.api.common import stream
from dss.server.api.common.stream import StreamConnection
from dss.server.core.locks.commands import Acquire, FollowEvents, SessionCreate, UnfollowEvents
from dss.server.core.locks.machine import LockMachine
from dss.server.services.locks import subscriptions as module
from dss.server.services.locks.events import EVENTS_PER_BATCH, LockEvents
from dss.server.services.locks.subscriptions import Subscriptions
from helpers.clients.packed_commands import acquire, pack
from helpers.fakes.lock_dependencies import FakeConsensus, ListSink
from helpers.in_process.lock_machine import sid
from helpers.in_process.lock_server import (
    create,
    events_of,
    five_events,
    handshake,
    post,
    responses,
    scenario,
    session_of,
    unpack,
)
from helpers.instant_timers import instant
from helpers.waiting import until


class Follower:
    """A client of one subscription."""

    def __init__(self, ws, number, index):
        self.ws, self.number, self.index = ws, number, index
        self.told = []

    async def push(self):
        """Return the next push. One message may contain several."""
        while not self.told:
            message = await self.ws.receive(timeout=5)
            assert message.type is WSMsgType.BINARY, message
            for request_id, status, body in unpack(message.data):
                assert (request_id, status) == (0, 200)
                self.told.append(body)
        body = self.told.pop(0)
        assert body["subscription"] == self.number
        self.index = body["index"]
        return body

    async def next(self, count):
        """Return the next `count` events."""
        found = []
        while len(found) < count:
            body = await self.push()
            assert body["event"] == "events", body
            found += body["events"]
        assert len(found) == count
        return found


@asynccontextmanager
async def following(http, number=1, **args):
    async with http.ws_connect("/v1/locks:stream") as ws:
        yield await follow(ws, number, **args)


async def follow(ws, number, **args):
    await ws.send_bytes(pack([[number, "events", args]]))
    message = await ws.receive(timeout=5)
    [(request_id, status, body), *pushes] = unpack(message.data)
    assert (request_id, status) == (number, 200), body
    assert set(body) == {"subscription", "index"}
    assert body["subscription"] == number
    found = Follower(ws, number, body["index"])
    found.told = [push[2] for push in pushes]
    return found


@scenario
async def test_subscription__delivers_the_same_numbered_events_as_server_sent_events(
    consensus, http, app
):
    async with following(http, prefix="a") as stream, events_of(http, "?prefix=a") as others:
        assert stream.index == 0
        await five_events(consensus, http)
        received = await stream.next(4)
        assert received == [(await others.next())[2] for _ in range(4)]
        assert [event["index"] for event in received] == [1, 3, 4, 5]
        assert stream.index == 5


@scenario
async def test_subscription__resumes_after_the_last_event_seen(consensus, http, app):
    await five_events(consensus, http)
    async with following(http, since=3) as stream:
        assert stream.index == 3
        assert [event["index"] for event in await stream.next(2)] == [4, 5]
    async with following(http) as stream:
        assert stream.index == 5  # from now on
        await stream.ws.send_bytes(pack([create(2, 9), acquire(3, 9, "c")]))
        found = await responses_and_pushes(stream, 2)
        assert found[3][0] == 200
        assert [event["index"] for event in await stream.next(1)] == [6]


async def responses_and_pushes(stream, count):
    found = {}
    while len(found) < count:
        for request_id, status, body in unpack((await stream.ws.receive(timeout=5)).data):
            if request_id:
                found[request_id] = (status, body)
            else:
                stream.told.append(body)
    return found


@scenario
async def test_subscription__events_no_longer_retained_are_reported_as_a_gap(consensus, http, app):
    await five_events(consensus, http)
    data = consensus.lock_machine.snapshot()
    consensus.lock_machine = LockMachine()
    consensus.lock_machine.restore(data)
    async with following(http, since=2, prefix="zzz") as stream:
        assert await stream.next(1) == [{"index": 5, "event": "gap", "from": 3, "to": 5}]


@scenario
async def test_stopped_subscription__gets_no_more_events_and_its_id_is_reusable(
    consensus, http, app
):
    async with following(http, 7, prefix="a") as stream:
        ws = stream.ws
        await ws.send_bytes(pack([create(1, 1), [2, "events.stop", {"subscription": 7}]]))
        assert (await responses(ws, 2))[2] == (200, {})
        await ws.send_bytes(pack([acquire(3, 1, "a"), [4, "events.stop", {"subscription": 7}]]))
        assert (await responses(ws, 2))[4] == (200, {})  # an unknown id is not an error
        again = await follow(ws, 7, since=0)
        assert [event["name"] for event in await again.next(1)] == ["a"]


@scenario
async def test_subscriptions_of_one_stream__are_independent_and_invalid_ones_are_refused(
    consensus, http, app
):
    async with http.ws_connect("/v1/locks:stream") as ws:
        await ws.send_bytes(
            pack(
                [
                    [1, "events", {"prefix": "a"}],
                    [2, "events", {"prefix": "b"}],
                    [3, "events", {"since": -1}],
                    [4, "events", {"prefix": "x" * 257}],
                    [5, "events.stop", {}],
                ]
            )
        )
        found = await responses(ws, 5)
        assert [found[number][0] for number in range(1, 6)] == [200, 200, 422, 422, 422]
        await ws.send_bytes(pack([[1, "events", {}]]))
        status, body = (await responses(ws, 1))[1]
        assert (status, body["code"]) == (422, "invalid")
        assert "subscription 1 is open" in body["message"]
        mine = await session_of(http)
        for name in ("a", "b", "c"):
            await post(http, f"/v1/locks/{name}/acquire", {"session": mine})
        received = {}
        while len(received) < 2:
            for _, _, body in unpack((await ws.receive(timeout=5)).data):
                for event in body["events"]:
                    received[body["subscription"]] = event["name"]
        assert received == {1: "a", 2: "b"}


@pytest.mark.parametrize(
    "bound", ["dss.server.services.locks.events.EVENT_STREAMS_MAX", "STREAM_EVENTS_MAX"]
)
def test_subscriptions__are_bounded_and_free_their_slots(monkeypatch, bound):
    monkeypatch.setattr(bound if "." in bound else f"{module.__name__}.{bound}", 1)

    @scenario
    async def run(consensus, http, app):
        async with following(http) as stream:
            await stream.ws.send_bytes(pack([[2, "events", {}]]))
            status, body = (await responses(stream.ws, 1))[2]
            assert (status, body["code"]) == (429, "overloaded")
            await stream.ws.send_bytes(pack([[3, "events.stop", {"subscription": 1}]]))
            await responses(stream.ws, 1)
            await follow(stream.ws, 2)
        # The stream has ended, and its subscription with it.
        async with asyncio.timeout(60):
            while True:
                async with http.get("/v1/locks:events") as response:
                    if response.status == 200:
                        break

    run()


def test_no_leader_known__no_subscription_begins_and_a_quiet_one_ends(monkeypatch):
    monkeypatch.setattr(module, "EVENTS_COMMENT_S", 0.02)

    @scenario
    async def run(consensus, http, app):
        async with following(http, since=0) as stream:
            quiet = {"event": "events", "subscription": 1, "index": 0, "events": []}
            assert [await stream.push() for _ in range(2)] == [quiet, quiet]
            consensus.leader = None
            while (body := await stream.push()) == quiet:
                pass
            assert body.pop("message")
            assert body == {
                "event": "events_end", "subscription": 1, "index": 0, "code": "no_quorum",
                "retry_after_ms": 1_000,
            }  # fmt: skip
            await stream.ws.send_bytes(pack([[1, "events", {}]]))
            status, body = (await responses(stream.ws, 1))[1]
            assert (status, body["code"]) == (503, "no_quorum")
            consensus.leader = "lock-2"
            await follow(stream.ws, 1)

    run()


def test_internal_error_in_a_subscription__ends_it_and_notifies_the_client(monkeypatch, caplog):
    def broken(self, number, prefix):
        raise RuntimeError("a bug")

    monkeypatch.setattr(LockEvents, "since", broken)

    @scenario
    async def run(consensus, http, app):
        async with following(http) as stream:
            body = await stream.push()
            assert (body["event"], body["code"]) == ("events_end", "internal")

    run()
    assert "unexpected_error" in caplog.text


def many_events(count):
    consensus = FakeConsensus()
    locks = [Acquire(sid(1), f"lock/{number}") for number in range(count)]
    consensus.lock_machine.apply(1, 0, [SessionCreate(10_000, "", sid(1)), *locks])
    events = LockEvents(consensus)
    events.start()
    return events


def test_slow_client__gets_no_more_events_until_it_catches_up(monkeypatch):
    monkeypatch.setattr(module, "BACKPRESSURE_POLL_INTERVAL_S", 0.001)

    async def run():
        subscriptions = Subscriptions(many_events(4 * EVENTS_PER_BATCH))
        sink = ListSink()
        sink.unread_bytes = module.STREAM_EVENTS_UNREAD_BYTES + 1
        subscriptions.handle(sink, 5, FollowEvents(since=0))
        await until(lambda: sink.pushed)
        await asyncio.sleep(0.05)
        assert [len(body["events"]) for body in sink.pushed] == [EVENTS_PER_BATCH]
        sink.unread_bytes = module.STREAM_EVENTS_UNREAD_BYTES
        await until(lambda: len(sink.pushed) == 4)
        numbers = [event["index"] for body in sink.pushed for event in body["events"]]
        assert numbers == list(range(1, 4 * EVENTS_PER_BATCH + 1))
        subscriptions.end(sink)

    asyncio.run(asyncio.wait_for(run(), 60))


def test_stream_ends__its_subscriptions_are_cleaned_up():
    async def run():
        events = many_events(1)
        subscriptions = Subscriptions(events)
        sink, other = ListSink(), ListSink()
        for number in range(1, 4):
            subscriptions.handle(sink, number, FollowEvents(since=0))
        subscriptions.handle(other, 1, FollowEvents(since=0))
        subscriptions.handle(sink, 9, UnfollowEvents(2))
        subscriptions.end(sink)
        await until(lambda: events._streams == 1)
        assert sink.pushed == []
        assert set(subscriptions._tasks) == {other}
        events.stop()
        await until(lambda: not events._streams)
        assert not subscriptions._tasks
        assert [len(body["events"]) for body in other.pushed] == [1]

    asyncio.run(asyncio.wait_for(run(), 60))


def test_client_that_never_reads__is_disconnected_with_little_buffered(monkeypatch):
    monkeypatch.setattr("dss.server.api.common.stream.STREAM_HEARTBEAT_S", 0.4)
    unread = []

    def noting(connection):
        unread.append(WebSocketConnection.unsent_bytes.fget(connection._websocket))
        return unread[-1]

    monkeypatch.setattr(StreamConnection, "unread_bytes", property(noting))

    @scenario
    async def run(consensus, http, app):
        # 20,000 events of over 400 bytes each: more than the socket buffers of a slow reader hold.
        for number in (1, 2):
            names = [f"{number}-{each}{'x' * 240}" for each in range(10_000)]
            locks = [Acquire(sid(number), name) for name in names]
            consensus.lock_machine.apply(
                number, 0, [SessionCreate(10_000, "", sid(number)), *locks]
            )
        _, writer = await handshake(http, receive_bytes=4_096)
        writer.transport.pause_reading()
        payload = pack([[1, "events", {"since": 0}]])
        writer.write(frame(BINARY, payload, b"\0\0\0\0"))
        await until(lambda: unread and unread[-1] > module.STREAM_EVENTS_UNREAD_BYTES)
        [connection] = [each for each in stream._connections if each.app is app]
        await connection._websocket.closed
        writer.close()
        assert max(unread) < 2 * module.STREAM_EVENTS_UNREAD_BYTES

    run()


async def idle_subscriptions(prefixes):
    """Return a consensus, and the sink of a subscription for each prefix, once all wait."""
    consensus = FakeConsensus()
    events = LockEvents(consensus)
    events.start()
    subscriptions, sinks = Subscriptions(events), [ListSink() for _ in prefixes]
    for sink, prefix in zip(sinks, prefixes, strict=True):
        subscriptions.handle(sink, 1, FollowEvents(prefix=prefix))
    await consensus.call(LOCK_GROUP, SessionCreate(10_000, "", sid(1)))
    await asyncio.sleep(0.01)
    return consensus, sinks


def pushed_events(sink):
    return [(event["index"], event["event"]) for body in sink.pushed for event in body["events"]]


@instant
async def test_lock_event__is_examined_only_by_the_subscriptions_that_match_it(monkeypatch):
    consensus, sinks = await idle_subscriptions(["", "b", "b/7", *(f"a/{n}" for n in range(50))])
    prefixes, since = set(), LockEvents.since

    def noting(self, number, prefix, within):
        prefixes.add(prefix)
        return since(self, number, prefix, within)

    monkeypatch.setattr(LockEvents, "since", noting)
    for name in ("c", "b/1", "b/70"):
        await consensus.call(LOCK_GROUP, Acquire(sid(1), name))
    await until(lambda: sinks[2].pushed)
    assert prefixes == {"", "b", "b/7"}
    granted = [(1, "granted"), (2, "granted"), (3, "granted")]
    assert list(map(pushed_events, sinks[:4])) == [granted, granted[1:], granted[2:], []]


@instant
async def test_idle_subscription__gets_a_gap_only_if_its_node_has_skipped_events(monkeypatch):
    monkeypatch.setattr("dss.server.core.locks.journal.EVENTS_MAX", 2)
    consensus, [sink] = await idle_subscriptions(["a"])
    journal = consensus.lock_machine.journal
    for number in range(10):
        await consensus.call(LOCK_GROUP, Acquire(sid(1), f"other/{number}"))
        journal.trim()
        await asyncio.sleep(0.001)
    await consensus.call(LOCK_GROUP, Acquire(sid(1), "a"))
    await until(lambda: sink.pushed)
    await asyncio.sleep(0.01)
    journal.reset(20)
    await consensus.call(LOCK_GROUP, Acquire(sid(1), "other"))
    await until(lambda: len(sink.pushed) == 2)
    assert pushed_events(sink) == [(11, "granted"), (20, "gap")]
