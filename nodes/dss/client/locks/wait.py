"""One wait in line, of any length, however often the connection, a node or the leader is lost.

Servers wait at most WAIT_MS_MAX, so a longer wait is asked for again in time, under a new number:
the same owner asking again takes its own wait over, with its place. What was asked and has no
certain answer stays open until it has one, so nothing is held twice or by nobody.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Final

import msgspec

from dss.base.errors import DssError, Indeterminate
from dss.base.limits import WAIT_MS_MAX
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE, LockTimeout
from dss.client.locks.channel import LockChannel
from dss.client.locks.sessions import Session
from dss.client.locks.wait_slots import size_of

ASK_AGAIN_S: Final = 20.0
"""The rest of WAIT_MS_MAX is for a time without a leader."""
LATE_S: Final = 0.05
"""The servers' clock and ours need not agree to the millisecond on when a wait is over."""
LOOK_S: Final = 1.0
"""Between two tries to end a wait that is not wanted any more."""


class LockRequest(msgspec.Struct, frozen=True):
    """What to acquire: `op` and its arguments but session, owner and wait."""

    op: str
    names: tuple[str, ...]
    args: dict[str, Any]
    mode: str = "exclusive"
    ttl_ms: int = 0
    own: Session | None = None
    """A session of the user's, instead of the one for `ttl_ms`."""
    wait_s: float = math.inf
    confirm_s: float = 0.0


def tokens_of(request: LockRequest, body: Any) -> dict[str, int]:
    """Name and token of each lock, in the order asked for."""
    if request.op != "acquire_many":
        return {request.names[0]: int(body["token"])}
    tokens = {str(one["name"]): int(one["token"]) for one in body["locks"]}
    return {name: tokens[name] for name in request.names}


class NoSlot(Exception):
    """The lock is busy, and its session has no slot for another wait: wait with another one."""


