"""One wait for a lock, of any length, that survives the loss of connections, nodes and leaders.

A node keeps a lock request waiting for at most WAIT_MS_MAX. To wait longer, the client sends a new
request, with a new sequence number, before the old request times out. The new request replaces the
old one and keeps its position in the wait queue. The client tracks every request until its outcome
is known, so that it never acquires a lock twice, and never holds a lock that no caller knows about.
"""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Final

import msgspec

from dss.base.errors import Conflict, DssError, Forbidden, Indeterminate, Overloaded
from dss.base.limits import WAIT_MS_MAX as WAIT_MS_MAX  # fast_path.py uses the same limit
from dss.base.overload import ABANDONED_REASON
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE, LockTimeout
from dss.client.locks.channel import LockChannel
from dss.client.locks.sessions import Session
from dss.client.locks.wait_slots import size_of
from dss.client.transport.base import Response, is_shed
from dss.client.transport.channel import FirstAttempt

RENEW_AFTER_S: Final = 20.0
"""The age at which a waiting lock request is replaced by a new one. A node keeps a request waiting
for at most WAIT_MS_MAX, and renewing well before that leaves time for a leader election.
"""
LATE_S: Final = 0.05
"""A lock wait with less time left than this counts as timed out, because the client's and the
node's clocks do not agree exactly.
"""
CANCEL_INTERVAL_S: Final = 1.0
"""The interval between attempts to cancel an abandoned wait."""
CANCEL_BACKOFF_S: Final = 2.5
"""That interval under overload, where the first one starts with the wait. Most younger requests
wait for the node and not for a lock, and cancelling them all would take its whole capacity.
"""


class LockRequest(msgspec.Struct, frozen=True):
    """A request to acquire one or more locks.

    `args` holds the arguments of the operation `op`, except the session, the owner name and the
    time to wait.
    """

    op: str
    names: tuple[str, ...]
    args: dict[str, Any]
    mode: str = "exclusive"
    ttl_ms: int = 0
    own: Session | None = None
    """The caller's own session, to use instead of the shared one for `ttl_ms`."""
    wait_s: float = math.inf
    confirm_s: float = 0.0


def tokens_of(request: LockRequest, body: Any) -> dict[str, int]:
    """Return the fencing tokens of a grant by lock name, in the requested order."""
    if request.op != "acquire_many":
        return {request.names[0]: int(body["token"])}
    tokens = {str(one["name"]): int(one["token"]) for one in body["locks"]}
    return {name: tokens[name] for name in request.names}


class NoSlot(Exception):
    """The lock is busy and the session has too many waiting requests: use another session."""


