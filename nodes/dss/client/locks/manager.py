"""Sends the commands that acquire, release, upgrade and downgrade locks, each exactly once.

Commands carry sequence numbers, so they can be retried after a lost response. If a caller is
cancelled or times out, a background task cleans up: it cancels the wait, releases a grant that
arrives late, and retries a release until a node responds.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final

from dss.base.errors import Conflict, DssError, Forbidden, Indeterminate
from dss.base.redaction import scrubbed
from dss.client.affinity import Affinity
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE, Closed
from dss.client.locks.channel import BACKOFF, LockChannel
from dss.client.locks.events import LockEvents
from dss.client.locks.fast_path import FastAcquire, FastRelease
from dss.client.locks.held import Held, holds_of
from dss.client.locks.owners import Owners
from dss.client.locks.session_pool import SessionPool
from dss.client.locks.sessions import Session
from dss.client.locks.wait import LockRequest, LockWait, NoSlot, tokens_of
from dss.client.transport.base import Response
from dss.client.transport.channel import FirstAttempt

RELEASE_S: Final = 5.0
"""How long a caller waits for a release while there is no quorum."""


class Locks:
    """Manages the locks of one client. `pool` provides the sessions that hold them."""

    def __init__(
        self,
        channel: LockChannel,
        events: Callable[[str], LockEvents],
        affinity: Affinity,
        name: str = "",
    ) -> None:
        self.channel = channel
        self.affinity = affinity
        """The event loop and thread that may use this client. Every entry point calls
        `affinity.check` first.
        """
        self.pool = SessionPool(channel, affinity, name)
        self.mutex = self.pool.mutex
        self.events = events
        self.owners = Owners()
        self.is_exiting = False
        """True once the process is exiting, so that no thread may start to work under a lock."""

    @scrubbed
    async def acquire(
        self, request: LockRequest, owner: str, fast: FastAcquire | None = None
    ) -> Held:
        """Acquire the requested locks, waiting up to `request.wait_s`.

        Args:
            fast: the first attempt, if the fast path has made it without success.

        Raises:
            LockTimeout, DeadlockError: the locks were not granted.
            Conflict: `session_expired`, if the caller supplied a session that has expired.
            Indeterminate: the outcome is unknown. If the locks turn out to have been granted, the
                client releases them in the background.
        """
        until_s = (clock_s() if fast is None else fast.started_s) + request.wait_s
        crowded, renewed_at = False, -1
        while True:
            try:
                if fast is None and self.channel.throttle.is_active:
                    await self.channel.throttle.wait(clock_s(), due_s=until_s)
                session = request.own if fast is None else fast.session
                if session is None and not crowded:
                    session = self.pool.known_session(request.ttl_ms, owner)
                if session is None:
                    with self.channel.stream.withholding():
                        session = await self.pool.shared_session(request.ttl_ms, with_slot=crowded)
            except RETRYABLE as error:
                delay_s = BACKOFF.delay_s(error=error)
                if clock_s() + delay_s > until_s:
                    self.owners.free(owner, request.names)
                    raise
                await asyncio.sleep(delay_s)
                continue
            except Exception, asyncio.CancelledError:
                self.owners.free(owner, request.names)
                raise
            try:
                return await self._try_acquire(request, session, owner, until_s, fast)
            except NoSlot:
                crowded = True
            except (asyncio.CancelledError, Forbidden, Indeterminate, *RETRYABLE) as error:
                if self.pool.is_closed and isinstance(error, DssError):
                    raise Closed from error  # any grant ends with its session
                raise  # the background cleanup frees the owner
            except DssError as error:
                expired = error.code == "session_expired" and request.own is None
                resets = self.channel.stream.installation.resets
                if not expired or renewed_at == resets:  # one new session per installation
                    self.owners.free(owner, request.names)
                    raise
                renewed_at = resets
            fast = None

    def _new_wait(
        self, request: LockRequest, session: Session, owner: str, until_s: float, is_only_use: bool
    ) -> LockWait:
        async def on_surplus_grant(body: Any) -> None:
            await self._release_surplus(session, owner, tokens_of(request, body))

        args = {**request.args, "owner": owner}
        movable = is_only_use and request.own is None and not self.pool.client_slots.is_full
        return LockWait(
            self.channel, session, request.op, args, request.names, until_s, on_surplus_grant,
            movable,
        )  # fmt: skip

    def wait_for(self, fast: FastAcquire) -> LockWait:
        """Return the wait that continues a request of the fast path."""
        if fast.wait is None:
            until_s = fast.started_s + fast.request.wait_s
            fast.wait = self._new_wait(fast.request, fast.session, fast.owner, until_s, True)
            if "wait_ms" in fast.args:
                fast.wait.count_as_waiting()
        return fast.wait

    def undo_fast(
        self, fast: FastAcquire, response: asyncio.Future[Response] | None = None
    ) -> None:
        """Cancel an interrupted request of the fast path. Release the lock if it is granted."""
        wait = self.wait_for(fast)
        if response is None:
            wait.adopt(fast.args, fast.first_attempt())
        else:
            wait.adopt_interrupted(fast.args, response)
        self.pool.run_in_background(self._undo(wait, fast.request, fast.session, fast.owner))

    async def _try_acquire(
        self,
        request: LockRequest,
        session: Session,
        owner: str,
        until_s: float,
        fast: FastAcquire | None,
    ) -> Held:
        if fast is None:
            # An owner's holds and waits must share one session, or the nodes could not detect
            # deadlocks.
            wait = self._new_wait(
                request, session, owner, until_s, self.pool.add_use(session, owner)
            )
        else:
            wait = self.wait_for(fast)
            wait.adopt(fast.args, fast.first_attempt())
        try:
            body = await wait.result()
            if request.confirm_s:
                await self._confirm(request, session, owner, body)
            tokens = tokens_of(request, body)
        except (asyncio.CancelledError, Indeterminate, *RETRYABLE):
            self.pool.run_in_background(self._undo(wait, request, session, owner))
            raise
        except Forbidden:
            self.pool.run_in_background(self._undo_denied(request, session, owner))
            raise
        except (DssError, NoSlot) as error:
            self.pool.remove_use(session, owner)
            if isinstance(error, Conflict) and error.code == "session_expired":
                session.lose(error.message)
                self.pool.forget(session)
            raise
        # an unexpected argument or response, so the session may hold an unknown lock
        except Exception:
            self.pool.retire(session)
            self.pool.remove_use(session, owner)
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
            if wait.is_denied:
                await self._release_denied(request, session, owner)
            self.owners.free(owner, request.names)
        finally:
            self.pool.remove_use(session, owner)

    async def _undo_denied(self, request: LockRequest, session: Session, owner: str) -> None:
        try:
            await self._release_denied(request, session, owner)
        finally:
            self.pool.remove_use(session, owner)
            self.owners.free(owner, request.names)

    async def _release_denied(self, request: LockRequest, session: Session, owner: str) -> None:
        """Cancel a denied request's wait, and release the locks that it may have acquired.

        If the bearer token loses a lock's name during a wait, only the retry is denied. The first
        attempt stays in the wait queue, and no retry can return its grant.
        """
        cancel = {"session": session.id, "name": request.names[0], "owner": owner}
        until_s = clock_s() + RELEASE_S
        try:
            await self.channel.call_until("cancel", cancel, until_s)
            found = await self.channel.call_until("session.get", {"session": session.id}, until_s)
            tokens = {
                hold["name"]: hold["token"]
                for hold in found["locks"]
                if hold["owner"] == owner
                and hold["name"] in request.names
                # A denied reentrant acquire must not release the lock of the outer acquire.
                and (hold["name"], hold["token"]) not in session.holders
            }
            await self._release_surplus(session, owner, tokens)
            if found["held"] > len(found["locks"]):  # the list is truncated
                self.pool.retire(session)
        except DssError:
            self.pool.retire(session)

    async def _release_surplus(
        self, session: Session, owner: str, tokens: Mapping[str, int]
    ) -> None:
        """Release locks that were granted but that no caller will use, as after a cancellation."""
        release = _Release(session, owner, tokens)
        try:
            await release.attempt()
        except (asyncio.CancelledError, Indeterminate, *RETRYABLE) as error:
            self.pool.run_in_background(release.finish())
            if isinstance(error, asyncio.CancelledError):
                raise

    @scrubbed
    async def release(self, held: Held, fast: FastRelease | None = None) -> None:
        """Release every lock that `held` covers.

        Args:
            fast: what the fast path has already done.

        Raises:
            LockLost: the locks had already been lost.
            Indeterminate, NoQuorum, Unavailable, Overloaded: no node confirmed the release in time.
                The release is then retried in the background, as it is if the caller is cancelled.
        """
        if fast is not None and not fast.is_started:
            fast = None
        loss = None if fast is not None or held.is_safe else held.loss()
        held.unwatch()
        held.give_back()
        self.owners.leaves(held)
        release = _Release(held.session, held.owner, held.tokens, held)
        if fast is not None:
            release.adopt(fast)
        try:
            await release.attempt()
        except (asyncio.CancelledError, Indeterminate, *RETRYABLE) as error:
            self.owners.detach(held.owner, asyncio.current_task())
            self.pool.run_in_background(self._finish(release, held))
            if loss is not None and not isinstance(error, asyncio.CancelledError):
                raise loss from error
            raise
        except BaseException:
            self._released(held)
            raise
        self._released(held)
        if release.refusal is not None:
            raise held.lost_before(release.refusal) from release.refusal

    def release_in_background(self, held: Held, fast: FastRelease) -> None:
        """Finish a release whose caller was cancelled on the fast path."""
        self.owners.leaves(held)
        self.owners.detach(held.owner, asyncio.current_task())
        release = _Release(held.session, held.owner, held.tokens, held)
        release.adopt(fast)
        self.pool.run_in_background(self._finish(release, held))

    async def _finish(self, release: _Release, held: Held) -> None:
        try:
            await release.finish()
        finally:
            self._released(held)

    def _released(self, held: Held) -> None:
        self.pool.remove_use(held.session, held.owner)
        self.owners.free(held.owner, held.tokens)

    def all_held(self) -> set[Held]:
        """Return the locks that this client holds."""
        sessions = self.pool.live.values()
        holders = [each for session in sessions for each in session.holders.copy().values()]
        return {held for each in holders for held in holds_of(each) if isinstance(held, Held)}

    async def leave_to_expire(self, kept: set[Held]) -> None:
        """Give up the sessions of these locks without ending them. Release their other locks."""
        sessions = {held.session for held in kept}
        # A lock without a thread belongs to a task, or to an acquire that is being undone.
        others = [
            each for each in self.all_held() - kept if each.session in sessions and each._thread
        ]
        await asyncio.gather(*map(self.release, others), return_exceptions=True)
        for session in sessions:
            session.lose("the process is exiting")

    @scrubbed
    async def change(self, held: Held, op: str, wait_s: float) -> int:
        """Upgrade or downgrade a held lock, and return its fencing token afterwards."""
        self.affinity.check()
        mode = "exclusive" if op == "upgrade" else "shared"

        async def changed(body: Any) -> None:
            held.became(mode, int(body["token"]))
            if held.is_released:
                held.unwatch()

        until_s = clock_s() + wait_s
        await held._until_token_is_known(RELEASE_S)
        args: dict[str, Any] = {"name": held.name, "token": held.token, "owner": held.owner}
        wait = LockWait(self.channel, held.session, op, args, (held.name,), until_s, changed)
        held._begin_change()
        try:
            body = await wait.result()
        except (asyncio.CancelledError, Indeterminate, *RETRYABLE):
            # The caller has given up, but the client must still learn which mode it holds.
            self.pool.run_in_background(self._undo_change(wait, held))
            raise
        except Exception:
            held._end_change()
            raise
        await changed(body)
        held._end_change()
        return held.token

    async def _undo_change(self, wait: LockWait, held: Held) -> None:
        await wait.undo()
        held._end_change()


class _Release:
    """Releases one or several locks, and tracks which releases are still unconfirmed.

    Args:
        held: the lock's record, if an upgrade could replace its token during the release.

    Attributes:
        refusal: the error for a lock that was no longer held, if any.
    """

    def __init__(
        self, session: Session, owner: str, tokens: Mapping[str, int], held: Held | None = None
    ) -> None:
        self._session = session
        self._held = held
        self._open = {
            name: {"name": name, "token": token, "owner": owner} for name, token in tokens.items()
        }
        self._first: FirstAttempt | None = None
        self.refusal: Conflict | None = None

    def adopt(self, fast: FastRelease) -> None:
        """Continue a release that the fast path has started."""
        self._open[fast.args["name"]] = fast.args
        self._first = None if fast.outcome is None else fast.first_attempt()

    def attempt(self) -> Coroutine[Any, Any, None]:
        """Send the releases that no node has confirmed yet. Retry for RELEASE_S, and then raise."""
        return self._one(*self._open) if len(self._open) == 1 else self._all()

    async def _all(self) -> None:
        results = await asyncio.gather(*map(self._one, self._open), return_exceptions=True)
        for result in results:
            if result is not None:
                raise result

    async def _one(self, name: str) -> None:
        first, self._first = self._first, None
        try:
            await self._session.do("release", self._open[name], clock_s() + RELEASE_S, None, first)
        except Conflict as error:
            if await self._has_new_token(name):
                await self._one(name)
                return
            self.refusal = self.refusal or error
        del self._open[name]

    async def _has_new_token(self, name: str) -> bool:
        """Return True if an upgrade has overtaken a refused release, which must be sent again."""
        held, refused = self._held, self._open[name]["token"]
        if held is None:
            return False
        # The refused command is finished, so a retry needs a new sequence number.
        args = self._open[name] = {"name": name, "token": refused, "owner": held.owner}
        await held._until_token_is_known(RELEASE_S)
        args["token"] = held.tokens[name]
        return bool(args["token"] != refused)

    async def finish(self) -> None:
        """Retry until every release is confirmed or the session has ended."""
        while self._open and not self._session.lost:
            try:
                await self.attempt()
            except (Indeterminate, *RETRYABLE):
                await asyncio.sleep(BACKOFF.delay_s())
