"""One WebSocket of a `Stream`, with its requests in flight and its watchdog.

A link starts as a candidate, which carries at most a probe. It then becomes the stream's current
link. If the stream replaces it, the link is retired: it only waits for the responses to writes.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

import msgspec

from dss.base.errors import Indeterminate, Invalid, TooLarge
from dss.base.limits import STREAM_MESSAGE_BYTES_MAX
from dss.base.overload import BACKLOG_OP
from dss.base.tasks import PeriodicTimer
from dss.base.websocket import PROGRESS
from dss.client.clock import clock_s
from dss.client.transport import health
from dss.client.transport.base import Response
from dss.client.transport.health import InFlight, Request, Watchdog
from dss.client.transport.websocket_handshake import Opened

HEADER_BYTES: Final = 5
"""The size of the msgpack array header of a message."""
ONE_ITEM: Final = b"\x91"
"""The msgpack header of an array with one item."""
REPORT_STEP: Final = 16
REPORT_S: Final = 1.0
"""A change of the backlog below REPORT_STEP is reported only this often. Many clients would
otherwise send an overloaded node more reports than requests.
"""

_encode: Final = msgspec.msgpack.Encoder().encode
decode_responses: Final = msgspec.msgpack.Decoder(list[tuple[int, Any, Any]]).decode


def encode_request(request_id: int, op: str, args: Any) -> bytes:
    """Encode one request of a message. Raise Invalid or TooLarge if it cannot be sent."""
    try:
        item = _encode((request_id, op, args))
    except (TypeError, ValueError, OverflowError) as error:
        raise Invalid(f"{op}: the request cannot be encoded: {error}") from error
    if len(item) + HEADER_BYTES > STREAM_MESSAGE_BYTES_MAX:
        limit = STREAM_MESSAGE_BYTES_MAX
        raise TooLarge(f"{op}: the request is larger than {limit} bytes", limit=limit)
    return item


class _LateResponse(asyncio.Future[Any]):
    """The response to a request whose caller has given up."""


class Link:
    """An open WebSocket to `endpoint`.

    Args:
        early: the messages that arrived with the handshake.
        next_id: returns an unused request id.

    Attributes:
        sent: the requests in flight, by id.
        usable_until_s: requests may be written until this time, on `clock_s()`. It is 0 while the
            connection is in doubt, so that new requests stay queued and can still go elsewhere.
    """

    def __init__(
        self,
        role: str,
        endpoint: str,
        opened: Opened,
        early: list[bytes],
        next_id: Callable[[], int],
    ) -> None:
        self.endpoint = endpoint
        self.opened = opened
        self.end = opened.end
        self.sent: dict[int, InFlight] = {}
        self.watchdog = Watchdog(role, self._ping, self._send)
        self.usable_until_s = 0.0
        self.handshake_s = 0.0
        self._is_paused = False
        self._early = early
        self._next_id = next_id
        self._on_check: Callable[[], None] = lambda: None
        self._timer = PeriodicTimer(self._tick, lambda: health.TICK_S, self.end.loop)
        self._ticked_s = clock_s()
        self._read_s = self.end.last_read_s
        self._unsent = 0
        self._reported_s = 0.0
        self._abandoned: set[int] = set()
        self._awaited_pong = b""
        """After a freeze, the payload of the pong that proves the connection alive. Other input
        proves nothing, because it may have arrived long ago.
        """
        self.end.deliver_to(self._on_message)
        self.end.on_pong = self._on_pong

    async def passes(self, probe: Request) -> bool:
        """Return True if a candidate's node executes `probe` in time."""
        response = await self.request(probe)
        return response is not None and response[0] < 500

    async def request(self, probe: Request) -> Response | None:
        """Return the response of a candidate's node to `probe`, or None if it is late."""
        future = self.end.loop.create_future()
        request_id = self._send(probe)
        self.sent[request_id] = InFlight(request_id, future, b"", *probe)
        await asyncio.wait([future], timeout=health.SUSPECT_S)
        return future.result() if future.done() else None

    def pause(self, is_paused: bool) -> None:
        """Keep later requests queued in the stream, or write them again."""
        if is_paused != self._is_paused:
            self._on_check()  # The requests that are already queued go first.
            self._is_paused = is_paused
            self._check()

    def activate(self, on_message: Callable[[bytes], None], on_check: Callable[[], None]) -> None:
        """Become the current link. `on_check` is called whenever its health may have changed."""
        self._on_check = on_check
        self.end.deliver_to(on_message)
        self._timer.start()
        self._tick()
        while self._early:
            on_message(self._early.pop(0))

    def retire(self) -> None:
        """Fail the requests that can be retried, and close once the others have ended."""
        self._on_check = self._abandon_overdue
        self.end.deliver_to(self._on_message)
        self._abandon_overdue()

    def release(self) -> None:
        """Close the connection, and fail the requests in flight."""
        self._timer.stop()
        self.opened.release()
        for request_id in list(self.sent):
            self._fail(request_id, f"the stream to {self.endpoint} broke")

    def expect_response(self, within_s: float) -> None:
        """Suspect the node if nothing arrives within this time."""

        def check(read_s: float) -> None:
            if self.sent and self.end.is_open and self.end.last_read_s == read_s:
                self._note_activity()
                self.watchdog.suspect()
                self._check()

        self.end.loop.call_later(within_s, check, self.end.last_read_s)

    def keep_response(self, request_id: int) -> asyncio.Future[Any] | None:
        """Give a cancelled request a new future. The node still need not start the request."""
        if (request := self.sent.get(request_id)) is None:
            return None
        future = _LateResponse(loop=self.end.loop)
        request.future = future
        return future

    def report_backlog(self, unsent: int) -> None:
        """Tell the node how many requests wait in the client, and which ones it need not start."""
        if not self.usable_until_s or not self.opened.has_admission:
            return
        abandoned = {
            request.id
            for request in self.sent.values()
            if request.future.done() or type(request.future) is _LateResponse
        }
        change = abs(unsent - self._unsent)
        is_due = change >= REPORT_STEP or (change and clock_s() - self._reported_s >= REPORT_S)
        if (new := abandoned - self._abandoned) or is_due:
            self._send((BACKLOG_OP, {"unsent": unsent, "abandoned": list(new)}))
            self._unsent = unsent
            self._reported_s = clock_s()
        self._abandoned = abandoned

    def is_suspect(self) -> bool:
        """Return True if the node is unresponsive, counting the input since the last tick."""
        self._note_activity()
        return self.watchdog.is_suspect

    def _tick(self) -> None:
        if self.end.closed.done():
            self._timer.stop()
            return
        self._note_activity()
        self.watchdog.tick(self.sent)
        previous_s = self._ticked_s
        self._ticked_s = clock_s()
        if self._ticked_s - previous_s >= health.STALE_S:
            # The process was frozen, and the node may have dropped the connection meanwhile.
            self._awaited_pong = str(self._next_id()).encode()
        if self._awaited_pong:
            self.watchdog.ping()
        if self.watchdog.is_dead:
            self.end.abort()
        else:
            self._check()

    def _note_activity(self) -> None:
        end = self.end
        is_uploading = end.is_sending()
        if is_uploading or end.last_read_s != self._read_s:
            self.watchdog.on_activity(is_transferring=is_uploading or end.is_in_message)
        self._read_s = end.last_read_s

    def _check(self) -> None:
        is_held = self._awaited_pong or self.watchdog.silent_s or self._is_paused
        self.usable_until_s = 0.0 if is_held else self._ticked_s + health.STALE_S
        self._on_check()

    def _ping(self) -> None:
        self.end.ping(self._awaited_pong)

    def _on_pong(self, payload: bytes) -> None:
        if payload == PROGRESS:
            self.watchdog.on_activity(is_transferring=True)
        elif not self.usable_until_s and payload == self._awaited_pong:
            self._awaited_pong = b""
            self._ticked_s = clock_s()
            self._note_activity()
            self._check()

    def _send(self, request: Request) -> int:
        request_id = self._next_id()
        self.end.send(ONE_ITEM + encode_request(request_id, *request))
        return request_id

    def _on_message(self, message: bytes) -> None:
        """Handle the responses on a candidate or a retired link, and ignore its pushes."""
        try:
            responses = decode_responses(message)
        except msgspec.MsgspecError, UnicodeDecodeError:
            self.end.abort()
            return
        for request_id, status, body in responses:
            request = self.sent.pop(request_id, None)
            if request is not None and not request.future.done():
                request.future.set_result((status, body))
            elif request_id:
                self.watchdog.on_probe(request_id, status)

    def _abandon_overdue(self) -> None:
        for request_id, request in list(self.sent.items()):
            if request.future.done() or self.watchdog.should_abandon(request):
                self._fail(request_id, f"{self.endpoint} became unresponsive")
                if request.op == "receive":  # or a node that recovers would lease messages to it
                    self._send(("cancel", {"request": request_id}))
        if self.sent:
            self.watchdog.follow(next(iter(self.sent)))
        else:
            self.end.abort()

    def _fail(self, request_id: int, cause: str) -> None:
        request = self.sent.pop(request_id)
        # Only a candidate's probe has no encoding, and nothing awaits it after a failure.
        if request.encoded and not request.future.done():
            request.future.set_exception(Indeterminate(f"{cause} before the response arrived"))