class LockWait:
    """The state of one `acquire`, `acquire_many` or `upgrade`, until it is granted or fails.

    Args:
        args: the arguments of `op`, with `owner` but without `wait_ms`.
        names: the lock names. The first is enough to cancel the wait.
        until_s: the deadline, on `clock_s()`.
        on_surplus_grant: called with the node's response if the lock is granted after the caller
            has given up.
        movable: True if the caller can switch to another session. The wait then raises NoSlot if
            this session already has too many waiting requests.
    """

    __slots__ = (
        "_abandoned",
        "_args",
        "_channel",
        "_granted",
        "_interrupted_args",
        "_movable",
        "_names",
        "_on_surplus_grant",
        "_op",
        "_open",
        "_renew_at_s",
        "_response",
        "_session",
        "_size",
        "_started_s",
        "_until_s",
        "is_denied",
    )  # fmt: skip

    def __init__(
        self,
        channel: LockChannel,
        session: Session,
        op: str,
        args: dict[str, Any],
        names: Sequence[str],
        until_s: float,
        on_surplus_grant: Callable[[Any], Awaitable[None]],
        movable: bool = False,
    ) -> None:
        self._channel = channel
        self._session = session
        self._op = op
        self._args = args
        self._names = names
        self._started_s, self._until_s = clock_s(), until_s
        self._on_surplus_grant = on_surplus_grant
        self._movable = movable
        self._open: dict[asyncio.Task[Any], dict[str, Any]] = {}
        """The requests whose outcome is not known yet, with their arguments."""
        self._renew_at_s = math.inf
        self._granted: Any = None
        self._interrupted_args: dict[str, Any] | None = None
        """The arguments of a request that was interrupted, and whose outcome is unknown."""
        self._response: asyncio.Future[Response] | None = None
        """The response to that request, if it was a first attempt and is still in flight."""
        self._abandoned = False
        """True once the caller has stopped waiting, because of a cancellation or an error."""
        self.is_denied = False
        """True if a retry during `undo` was denied, so that the outcome remains unknown."""
        self._size = 0
        """How much this wait counts toward the session's limit on waiting lock requests. A wait for
        many locks counts as more than one request.
        """

    def count_as_waiting(self) -> None:
        """Reserve a slot for a request that the fast path has sent to wait at a node."""
        self._size = size_of(self._names)
        self._session.slots.add(self._size)

    def adopt(self, args: dict[str, Any], first: FirstAttempt) -> None:
        """Continue a request that the fast path has sent."""
        if not self._open and self._until_s - first.started_s > WAIT_MS_MAX / 1_000:
            self._renew_at_s = first.started_s + RENEW_AFTER_S
        self._start_request(args, self._until_s, first)

    def adopt_interrupted(self, args: dict[str, Any], response: asyncio.Future[Response]) -> None:
        """Take over a first attempt whose caller was cancelled. `undo` must follow."""
        self._interrupted_args, self._response = args, response

    async def result(self) -> Any:
        """Wait until the lock is granted, and return the response's body.

        Raises:
            Conflict: the request was refused, or not granted in time.
            Indeterminate, NoQuorum, Unavailable, Overloaded: the request may still be waiting or
                granted, so the caller must call `undo`. The same applies after a cancellation.
        """
        left_s = self._until_s - clock_s()
        try:
            if self._open:
                pass  # see `adopt`
            elif left_s <= WAIT_MS_MAX / 1_000:
                # The usual case: one request, without a task.
                args = self._arguments(left_s)
                try:
                    self._granted = await self._execute(args, self._until_s)
                except (asyncio.CancelledError, DssError) as error:
                    refusal = self._not_granted(args, error)
                    if not self._open:  # otherwise the wait was renumbered meanwhile
                        await self._wait_again_after(refusal)
            else:
                self._send_request()
            if self._open:
                await self._await_open_requests()
        except (asyncio.CancelledError, Indeterminate, *RETRYABLE):
            self._abandoned = True
            raise
        except Exception:
            self._free_slots()
            raise
        self._free_slots()
        return self._granted

    def _not_granted(
        self, args: dict[str, Any], error: asyncio.CancelledError | DssError
    ) -> DssError:
        """Return `error` if the node definitely refused the lock request, and raise it otherwise.

        If the request may still take effect, its arguments are saved so that `undo` can cancel it.
        """
        if isinstance(error, DssError) and not isinstance(error, (Indeterminate, *RETRYABLE)):
            return error
        if _may_be_queued(args) or ("seq" in args and not isinstance(error, RETRYABLE)):
            self._interrupted_args = args
        else:
            self._session.skip(args)
        raise error

    async def _await_open_requests(self) -> None:
        refusal: DssError | None = None
        while self._open:
            for task in await self._next_completed():
                try:
                    body = self._result_of(task)
                except _UnknownOutcome as unknown:
                    raise unknown.error from None
                except DssError as error:
                    if refusal is None or refusal.code == "superseded":
                        refusal = error
                    continue
                if self._granted is None:
                    self._granted, self._renew_at_s = body, math.inf
                else:  # a renewal crossed with the grant, so the lock is now held twice
                    await self._on_surplus_grant(body)
            if not self._open and self._granted is None:
                assert refusal is not None, "neither granted nor refused"
                await self._wait_again_after(refusal)
                refusal = None

    async def _next_completed(self) -> set[asyncio.Task[Any]]:
        """Wait for in-flight lock requests to complete, and return those that did.

        A node limits how long one request may wait for a lock. Shortly before that limit, send a
        replacement request and return an empty set.
        """
        # Two open requests mean that no node is responding, and a third would not help.
        renew_at_s = self._renew_at_s if len(self._open) == 1 else math.inf
        delay_s = None if math.isinf(renew_at_s) else max(0.0, renew_at_s - clock_s())
        done, _ = await asyncio.wait(
            self._open, timeout=delay_s, return_when=asyncio.FIRST_COMPLETED
        )
        if not done:
            self._send_request()
        return done

    def _send_request(self) -> None:
        """Send a lock request that joins the wait queue, or replaces the one already waiting."""
        self._start_request(self._next_arguments(), self._until_s)

    def renumber(self) -> None:
        """Resend the waiting lock request under a new sequence number.

        A session may use only a limited range of numbers after its oldest unfinished command, so a
        long wait would block new commands. The new request takes the old one's position in the wait
        queue, and the node completes the old one.
        """
        if self._abandoned or self._granted is not None:
            return
        args = self._next_arguments()
        self._session.follow(args, self.renumber)
        self._start_request(args, self._until_s)

    def _next_arguments(self) -> dict[str, Any]:
        left_s = self._until_s - clock_s()
        more = left_s > WAIT_MS_MAX / 1_000
        self._renew_at_s = clock_s() + RENEW_AFTER_S if more else math.inf
        return self._arguments(left_s)

    def _arguments(self, left_s: float) -> dict[str, Any]:
        args = self._args.copy()
        wait_ms = round(1_000 * left_s) if left_s < WAIT_MS_MAX / 1_000 else WAIT_MS_MAX
        if wait_ms > 0 and self._has_slot():
            args["wait_ms"] = wait_ms
        return args

    def _has_slot(self) -> bool:
        if not self._size:
            size = size_of(self._names)
            if self._session.slots.take(size, movable=self._movable):
                self._size = size
        return self._size > 0

    def _free_slots(self) -> None:
        if self._size:
            self._session.slots.leave(self._size)
            self._size = 0

    def _start_request(
        self, args: dict[str, Any], until_s: float, first: FirstAttempt | None = None
    ) -> None:
        work = self._execute(args, until_s, first)
        self._open[asyncio.create_task(work, name=f"dss-{self._op}")] = args

    def _execute(
        self, args: dict[str, Any], until_s: float, first: FirstAttempt | None = None
    ) -> Coroutine[Any, Any, Any]:
        is_replaced = first is not None and bool(self._open)
        renumber = self.renumber if "wait_ms" in args and not is_replaced else None
        return self._session.do(self._op, args, until_s, renumber, first)

    def _result_of(self, task: asyncio.Task[Any]) -> Any:
        """Return a finished request's response body, or raise its error.

        A request whose outcome is unknown stays in `_open`, so that `undo` can resolve it.
        """
        args = self._open[task]
        try:
            body = task.result()
        except Indeterminate as error:
            raise _UnknownOutcome(error) from error
        except RETRYABLE as error:
            # During `undo`, this may be the retry of a request that was granted.
            if not (_may_be_queued(args) or self._abandoned):
                del self._open[task]
                self._session.skip(args)
            raise _UnknownOutcome(error) from error
        except DssError:
            del self._open[task]
            raise
        del self._open[task]
        return body

    async def _wait_again_after(self, refusal: DssError) -> None:
        """Request the lock again if the last request timed out or was cancelled at the node.

        Raise if the caller's deadline has passed, or if `refusal` is any other error.
        """
        left_s = self._until_s - clock_s()
        if refusal.code == "cancelled" and left_s <= LATE_S:
            raise LockTimeout("lock_timeout", f'lock "{self._names[0]}": not granted in time')
        if left_s <= LATE_S or refusal.code not in ("cancelled", "lock_timeout"):
            raise refusal
        if not self._size:
            if self._movable:
                raise NoSlot
            size = size_of(self._names)
            if await self._session.slots.wait_for_slots(size, left_s):
                self._size = size
        self._send_request()

    async def undo(self) -> None:
        """Cancel the lock wait. If the lock is granted anyway, call `on_surplus_grant`."""
        self._abandoned = True
        cancel = {
            "session": self._session.id, "name": self._names[0], "owner": self._args["owner"],
        }  # fmt: skip
        try:
            await self._end(cancel)
        finally:
            self._free_slots()
        if self._granted is not None:
            await self._on_surplus_grant(self._granted)

    async def _drop_unsent(self) -> bool:
        """Cancel the requests that no node has accepted. Return True if others remain."""
        unsent = [task for task, args in self._open.items() if "seq" not in args]
        for task in unsent:
            task.cancel()
            del self._open[task]
        await asyncio.gather(*unsent, return_exceptions=True)
        return bool(self._open)

    async def _learn_outcome(self, late: asyncio.Future[Response], cancel: dict[str, Any]) -> None:
        """Resolve the interrupted request from its own response, if possible.

        Callers time out in large numbers when a node is overloaded. A retry and a cancellation for
        each of them would keep it overloaded.
        """
        try:
            async with contextlib.nullcontext() if late.done() else self._channel.cancellations:
                if not late.done() and not self._session.lost:
                    with contextlib.suppress(DssError):
                        await self._channel.call_once("cancel", cancel)
        finally:
            is_unknown = late.cancel() or late.exception() is not None
        if is_unknown or self._interrupted_args is None:
            return
        status, body = response = late.result()
        if is_shed(response) or is_shed(response, ABANDONED_REASON):
            self._channel.throttle.activate()
        if status == 200 and "token" in body:
            self._granted = body
        elif status not in (Conflict.status, Overloaded.status):
            return
        self._session.skip(self._interrupted_args)
        self._interrupted_args = None

    async def _end(self, cancel: dict[str, Any]) -> None:
        if self._response is not None:
            await self._learn_outcome(self._response, cancel)
        if self._interrupted_args is not None and not self._session.lost:
            self._start_request(self._interrupted_args, clock_s())
        cancelled_s = self._started_s
        while not self._session.lost and await self._drop_unsent():
            if not self._channel.throttle.is_active or clock_s() - cancelled_s >= CANCEL_BACKOFF_S:
                with contextlib.suppress(DssError):
                    await self._channel.call_once("cancel", cancel)
                cancelled_s = clock_s()
            done, _ = await asyncio.wait(
                self._open, timeout=CANCEL_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED
            )
            for task in done:
                args = self._open[task]
                try:
                    body = self._result_of(task)
                except _UnknownOutcome:
                    if self._open.pop(task, None) is not None:
                        await asyncio.sleep(CANCEL_INTERVAL_S / 5)
                        self._start_request(args, clock_s())
                except DssError as error:
                    self.is_denied |= isinstance(error, Forbidden)
                else:
                    await self._on_surplus_grant(body)
        for task in self._open:
            task.cancel()
        await asyncio.gather(*self._open, return_exceptions=True)


def _may_be_queued(args: dict[str, Any]) -> bool:
    """Return True if a lock request may be in the lock's wait queue even though it got an error.

    That happens, for example, when the node that the client is connected to shuts down.
    """
    return "wait_ms" in args and "seq" in args


class _UnknownOutcome(Exception):
    """A lock request's outcome is not known yet. `error` is what the acquire call should raise."""

    def __init__(self, error: DssError) -> None:
        super().__init__(error.message)
        self.error = error