class LockWait:
    """One `acquire`, `acquire_many` or `upgrade`.

    Args:
        args: of `op`, without `wait_ms`; `owner` included.
        names: of the locks; the first one is enough to end the wait.
        until_s: on `clock_s()`.
        unwanted: called with a grant's body that nobody waits for.
        movable: it may as well wait with another session: raises NoSlot where it finds no slot.
    """

    __slots__ = (
        "_again_s", "_args", "_channel", "_granted", "_movable", "_names", "_op", "_open", "_over",
        "_session", "_size", "_unsure", "_until_s", "_unwanted",
    )  # fmt: skip

    def __init__(
        self,
        channel: LockChannel,
        session: Session,
        op: str,
        args: dict[str, Any],
        names: Sequence[str],
        until_s: float,
        unwanted: Callable[[Any], Awaitable[None]],
        movable: bool = False,
    ) -> None:
        self._channel = channel
        self._session = session
        self._op = op
        self._args = args
        self._names = names
        self._until_s = until_s
        self._unwanted = unwanted
        self._movable = movable
        self._open: dict[asyncio.Task[Any], dict[str, Any]] = {}
        """Questions without a certain answer, and their arguments."""
        self._again_s = math.inf
        self._granted: Any = None
        self._unsure: dict[str, Any] | None = None
        """A question's arguments: nobody waits for its answer, and what came of it is unknown."""
        self._over = False
        """The caller has given up."""
        self._size = 0
        """Slots that it has taken: see wait_slots.py."""

    async def answer(self) -> Any:
        """The grant's body.

        Raises:
            Conflict: it was refused, or is not granted in time.
            Indeterminate, NoQuorum, Unavailable, Overloaded: `undo` is needed. So it is after a
                cancellation.
        """
        left_s = self._until_s - clock_s()
        try:
            if left_s <= WAIT_MS_MAX / 1_000:
                # The usual case, without a task: one question.
                args = self._arguments(left_s)
                try:
                    self._granted = await self._do(args, self._until_s)
                except (asyncio.CancelledError, DssError) as error:
                    refusal = self._not_granted(args, error)
                    if not self._open:  # else it was asked again meanwhile
                        await self._ask_anew_after(refusal)
            else:
                self._ask()
            if self._open:
                await self._answer_to_many()
        except (asyncio.CancelledError, Indeterminate, *RETRYABLE):
            self._over = True
            raise
        except Exception:
            self._leave()
            raise
        self._leave()
        return self._granted

    def _not_granted(
        self, args: dict[str, Any], error: asyncio.CancelledError | DssError
    ) -> DssError:
        """Its refusal; raises what needs `undo`."""
        if isinstance(error, DssError) and not isinstance(error, (Indeterminate, *RETRYABLE)):
            return error
        if _may_stand(args) or ("seq" in args and not isinstance(error, RETRYABLE)):
            self._unsure = args
        else:
            self._session.skip(args)
        raise error

    async def _answer_to_many(self) -> None:
        refusal: DssError | None = None
        while self._open:
            for task in await self._answered():
                try:
                    body = self._answer_of(task)
                except _Unknown as unknown:
                    raise unknown.error from None
                except DssError as error:
                    if refusal is None or refusal.code == "superseded":
                        refusal = error
                    continue
                if self._granted is None:
                    self._granted, self._again_s = body, math.inf
                else:  # asked again just as it was granted: it counts twice now
                    await self._unwanted(body)
            if not self._open and self._granted is None:
                assert refusal is not None, "answered neither way"
                await self._ask_anew_after(refusal)
                refusal = None

    async def _answered(self) -> set[asyncio.Task[Any]]:
        """Questions that have an answer; none when it is time to ask again, which is done."""
        # Two questions open mean that no server answers: a third would not help.
        again_s = self._again_s if len(self._open) == 1 else math.inf
        pause_s = None if math.isinf(again_s) else max(0.0, again_s - clock_s())
        done, _ = await asyncio.wait(
            self._open, timeout=pause_s, return_when=asyncio.FIRST_COMPLETED
        )
        if not done:
            self._ask()
        return done

    def _ask(self) -> None:
        """Take a place in line, or keep it."""
        self._put(self._next_arguments(), self._until_s)

    def _ask_again(self) -> None:
        """Keep the place under a new number: see Window.take."""
        if self._over or self._granted is not None:
            return
        args = self._next_arguments()
        self._session.follow(args, self._ask_again)
        self._put(args, self._until_s)

    def _next_arguments(self) -> dict[str, Any]:
        left_s = self._until_s - clock_s()
        more = left_s > WAIT_MS_MAX / 1_000
        self._again_s = clock_s() + ASK_AGAIN_S if more else math.inf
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

    def _leave(self) -> None:
        if self._size:
            self._session.slots.leave(self._size)
            self._size = 0

    def _put(self, args: dict[str, Any], until_s: float) -> None:
        work = self._do(args, until_s)
        self._open[asyncio.create_task(work, name=f"dss-{self._op}")] = args

    def _do(self, args: dict[str, Any], until_s: float) -> Coroutine[Any, Any, Any]:
        ask_again = self._ask_again if "wait_ms" in args else None
        return self._session.do(self._op, args, until_s, ask_again)

    def _answer_of(self, task: asyncio.Task[Any]) -> Any:
        """Its body; raises its refusal. It stays open when what has come of it is unknown."""
        args = self._open[task]
        try:
            body = task.result()
        except Indeterminate as error:
            raise _Unknown(error) from error
        except RETRYABLE as error:
            if not _may_stand(args):
                del self._open[task]
                self._session.skip(args)
            raise _Unknown(error) from error
        except DssError:
            del self._open[task]
            raise
        del self._open[task]
        return body

    async def _ask_anew_after(self, refusal: DssError) -> None:
        """The place is lost, or there was none, but there is time left; else raises the refusal."""
        left_s = self._until_s - clock_s()
        if refusal.code == "cancelled" and left_s <= LATE_S:
            raise LockTimeout("lock_timeout", f'lock "{self._names[0]}": not granted in time')
        if left_s <= LATE_S or refusal.code not in ("cancelled", "lock_timeout"):
            raise refusal
        if not self._size:
            if self._movable:
                raise NoSlot
            size = size_of(self._names)
            if await self._session.slots.turn(size, left_s):
                self._size = size
        self._ask()

    async def undo(self) -> None:
        """End the wait; what was granted, before or after all, is unwanted."""
        cancel = {
            "session": self._session.id, "name": self._names[0], "owner": self._args["owner"],
        }  # fmt: skip
        try:
            await self._end(cancel)
        finally:
            self._leave()
        if self._granted is not None:
            await self._unwanted(self._granted)

    async def _end(self, cancel: dict[str, Any]) -> None:
        if self._unsure is not None and not self._session.lost:
            self._put(self._unsure, clock_s())
        while self._open and not self._session.lost:
            with contextlib.suppress(DssError):
                await self._channel.call_once("cancel", cancel)
            done, _ = await asyncio.wait(
                self._open, timeout=LOOK_S, return_when=asyncio.FIRST_COMPLETED
            )
            for task in done:
                args = self._open[task]
                try:
                    body = self._answer_of(task)
                except _Unknown:
                    if self._open.pop(task, None) is not None:
                        await asyncio.sleep(LOOK_S / 5)
                        self._put(args, clock_s())
                except DssError:
                    continue
                else:
                    await self._unwanted(body)
        for task in self._open:
            task.cancel()
        await asyncio.gather(*self._open, return_exceptions=True)


def _may_stand(args: dict[str, Any]) -> bool:
    """Refused for now, it may still stand in line: a node that stops may have left it there."""
    return "wait_ms" in args and "seq" in args


class _Unknown(Exception):
    """What has come of a question cannot be said now; `error` is the one to raise."""

    def __init__(self, error: DssError) -> None:
        super().__init__(error.message)
        self.error = error
