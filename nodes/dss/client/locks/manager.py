"""Acquiring and releasing for the handles, exactly once.

Commands carry sequence numbers: a lost answer is asked for again. What a caller has given up
(cancelled, or no answer) is finished in the background: its wait is ended, what was granted after
all is released, and a release is tried until it has an answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final

from dss.base.errors import Conflict, DssError, Indeterminate
from dss.client.affinity import Affinity
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE, Closed
from dss.client.locks.channel import BACKOFF, LockChannel
from dss.client.locks.events import LockEvents
from dss.client.locks.held import Held
from dss.client.locks.owners import Owners
from dss.client.locks.session_pool import SessionPool
from dss.client.locks.sessions import Session
from dss.client.locks.wait import LockRequest, LockWait, NoSlot, tokens_of

RELEASE_S: Final = 5.0
"""How long a caller waits for a release while there is no quorum."""


class Locks(SessionPool):
    """Sessions and locks of one client."""

    def __init__(
        self,
        channel: LockChannel,
        events: Callable[[str], LockEvents],
        affinity: Affinity,
        name: str = "",
    ) -> None:
        super().__init__(channel, affinity, name)
        self.events = events
        self.owners = Owners()

    async def acquire(self, request: LockRequest, owner: str) -> Held:
        """LockWait up to `request.wait_s`.

        Raises:
            LockTimeout, DeadlockError.
            Conflict: `session_expired` (of a session of one's own).
            Indeterminate: nobody could say whether it was granted; it is undone when one can.
        """
        until_s = clock_s() + request.wait_s
        renewed = crowded = False
        while True:
            try:
                session = request.own
                if session is None and not crowded:
                    session = self._known_session(request.ttl_ms, owner)
                if session is None:
                    session = await self._shared_session(request.ttl_ms, with_slot=crowded)
            except RETRYABLE as error:
                pause_s = BACKOFF.delay_s(error=error)
                if clock_s() + pause_s > until_s:
                    self.owners.free(owner, request.names)
                    raise
                await asyncio.sleep(pause_s)
                continue
            except (Exception, asyncio.CancelledError):
                self.owners.free(owner, request.names)
                raise
            try:
                return await self._try_acquire(request, session, owner, until_s)
            except NoSlot:
                crowded = True
            except (asyncio.CancelledError, Indeterminate, *RETRYABLE) as error:
                if self._closed and isinstance(error, DssError):  # any grant ends with its session
                    raise Closed from error
                raise  # its undoing frees the owner
            except DssError as error:
                expired = error.code == "session_expired" and request.own is None
                if not expired or renewed:
                    self.owners.free(owner, request.names)
                    raise
                renewed = True

    async def _try_acquire(
        self, request: LockRequest, session: Session, owner: str, until_s: float
    ) -> Held:
        async def unwanted(body: Any) -> None:
            await self._give_back(session, owner, tokens_of(request, body))

        args = {**request.args, "owner": owner}
        # All that an owner holds and wants is with one session, so that deadlocks are seen.
        movable = (
            self._use(session, owner) and request.own is None and not self._client_slots.is_full
        )
        wait = LockWait(
            self.channel, session, request.op, args, request.names, until_s, unwanted, movable
        )
        try:
            body = await wait.answer()
            if request.confirm_s:
                await self._confirm(request, session, owner, body)
            tokens = tokens_of(request, body)
        except (asyncio.CancelledError, Indeterminate, *RETRYABLE):
            self._chore(self._undo(wait, request, session, owner))
            raise
        except (DssError, NoSlot) as error:
            self._leave(session, owner)
            if isinstance(error, Conflict) and error.code == "session_expired":
                session.lose(error.message)
                self._forget(session)
            raise
        except Exception:  # an argument or an answer that nobody foresaw
            self._retire(session)
            self._leave(session, owner)
            self.owners.free(owner, request.names)
            raise
        held = Held(self, session, owner, tokens, request.mode)
        self.owners.holds(held)
        return held

    async def _confirm(self, request: LockRequest, session: Session, owner: str, body: Any) -> None:
        args = {
            "session": session.id,
            "name": request.names[0],
            "token": body["token"],
            "owner": owner,
        }
        until_s = clock_s() + request.confirm_s
        await self.channel.call_until("confirm", args, until_s)

    async def _undo(
        self, wait: LockWait, request: LockRequest, session: Session, owner: str
    ) -> None:
        try:
            await wait.undo()
            self.owners.free(owner, request.names)
        finally:
            self._leave(session, owner)

    async def _give_back(self, session: Session, owner: str, tokens: Mapping[str, int]) -> None:
        """What nobody has in hand."""
        giving_back = _GiveBack(session, owner, tokens)
        try:
            await giving_back.go_on()
        except (asyncio.CancelledError, Indeterminate, *RETRYABLE) as error:
            self._chore(giving_back.finish())
            if isinstance(error, asyncio.CancelledError):
                raise

    async def release(self, held: Held) -> None:
        """Give it back, each of several.

        Raises:
            LockLost: it was lost before.
            Indeterminate, NoQuorum, Unavailable, Overloaded: nobody could say in time. It goes on
                in the background, as after a cancellation, until somebody can.
        """
        loss = None if held.is_safe else held.loss()
        held.unwatch()
        held.give_back()
        self.owners.leaves(held)
        giving_back = _GiveBack(held.session, held.owner, held.tokens)
        try:
            await giving_back.go_on()
        except (asyncio.CancelledError, Indeterminate, *RETRYABLE) as error:
            self.owners.part(held.owner)
            self._chore(self._finish(giving_back, held))
            if loss is not None and not isinstance(error, asyncio.CancelledError):
                raise loss from error
            raise
        except BaseException:
            self._released(held)
            raise
        self._released(held)
        if giving_back.refusal is not None:
            raise held.lost_before(giving_back.refusal) from giving_back.refusal

    async def _finish(self, giving_back: _GiveBack, held: Held) -> None:
        try:
            await giving_back.finish()
        finally:
            self._released(held)

    def _released(self, held: Held) -> None:
        self._leave(held.session, held.owner)
        self.owners.free(held.owner, held.tokens)

    async def change(self, held: Held, op: str, wait_s: float) -> int:
        """Upgrade or downgrade; the token from now on."""
        self.affinity.check()
        mode = "exclusive" if op == "upgrade" else "shared"

        async def changed(body: Any) -> None:
            held.became(mode, int(body["token"]))

        args: dict[str, Any] = {"name": held.name, "token": held.token, "owner": held.owner}
        until_s = clock_s() + wait_s
        wait = LockWait(self.channel, held.session, op, args, (held.name,), until_s, changed)
        held.changing = True
        try:
            body = await wait.answer()
        except (asyncio.CancelledError, Indeterminate, *RETRYABLE):
            # The caller gives up, but what is held must be known.
            self._chore(self._undo_change(wait, held))
            raise
        except DssError:
            held.changing = False
            raise
        await changed(body)
        held.changing = False
        return held.token

    async def _undo_change(self, wait: LockWait, held: Held) -> None:
        await wait.undo()
        held.changing = False


class _GiveBack:
    """The release of one lock or several, until each has its answer.

    Attributes:
        refusal: one of them was not held any more.
    """

    def __init__(self, session: Session, owner: str, tokens: Mapping[str, int]) -> None:
        self._session = session
        self._open = {
            name: {"name": name, "token": token, "owner": owner} for name, token in tokens.items()
        }
        self.refusal: Conflict | None = None

    def go_on(self) -> Coroutine[Any, Any, None]:
        """For RELEASE_S. Raises why there is no answer."""
        return self._one(*self._open) if len(self._open) == 1 else self._all()

    async def _all(self) -> None:
        answers = await asyncio.gather(*map(self._one, self._open), return_exceptions=True)
        for answer in answers:
            if answer is not None:
                raise answer

    async def _one(self, name: str) -> None:
        try:
            await self._session.do("release", self._open[name], clock_s() + RELEASE_S)
        except Conflict as error:
            self.refusal = self.refusal or error
        del self._open[name]

    async def finish(self) -> None:
        """However long it takes; what is held ends with its session."""
        while self._open and not self._session.lost:
            try:
                await self.go_on()
            except (Indeterminate, *RETRYABLE):
                await asyncio.sleep(BACKOFF.delay_s())
