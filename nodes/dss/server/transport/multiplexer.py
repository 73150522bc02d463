"""Shares one connection between urgent messages and streams of other messages. No I/O.

Theory of operation
-------------------

Nothing can overtake the bytes that are already in the kernel or in the network. The receiver
therefore grants the sender a *window*: twice the bytes that arrived in the last *period*. On a
saturated link, the bytes in flight then take two such periods, whatever the bandwidth is. On any
other link, a full window arrives in a burst, so the window doubles with each round trip. That
includes a fast link to a busy process, which a window based on round-trip times would starve.

Messages that fit the window leave at once, as one frame. Otherwise only the urgent ones do. The
others wait in their *streams*, which take turns to send a Fragment. Only the messages of one stream
keep their order.

Raft tolerates any order. In particular, a heartbeat may overtake entries, because its commit index
covers only those that the follower has acknowledged.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import Final

from dss.base import limits
from dss.base.limits import KIB, MIB
from dss.server.common import internal_limits
from dss.server.core.raft import messages as raft
from dss.server.transport.wire import (
    LENGTH,
    Credit,
    Fragment,
    Message,
    decode_frame,
    decode_messages,
    encode_frame,
    encode_frames,
    stream_of,
)

PEER_WINDOW_BYTES_MIN: Final = 16 * KIB
"""The bytes that may always be in flight to a peer. They delay a heartbeat by 0.13 s at 1 Mbit/s.
"""
PEER_WINDOW_BYTES_MAX: Final = 32 * MIB
"""The most bytes in flight to a peer, which is more than one Raft group sends."""
PEER_STREAMS_MAX: Final = 4_096
"""A link has one stream per Raft group, and two more. Far more indicate a broken peer."""
PERIOD_S_MIN: Final = 0.06
PERIOD_S_MAX: Final = 0.2
PERIODS_PER_ELECTION: Final = 5
"""A stalled receiver doubles the window, so four periods must be less than an election timeout."""
WINDOW_TTL_S: Final = 0.5
"""A window outlasts the gaps between bursts, but then shrinks, as the link may be slower now."""
CREDITS_PER_WINDOW: Final = 8
FRAGMENT_BYTES_MIN: Final = limits.KIB
BACKLOG_S_MIN: Final = 0.1
"""A shorter backlog, such as a burst on a fast link, prolongs no timeout."""
SLOW_FRAME_S: Final = 0.25
"""A frame that takes this long to arrive holds up every stream, so it counts as their progress."""


class Multiplexer:
    """Both directions of one end of a link. It outlasts a renewal of the connection.

    Args:
        write: writes bytes to the connection.
        election_ms: the shortest election timeout. A longer one allows for longer round trips.

    Attributes:
        queued_bytes: the size of the messages that wait for the window.
        received_bytes: the bytes that have arrived, including those of an incomplete frame.
    """

    def __init__(
        self, write: Callable[[bytes], None], now_s: Callable[[], float], election_ms: int = 0
    ) -> None:
        self.write = write
        self.queued_bytes = self.received_bytes = 0
        self._now_s = now_s
        period_s = election_ms / 1_000 / PERIODS_PER_ELECTION
        self._period_s = min(max(PERIOD_S_MIN, period_s), PERIOD_S_MAX)
        self._sent_bytes = self._incomplete_bytes = 0
        self._credit = self._granted = Credit(0, PEER_WINDOW_BYTES_MIN)
        self._measured_s = 0.0
        self._reads: deque[tuple[float, int]] = deque()
        """The time of each recent read, and `received_bytes` before it."""
        self._outgoing: dict[int, bytearray] = {}
        """The streams with queued bytes, in the order of their next turns."""
        self._incoming: dict[int, bytearray] = {}
        self._overflowed: set[int] = set()
        self._sending_since_s: dict[int, float] = {}
        self._receiving_since_s: dict[int, float] = {}
        self._moved_s: dict[int, float] = {}
        self._frame_began_s, self._slow_frame_s = math.inf, -math.inf

    def stalled_s(self, stream: int) -> float:
        """Return the time since delayed bytes of a stream last moved, in either direction."""
        return self._now_s() - max(self._moved_s.get(stream, -math.inf), self._slow_frame_s)

    def _record_progress(self, stream: int, since_s: dict[int, float], *, is_done: bool) -> None:
        now_s = self._now_s()
        if now_s - since_s.setdefault(stream, now_s) >= BACKLOG_S_MIN:
            self._moved_s[stream] = now_s
        if is_done:
            del since_s[stream]

    # --- sending ---

    def send(self, messages: list[Message]) -> None:
        if not self._outgoing:
            data = encode_frames(messages)
            credit, sent_bytes = self._credit, self._sent_bytes + len(data)
            if sent_bytes <= credit.received + credit.window:
                self._sent_bytes = sent_bytes
                self.write(data)
                return
        urgent: list[Message] = []
        for message in messages:
            stream = stream_of(message)
            if stream is None:
                urgent.append(message)
            elif type(message) is not raft.AppendRequest or self._admits(message):
                data = encode_frames([message])
                self._outgoing.setdefault(stream, bytearray()).extend(data)
                self.queued_bytes += len(data)
        if urgent:
            self._write(encode_frames(urgent))
        self._send_fragments()

    @property
    def expects_credit(self) -> bool:
        """True if the peer has yet to confirm a significant part of the sent bytes."""
        unconfirmed = self._sent_bytes - self._credit.received
        return CREDITS_PER_WINDOW * unconfirmed >= self._credit.window

    def _admits(self, append: raft.AppendRequest) -> bool:
        """Return False to drop entries, which Raft sends again once the follower reports the gap.

        The entries of many groups for a slow follower would otherwise fill the send buffer, which
        breaks the link. Part of the buffer is kept for the groups that have nothing queued.
        """
        group, size = append.group, sum(len(entry.payload) for entry in append.entries)
        quarter = internal_limits.PEER_OUTBOX_BYTES_MAX // 4
        if group not in self._outgoing:
            return size <= FRAGMENT_BYTES_MIN or self.queued_bytes < 3 * quarter
        if size and self.queued_bytes > 2 * quarter:
            self._overflowed.add(group)  # The follower would reject any entries after the gap.
        return not size or group not in self._overflowed

    def _headroom(self) -> int:
        return self._credit.received + self._credit.window - self._sent_bytes

    def _send_fragments(self) -> None:
        while self._outgoing and (headroom := self._headroom()) > 0:
            # TLS delivers only whole records, so one write per window would arrive as a burst.
            share = self._credit.window // max(4, len(self._outgoing))
            self._send_fragment(max(FRAGMENT_BYTES_MIN, min(headroom, share)))

    def _send_fragment(self, size: int) -> None:
        stream = next(iter(self._outgoing))
        queued = self._outgoing.pop(stream)
        with memoryview(queued)[:size] as data:
            self.queued_bytes -= len(data)
            frame = encode_frame(Fragment(stream, data))
        del queued[:size]
        if queued:
            self._outgoing[stream] = queued
        else:
            self._overflowed.discard(stream)
        self._record_progress(stream, self._sending_since_s, is_done=not queued)
        self._write(frame)

    def _write(self, data: bytes) -> None:
        self._sent_bytes += len(data)
        self.write(data)

    # --- receiving ---

    def on_read(self, size: int, *, is_mid_frame: bool) -> None:
        """Count the bytes of a read, after its complete frames were passed to `on_frame`."""
        now_s, before = self._now_s(), self.received_bytes
        self.received_bytes += size
        if is_mid_frame:
            self._frame_began_s = min(self._frame_began_s, now_s)
            if now_s - self._frame_began_s >= SLOW_FRAME_S:
                self._slow_frame_s = now_s
        self._reads.append((now_s, before))
        granted = self._granted
        if CREDITS_PER_WINDOW * (self.received_bytes - granted.received) >= granted.window or (
            now_s - self._measured_s > WINDOW_TTL_S and granted.window > PEER_WINDOW_BYTES_MIN
        ):
            self._grant(now_s)

    def _grant(self, now_s: float) -> None:
        while self._reads[0][0] <= now_s - self._period_s:
            self._reads.popleft()
        window = 2 * (self.received_bytes - self._reads[0][1])
        window = max(PEER_WINDOW_BYTES_MIN, min(window, PEER_WINDOW_BYTES_MAX))
        if window >= self._granted.window or now_s - self._measured_s > WINDOW_TTL_S:
            self._measured_s = now_s
        else:
            window = self._granted.window
        self._granted = Credit(self.received_bytes, window)
        self._write(encode_frame(self._granted))

    def on_frame(self, body: bytes) -> list[Message]:
        """Return the messages that a frame completes. Raise ValueError if it is invalid."""
        self._frame_began_s = math.inf
        frame = decode_frame(body)
        if isinstance(frame, list):
            return frame
        if isinstance(frame, Fragment):
            return self._reassemble(frame)
        # The peer's count can include the end of a handshake.
        self._credit, self._sent_bytes = frame, max(self._sent_bytes, frame.received)
        self._send_fragments()
        return []

    def _reassemble(self, fragment: Fragment) -> list[Message]:
        self._incomplete_bytes += len(fragment.data)
        is_too_large = self._incomplete_bytes > 2 * internal_limits.PEER_OUTBOX_BYTES_MAX
        if is_too_large or len(self._incoming) > PEER_STREAMS_MAX:
            raise ValueError("too many incomplete messages")
        data = self._incoming.setdefault(fragment.stream, bytearray())
        data += fragment.data
        messages: list[Message] = []
        while len(data) >= 4 and len(data) >= (end := 4 + LENGTH.unpack_from(data)[0]):
            with memoryview(data)[4:end] as body:
                messages += decode_messages(body)
            del data[:end]
            self._incomplete_bytes -= end
        self._record_progress(fragment.stream, self._receiving_since_s, is_done=not data)
        return messages
