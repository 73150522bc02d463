"""base/websocket.py: one WebSocket endpoint (RFC 6455) on a transport that records its writes."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from typing import Any, cast

import pytest

from dss.base.websocket import (
    ABNORMAL_CLOSURE,
    BINARY,
    CLOSE,
    NO_STATUS_RECEIVED,
    PING,
    PONG,
    TEXT,
    WebSocketConnection,
    frame,
)

MASK = b"\x01\x02\x03\x04"
MESSAGE_BYTES_MAX = 70_000


class Transport:
    """The part of asyncio.Transport that a WebSocket endpoint uses."""

    def __init__(self) -> None:
        self.written = bytearray()
        self.unsent = 0
        self.closed = self.aborted = False

    def write(self, data: bytes) -> None:
        assert not self.aborted
        self.written += data

    def get_write_buffer_size(self) -> int:
        return self.unsent

    def get_extra_info(self, name: str) -> None:
        return None

    def is_closing(self) -> bool:
        return self.closed or self.aborted

    def close(self) -> None:
        self.closed = True

    def abort(self) -> None:
        self.aborted = True

    def taken(self) -> bytes:
        """Return the bytes that were written since the previous call."""
        data, self.written = bytes(self.written), bytearray()
        return data


class Peer:
    """An endpoint with its transport and received messages. It is a server unless it masks."""

    def __init__(self, *, masks: bool = False, **more: Any) -> None:
        self.transport = Transport()
        self.messages: list[bytes] = []
        settings = {
            "message_bytes_max": MESSAGE_BYTES_MAX,
            "unread_bytes_max": 1_000_000,
            "heartbeat_s": 10.0,
            "close_s": 10.0,
            **more,
        }
        self.end = WebSocketConnection(
            cast(asyncio.Transport, self.transport),
            self.messages.append,
            masks=(lambda: MASK) if masks else None,
            **settings,
        )

    def feed(self, *frames: bytes) -> bytes:
        """Feed bytes to the endpoint, and return what it writes in response."""
        self.end.feed_data(b"".join(frames))
        return self.transport.taken()


def scenario(test: Callable[[], Awaitable[None]]) -> Callable[[], None]:
    async def run() -> None:
        async with asyncio.timeout(60):
            await test()

    def wrapper() -> None:
        asyncio.run(run())

    wrapper.__name__ = test.__name__
    return wrapper


def part(opcode: int, payload: bytes, *, final: bool = False) -> bytes:
    """Build a frame with a chosen FIN bit, such as one fragment of a message."""
    whole = bytearray(frame(opcode, payload, MASK))
    if not final:
        whole[0] &= 0x7F
    return bytes(whole)


def close_frame(code: int, reason: bytes = b"") -> bytes:
    return frame(CLOSE, code.to_bytes(2, "big") + reason, MASK)


@scenario
async def test_messages_of_every_length__pass_from_end_to_end_and_back() -> None:
    client, server = Peer(masks=True), Peer()
    sent = [b"x" * size for size in (0, 1, 7, 125, 126, 127, 65_535, 65_536, MESSAGE_BYTES_MAX)]
    for message in sent:
        client.end.send(message)
        server.end.send(message)
    from_client, from_server = client.transport.taken(), server.transport.taken()
    assert server.feed(from_client) == client.feed(from_server) == b""
    assert server.messages == client.messages == sent
    assert b"xxxxxxx" not in from_client, "masked"


@scenario
async def test_any_cut_of_the_bytes__the_same_messages() -> None:
    pieces = [
        frame(BINARY, b"a" * 5, MASK),
        part(BINARY, b"b" * 130),
        frame(PING, b"between", MASK),
        part(0, b"c" * 3),
        part(0, b"d", final=True),
        frame(BINARY, b"", MASK),
        frame(BINARY, b"e" * 66_000, MASK),
    ]
    data = b"".join(pieces)
    expected = [b"a" * 5, b"b" * 130 + b"ccc" + b"d", b"", b"e" * 66_000]
    rng = random.Random(5)
    for trial in range(40):
        peer = Peer()
        if trial == 0:
            cuts = list(range(1, 400))  # split at every byte of every frame header
        else:
            cuts = sorted(rng.sample(range(1, len(data)), trial))
        for start, stop in zip([0, *cuts], [*cuts, len(data)], strict=True):
            peer.end.feed_data(data[start:stop])
        assert peer.messages == expected
        assert peer.transport.taken() == frame(PONG, b"between")


@pytest.mark.parametrize(
    ("frames", "code"),
    [
        ([frame(BINARY, b"not masked")], 1002),
        ([b"\xc2\x80" + MASK], 1002),  # a reserved bit
        ([b"\x83\x80" + MASK], 1002),  # an undefined opcode
        ([b"\x8b\x80" + MASK], 1002),
        ([part(PING, b"")], 1002),  # a fragmented control frame
        ([b"\x89\xfe\x00\x7e" + MASK], 1002),  # a control frame of 126 bytes
        ([part(0, b"of nothing", final=True)], 1002),
        ([part(BINARY, b"a"), frame(BINARY, b"b", MASK)], 1002),
        ([frame(CLOSE, b"\x03", MASK)], 1002),
        ([close_frame(999)], 1002),
        ([close_frame(1005)], 1002),
        ([close_frame(1000, b"\xff")], 1002),
        ([frame(TEXT, b"[]", MASK)], 1003),
        ([part(TEXT, b"[")], 1003),
        ([b"\x82\xff" + (MESSAGE_BYTES_MAX + 1).to_bytes(8, "big")], 1009),
        ([b"\x82\xff" + b"\xff" * 8], 1009),
        ([part(BINARY, b"a" * 40_000), part(0, b"b" * 40_000)], 1009),
    ],
)
def test_invalid_or_text_frame__closes_with_its_code_and_is_not_delivered(
    frames: list[bytes], code: int
) -> None:
    @scenario
    async def run() -> None:
        peer = Peer()
        written = peer.feed(*frames, frame(BINARY, b"behind it", MASK))
        assert written[0] == 0x80 | CLOSE
        assert int.from_bytes(written[2:4], "big") == code
        assert peer.messages == []
        assert not peer.end.is_open
        peer.end.send(b"into the void")
        assert peer.feed(frame(PING, b"", MASK)) == b""

    run()


@scenario
async def test_peer_closes__its_code_is_echoed_and_the_connection_ends() -> None:
    for payload, code in ((b"\x03\xe9gone", 1001), (b"", NO_STATUS_RECEIVED), (b"\x0f\xa0", 4000)):
        peer = Peer()
        behind = frame(BINARY, b"behind it", MASK)
        written = peer.feed(frame(CLOSE, payload, MASK), behind)
        assert written == frame(CLOSE, payload[:2])
        assert (await peer.end.closed, peer.messages) == (code, [])
        assert peer.transport.closed
        assert not peer.transport.aborted


@scenario
async def test_own_close__what_comes_before_the_peers_is_dropped() -> None:
    peer = Peer()
    peer.end.close(1001, "this node stops")
    peer.end.close(1012, "said once")
    assert peer.transport.taken() == frame(CLOSE, b"\x03\xe9this node stops")
    assert peer.feed(frame(BINARY, b"late", MASK), frame(PING, b"", MASK)) == b""
    assert not peer.end.closed.done()
    assert peer.feed(close_frame(1001)) == b""
    assert (await peer.end.closed, peer.messages) == (1001, [])


@scenario
async def test_reason_that_is_too_long__cut_between_characters() -> None:
    peer = Peer()
    peer.end.close(1007, "é" * 100)
    assert peer.transport.taken() == frame(CLOSE, b"\x03\xef" + "é".encode() * 61)


@scenario
async def test_peer_that_does_not_close__cut_off_in_time() -> None:
    peer = Peer(close_s=0.02)
    peer.end.close(1001)
    assert await peer.end.closed == ABNORMAL_CLOSURE
    assert peer.transport.aborted


@scenario
async def test_silent_peer__pinged_and_then_cut_off() -> None:
    peer = Peer(masks=True, heartbeat_s=0.04)
    assert await peer.end.closed == ABNORMAL_CLOSURE
    assert peer.transport.taken() == frame(PING, b"", MASK)
    assert peer.transport.aborted


@scenario
async def test_silent_peer_that_takes_a_download__is_cut_off_only_when_it_stops() -> None:
    peer = Peer(heartbeat_s=0.04)
    peer.end.send(bytes(50_000))
    for unsent in range(50_000, 10_000, -1_000):
        peer.transport.unsent = unsent
        await asyncio.sleep(0.005)
    assert peer.end.is_open
    assert await peer.end.closed == ABNORMAL_CLOSURE


@scenario
async def test_peer_that_responds_to_pings__stays_connected() -> None:
    peer = Peer(heartbeat_s=0.04)
    pings = 0
    for _ in range(60):
        await asyncio.sleep(0.005)
        if peer.transport.taken() == frame(PING, b""):
            pings += 1
            peer.feed(frame(PONG, b"", MASK))
    assert pings >= 2
    assert peer.end.is_open


@scenario
async def test_event_loop_stalls__pings_the_peer_before_dropping_it() -> None:
    peer = Peer(heartbeat_s=0.2)
    for _ in range(2):  # the second time, an earlier ping has already got its pong
        time.sleep(0.35)  # noqa: ASYNC251  # blocking the event loop is the scenario
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert not peer.transport.aborted
        assert peer.transport.taken() == frame(PING, b"")
        peer.feed(frame(PONG, b"", MASK))
    assert await peer.end.closed == ABNORMAL_CLOSURE  # the peer no longer responds
    assert peer.transport.taken() == frame(PING, b"")


@scenario
async def test_peer_that_does_not_read__cut_off() -> None:
    for provoke in (
        lambda peer: peer.end.send(b"answer"),
        lambda peer: peer.feed(frame(PING, b"", MASK)),
    ):
        peer = Peer(unread_bytes_max=1_000)
        peer.transport.unsent = 1_001
        provoke(peer)
        assert await peer.end.closed == ABNORMAL_CLOSURE
        assert peer.transport.aborted
        peer.end.send(b"into the void")


@scenario
async def test_lost_connection__over_and_nothing_is_written_any_more() -> None:
    peer = Peer()
    peer.feed(b"\x82\xff")  # in the middle of a frame
    peer.end.feed_eof()
    assert await peer.end.closed == ABNORMAL_CLOSURE
    peer.end.send(b"late")
    peer.end.close(1001)
    peer.end.abort()
    assert peer.transport.taken() == b""
