"""How a request travels: over its role's stream, over HTTP where no WebSocket gets through.

One loop repeats what may be repeated (operations.py says what), until one time limit. The answer is
the same either way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Coroutine, Mapping
from typing import Any, Final

from dss.base.errors import Indeterminate, Invalid, Unavailable
from dss.client.affinity import Affinity
from dss.client.clock import clock_s
from dss.client.errors import REPEATABLE, error_of
from dss.client.http_shapes import JSON, Parts
from dss.client.operations import Operation
from dss.client.requests import Requests
from dss.client.stream import Answer, Stream

RETRY_S: Final = 5.0
"""How long a request is repeated: several elections."""
PAUSE_S: Final = 0.01
"""Before the first repeat, when the node does not say how long; doubled for each further one."""
PAUSE_S_MAX: Final = 0.5
HTTP_S: Final = 5.0
"""After a stream could not be had, HTTP is used for so long before the next try."""

Until = Callable[[bool], float]
"""Until when to repeat, on `clock_s()`, given whether it may have happened already."""


class Calls:
    """Requests to the nodes of one role.

    Args:
        operations: those of the role, by name.
    """

    def __init__(
        self,
        role: str,
        operations: Mapping[str, Operation],
        stream: Stream,
        requests: Requests,
        affinity: Affinity,
    ) -> None:
        self._role = role
        self._operations = operations
        self._stream = stream
        self._requests = requests
        self._affinity = affinity
        self._http_until_s = 0.0
        self._unawaited: set[asyncio.Task[None]] = set()

    def call(
        self,
        op: str,
        args: dict[str, Any],
        *,
        until: Until | None = None,
        accept: Container[int] = (),
        unwanted: Callable[[Any], None] | None = None,
        first: asyncio.Future[Answer] | None = None,
    ) -> Coroutine[Any, Any, Answer]:
        """(status, body) of one request.

        Args:
            until: default: RETRY_S after the first failure, and as long as the request waits.
            accept: statuses from 400 on that are an answer to the caller, not an error.
            unwanted: called with the body that comes after the caller has been cancelled, although
                the node is told so.
            first: what `begin` gave: the first try.

        Raises:
            Closed: this is not the client's event loop.
            DssError: of the answer's class and code. NoQuorum, Unavailable, Overloaded: nothing was
                done. Indeterminate: it may have happened.
        """
        self._affinity.check()
        return self.carry_out(op, args, until, accept, unwanted, first)

    def begin(self, op: str, args: dict[str, Any]) -> asyncio.Future[Answer] | None:
        """The first try of a request; `call` makes of a failed one what it makes of others.

        For what is asked very often: an answer that comes at once costs nothing else. None: it has
        to go over HTTP. Raises Closed as `call`.
        """
        self._affinity.check()
        return None if self._uses_http() else self._stream.request(op, args)

    def _uses_http(self) -> bool:
        """Return True during the HTTP_S after a fallback. The usual case reads no clock."""
        if self._http_until_s and (clock_s() >= self._http_until_s or self._stream.closed):
            self._http_until_s = 0.0
        return self._http_until_s > 0.0

    async def carry_out(
        self,
        op: str,
        args: dict[str, Any],
        until: Until | None = None,
        accept: Container[int] = (),
        unwanted: Callable[[Any], None] | None = None,
        first: asyncio.Future[Answer] | None = None,
    ) -> Answer:
        """`call`, for who has asked already whether this is the client's event loop."""
        operation = self._operations[op]
        began_s = clock_s() if operation.again else 0.0
        waits_s = began_s + args.get("wait_ms", 0) / 1_000
        failed_s = 0.0
        pause_s = PAUSE_S
        unknown: Indeterminate | None = None
        while True:
            by_http = first is None and self._uses_http()
            try:
                if first is not None:
                    begun, first = first, None
                    status, body = await begun
                elif by_http:
                    status, body = await self._over_http(operation, args, accept)
                elif unwanted is None:
                    status, body = await self._stream.request(op, args)
                else:
                    status, body = await self._or_unwanted(op, args, unwanted)
                if status >= 400 and status not in accept:
                    raise error_of(status, body)
            except (Indeterminate, *REPEATABLE) as error:
                if isinstance(error, Indeterminate):
                    if not operation.may_repeat(args):
                        raise
                    unknown = error
                    if operation.gone_on_repeat:
                        accept = (404,)
                elif self._turned_to_http(by_http, error):
                    continue
                now_s = clock_s()
                failed_s = failed_s or now_s
                after_s = (error.retry_after_ms or 0) / 1_000 or pause_s
                end_s = until(unknown is not None) if until else max(failed_s + RETRY_S, waits_s)
                if now_s + after_s > end_s:
                    raise unknown or error from None
            else:
                if unknown is not None and operation.on_repeat is not None:
                    body = operation.on_repeat(body)
                return status, body
            await asyncio.sleep(after_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
            if operation.again and "wait_ms" in args:
                left_ms = args["wait_ms"] - round(1_000 * (clock_s() - began_s))
                args = {**args, "wait_ms": max(0, left_ms)}

    def _turned_to_http(self, by_http: bool, error: Exception) -> bool:
        """Whether it was not sent, because somebody answers but speaks no WebSocket."""
        if by_http or not self._stream.no_websockets or not isinstance(error, Unavailable):
            return False
        self._http_until_s = clock_s() + HTTP_S
        return True

    async def _or_unwanted(
        self, op: str, args: dict[str, Any], unwanted: Callable[[Any], None]
    ) -> Answer:
        future = self._stream.request(op, args)
        request_id = self._stream.newest_id
        try:
            return await asyncio.shield(future)
        except asyncio.CancelledError:

            def came(late: asyncio.Future[Answer]) -> None:
                if not late.cancelled() and late.exception() is None and late.result()[0] < 400:
                    unwanted(late.result()[1])

            future.add_done_callback(came)
            if self._stream.has_sent(request_id):
                self.tell("cancel", {"request": request_id})
            else:
                future.cancel()
            raise

    async def _over_http(
        self, operation: Operation, args: dict[str, Any], accept: Container[int]
    ) -> Answer:
        rest = dict(args)
        path = operation.path_of(rest)
        try:
            bare = operation.method in ("GET", "DELETE") and operation.shape is JSON
            parts = Parts() if bare else operation.shape.parts(rest)
        except (TypeError, ValueError, OverflowError) as error:
            raise Invalid(f"{operation.method} {path}: it cannot be sent: {error}") from error
        reply = await self._requests.send(
            self._role, operation.method, path, parts, wait_ms=args.get("wait_ms", 0), accept=accept
        )
        return reply.status, operation.shape.body(reply)

    def listen(self, on_push: Callable[[Any, Any], None], on_broken: Callable[[], None]) -> None:
        """Hear what nodes send unasked; see Stream."""
        self._stream.on_push = on_push
        self._stream.on_broken = on_broken

    def tell(self, op: str, args: dict[str, Any]) -> None:
        """Send a request whose answer does not matter, unless the client is closed."""
        if not self._stream.closed:
            self._stream.request(op, args).add_done_callback(_retrieved)

    def before_close(self, work: Coroutine[Any, Any, None]) -> None:
        """Carry out what nobody waits for but `close`."""
        task = asyncio.get_running_loop().create_task(work)
        self._unawaited.add(task)
        task.add_done_callback(self._unawaited.discard)

    async def close(self) -> None:
        """Fail what is pending and disconnect."""
        if self._unawaited:
            await asyncio.wait(self._unawaited, timeout=RETRY_S)
        await self._stream.close()


def _retrieved(future: asyncio.Future[Answer]) -> None:
    """Nobody waits for it: its exception is no news."""
    if not future.cancelled():
        future.exception()
