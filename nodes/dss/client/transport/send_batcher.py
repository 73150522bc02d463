"""Producer batching: concurrent sends are combined into one request.

Each caller gets the result that its send would have had alone. A batch costs the nodes a fraction
of what the same messages cost as single sends.
"""

import asyncio
import copy
import math
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from dss.base.compact_encoding import sent_ids
from dss.base.errors import DssError
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX, COMPACT_BATCH_ITEMS_MIN
from dss.client.transport.base import LateResponseHandler, Response, is_shed
from dss.client.transport.stream import Stream

BYTES_MAX: Final = BODY_BYTES_MAX // 2
"""The limit on a batch's size. It leaves space in the request for the framing."""
_PLURAL: Final = {"body_json": "bodies_json", "body_bytes": "bodies_bytes"}

_encode: Final = msgspec.msgpack.Encoder().encode

_Send = tuple[dict[str, Any], "asyncio.Future[Response]"]


class SendBatcher:
    """Combines the queue messages that are sent in one event loop iteration into batch requests.

    Requests keep their order. If a node rejects a batch, its messages are sent again one by one.
    """

    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self._sends: list[_Send] = []
        """The sends of the current batch. They have the same queue."""
        self._queue = ""
        self._bytes = 0.0

    def request(
        self, op: str, args: dict[str, Any], on_late_response: LateResponseHandler | None = None
    ) -> Awaitable[Response]:
        """If the request sends one message, batch it. Otherwise send it now."""
        loop, size = self.stream.loop, _message_size(args)
        if loop is None or size > BYTES_MAX:
            self.flush()  # the request must not overtake earlier sends
            return self.stream.request(op, args, on_late_response)
        queue = args["queue"]
        if (
            queue != self._queue
            or self._bytes + size > BYTES_MAX
            or len(self._sends) == BATCH_ITEMS_MAX
        ):
            self.flush()
            self._queue = queue
        if not self._sends:
            loop.call_soon(self.flush)
        future: asyncio.Future[Response] = loop.create_future()
        self._sends.append((args, future))
        self._bytes += size
        return future

    def stream_for(self, op: str, args: dict[str, Any]) -> Stream | None:
        """Return the stream that carries every request. See `Interceptor.stream_for`."""
        return self.stream

    def flush(self) -> None:
        """Send the collected messages as one batch, or one by one if they are too few to batch."""
        if not self._sends:
            return
        sends = [send for send in self._sends if not send[1].done()]
        self._sends, self._bytes = [], 0
        if len(sends) < COMPACT_BATCH_ITEMS_MIN:
            self._send_singly(sends)
            return
        batch = {"queue": self._queue, **_batch_fields([args for args, _ in sends])}
        try:
            self.stream.submit("send", batch).add_done_callback(partial(self._on_response, sends))
        except DssError as error:
            _fail(sends, error)

    def _send_singly(self, sends: Sequence[_Send]) -> None:
        for send in sends:
            try:
                self.stream.submit("send", *send)
            except DssError as error:
                _fail([send], error)

    def _on_response(self, sends: Sequence[_Send], batch: asyncio.Future[Response]) -> None:
        if (error := batch.exception()) is not None:
            _fail(sends, error)
            return
        status, body = batch.result()
        refused = []
        for send, response in zip(sends, _split_response(status, body, len(sends)), strict=True):
            if send[1].done():
                continue
            # The send had no effect, and may succeed on its own.
            if 400 <= response[0] < 500 and not is_shed(response):
                refused.append(send)
            else:
                send[1].set_result(response)
        self._send_singly(refused)


def _message_size(args: dict[str, Any]) -> float:
    """Return the size of a request that sends one message, or infinity for any other request."""
    body = args.get("body_json") or args.get("body_bytes")
    if body is None:
        return math.inf
    if len(args) == 2:
        return len(body)
    try:
        return len(_encode(args))
    except TypeError, ValueError, OverflowError:  # the stream reports it to the caller
        return math.inf


def _batch_fields(messages: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the most compact request field that can hold `messages`."""
    if max(map(len, messages)) == 2:
        for field, plural in _PLURAL.items():
            if None not in (bodies := [args.get(field) for args in messages]):
                return {plural: bodies}
    copies = list(map(dict.copy, messages))
    for args in copies:
        del args["queue"]
    return {"messages": copies}


def _split_response(status: int, body: Any, count: int) -> Sequence[Response]:
    """Split the response to a batch into one response for each send."""
    if status >= 400:
        return [(status, body)] * count
    if "first" in body:
        return [(201, {"id": each}) for each in sent_ids(body, count)]
    return [(201 if one["ok"] else one["status"], one) for one in body["results"]]


def _fail(sends: Sequence[_Send], error: BaseException) -> None:
    for _, future in sends:
        if not future.done():
            future.set_exception(copy.copy(error))
