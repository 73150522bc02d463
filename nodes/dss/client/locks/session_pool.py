"""A client's lock sessions, and the choice of a session for each lock request.

Locks with the same TTL share a session, so that one keepalive covers them and the nodes can detect
deadlocks between tasks. Only a limited number of requests may wait for locks in one session
(wait_slots.py). Further requests use another session. The exception is a task or thread that
already holds or awaits a lock in a session. Its requests stay in that session, so that the nodes
can still detect its deadlocks.

A program may compute a new TTL for each lock, so unused sessions end, except the client's last one.
"""

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any, Final

from dss.base.errors import Indeterminate, Unavailable
from dss.base.tasks import PeriodicTimer, TaskSet
from dss.client.affinity import Affinity
from dss.client.clock import clock_s
from dss.client.errors import Closed
from dss.client.forks import in_child
from dss.client.locks.channel import LockChannel
from dss.client.locks.mutex import Mutex
from dss.client.locks.sessions import Session
from dss.client.locks.wait_slots import ClientSlots

CLOSE_S: Final = 5.0
"""How long `close` waits for background cleanup. Ending the sessions releases all locks anyway."""
REVOKED_MAX: Final = 64
"""How many notifications of revoked locks a session keeps for grants that have yet to arrive."""
IDLE_S: Final = 10.0
"""An unused session is kept for reuse for between one and two such intervals."""
UNUSED_SESSIONS_MAX: Final = 32
"""How many unused sessions a client keeps when it opens another, because each costs keepalives."""


class SessionPool:
    """Opens, shares and ends the sessions of one client, and handles the nodes' push messages."""

    def __init__(self, channel: LockChannel, affinity: Affinity, name: str) -> None:
        self._affinity = affinity
        self._channel = channel
        self.mutex = Mutex()
        """Guards the records that calling threads share with the I/O thread: `Session.uses`,
        `Owners.taken` and the handles' acquisitions. fast_path.py has the rules for its use.
        """
        self._name = name
        self.is_closed = False
        self.client_slots = ClientSlots()
        self.live: dict[str, Session] = {}
        """The open sessions by id, including those from `client.session()`."""
        self._shared: dict[int, list[Session]] = {}
        """Maps each TTL to the sessions that this client's locks with that TTL share. The first
        session in each list is used until it reaches its limit of waiting requests.
        """
        self._opening: dict[int, asyncio.Task[Session]] = {}
        self._retired: set[Session] = set()
        """Sessions that take no new locks, and end when their last lock is released."""
        self._cleanups = TaskSet()
        self._idle_timer = PeriodicTimer(self._end_idle, self._begin_idle_period)
        self._earlier_numbers: dict[Session, int] = {}
        """Each shared session's newest sequence number, when the timer's period began."""
        in_child(self._forked)

    def _forked(self) -> None:
        """In a forked child, mark all sessions and locks as lost: they belong to the parent."""
        for session in self.live.values():
            session.lost = True
            for holder in session.holders.values():
                # asyncio's debug mode raises when a task is woken from here. No such task runs in
                # the child.
                with contextlib.suppress(RuntimeError):
                    holder.lose("it belongs to the parent process")

    # --- stream events --------------------------------------------------------------------

    def pushed(self, body: Any) -> None:
        """Handle a push message that reports a lost session or lock."""
        if not isinstance(body, dict):
            return
        session = self.live.get(str(body.get("session")))
        if session is None:
            return
        reason = str(body.get("reason") or "unknown")
        if body.get("event") == "session_lost":
            session.lose(f"its session has ended ({reason})")
            self.forget(session)
        elif body.get("event") == "lock_lost":
            key = str(body["name"]), int(body["token"])
            session.revoked[key] = reason
            if len(session.revoked) > REVOKED_MAX:
                del session.revoked[next(iter(session.revoked))]
            holder = session.holders.pop(key, None)
            if holder is not None:
                holder.lose(reason)

    def disconnected(self) -> None:
        """Send each session's keepalive early, because the WebSocket has broken.

        A keepalive subscribes the new connection to notifications about the session's lost locks.
        """
        for session in self.live.values():
            session.hurry()

    # --- opening and ending sessions ------------------------------------------------------

    async def open_session(self, ttl_ms: int) -> Session:
        """Create a session with this TTL, and start its keepalives."""
        self._affinity.check()
        if self.is_closed:  # a wait whose session `close` has ended must not open another one
            raise Closed
        args: dict[str, Any] = {"ttl_ms": ttl_ms}
        if self._name:
            args["name"] = self._name
        sent_s = clock_s()
        try:
            body = await self._channel.call_once("session.create", args)
        except Indeterminate as error:
            # If the session was created, no client has its id and it just expires, so a retry is
            # safe.
            raise Unavailable(error.message) from error
        session = Session(self._channel, body["session"], ttl_ms, sent_s, self.client_slots)
        self.live[session.id] = session
        return session

    async def end_session(self, session: Session) -> None:
        """End a session, which releases its locks."""
        self._affinity.check()
        self.live.pop(session.id, None)
        self.forget(session)
        await session.end()

    async def close(self) -> None:
        """End all sessions, which releases all locks, and stop the background tasks."""
        self.is_closed = True
        for task in self._opening.values():
            task.cancel()
        await asyncio.gather(*self._opening.values(), return_exceptions=True)
        self._idle_timer.stop()
        live, self.live = list(self.live.values()), {}
        await asyncio.gather(*(session.end() for session in live))
        await self._cleanups.wait(CLOSE_S)
        await self._cleanups.stop()

    def run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a cleanup in a task, which `close` waits for after it has ended the sessions."""
        self._cleanups.spawn(work, "dss-lock-cleanup")

    # --- shared sessions ------------------------------------------------------------------

    def known_session(self, ttl_ms: int, owner: str) -> Session | None:
        """Return an open session with this TTL, preferably one in which `owner` has locks.

        Sessions that the application opened with `client.session()` are never returned.
        """
        sessions = self._shared.get(ttl_ms)
        if not sessions:
            return None
        if len(sessions) > 1:
            for session in sessions:
                if owner in session.uses and not session.lost:
                    return session
        if sessions[0].lost:
            self.forget(sessions[0])
            return self.known_session(ttl_ms, owner)
        return sessions[0]

    def only_session(self, ttl_ms: int) -> Session | None:
        """Return the shared session with this TTL if there is exactly one. Thread-safe."""
        sessions = self._shared.get(ttl_ms, [])[:2]
        return sessions[0] if len(sessions) == 1 else None

    async def shared_session(self, ttl_ms: int, *, with_slot: bool = False) -> Session:
        """Return a session with this TTL for the client's locks to share. Open one if necessary.

        Args:
            with_slot: require a session that has room for another request to wait for a lock.
                Ignored if the client-wide limit on waiting requests is reached, because no session
                has room then.
        """
        while True:
            any_will_do = not with_slot or self.client_slots.is_full
            for session in self._shared.get(ttl_ms, ()):
                if not session.lost and (any_will_do or session.slots.has_capacity):
                    return session
            task = self._opening.get(ttl_ms)
            if task is None:
                task = asyncio.create_task(self._open_shared(ttl_ms), name="dss-session")
                self._opening[ttl_ms] = task
            await asyncio.shield(task)

    async def _open_shared(self, ttl_ms: int) -> Session:
        try:
            session = await self.open_session(ttl_ms)
        finally:
            del self._opening[ttl_ms]
        self._shared.setdefault(ttl_ms, []).append(session)
        # A session that has sent no command yet is about to be used by the task that opened it.
        unused = [each for each in self._all_shared() if not each.uses and _newest_number(each)]
        for oldest in unused[:-UNUSED_SESSIONS_MAX]:
            self._end_if_unused(oldest)
        if len(self._shared) > 1:
            self._idle_timer.start()
        return session

    def _all_shared(self) -> list[Session]:
        return [session for sessions in self._shared.values() for session in sessions]

    def _begin_idle_period(self) -> float:
        self._earlier_numbers = {session: _newest_number(session) for session in self._all_shared()}
        return IDLE_S

    def _end_idle(self) -> None:
        """End the unused sessions that have sent no request since the period began."""
        earlier, self._earlier_numbers = self._earlier_numbers, {}
        for session in self._all_shared():
            if len(self._shared) > 1 and earlier.get(session) == _newest_number(session):
                self._end_if_unused(session)
        if len(self._shared) <= 1:
            self._idle_timer.stop()

    def _end_if_unused(self, session: Session) -> None:
        with self.mutex:  # a calling thread may have chosen the session for its next lock
            if session.uses:
                return
            self.live.pop(session.id, None)
        self._retired.discard(session)
        self.forget(session)
        self.run_in_background(session.end())

    def forget(self, session: Session) -> None:
        """Remove a session from the pool of shared sessions, so that no new lock uses it."""
        sessions = self._shared.get(session.ttl_ms, [])
        if session in sessions:
            sessions.remove(session)
            if not sessions:
                del self._shared[session.ttl_ms]
        if session.lost:
            self.live.pop(session.id, None)
            self._retired.discard(session)

    def retire(self, session: Session) -> None:
        """Take no new locks in a session, because a failed request may have acquired a lock in it.

        The session is ended once its other locks are released, which frees that lock too. A session
        from `client.session()` is left alone: the application gets the request's error, and decides
        whether to end the session.
        """
        if session in self._shared.get(session.ttl_ms, ()):
            self.forget(session)
            self._retired.add(session)

    # --- reference counting ---------------------------------------------------------------

    @property
    def is_in_use(self) -> bool:
        """True if the client holds, awaits or is releasing a lock."""
        return any(session.uses and not session.lost for session in self.live.values())

    def add_use(self, session: Session, owner: str) -> bool:
        """Increment the number of locks that `owner` holds or awaits in the session.

        Returns True if that number is now 1.
        """
        owners = session.uses
        with self.mutex:
            uses = owners[owner] = owners.get(owner, 0) + 1
        return uses == 1

    def remove_use(self, session: Session, owner: str) -> None:
        """Decrement the number of locks that `owner` holds or awaits in the session."""
        owners = session.uses
        with self.mutex:
            if owners[owner] > 1:
                owners[owner] -= 1
                return
            del owners[owner]
        self._end_unused(session)

    def end_unused_soon(self, session: Session) -> None:
        """Schedule `_end_unused` from any thread, if there is a session that it could end."""
        if self._retired or len(self._shared.get(session.ttl_ms, ())) > 1:
            self._affinity.post(self._end_unused, session)

    def _end_unused(self, session: Session) -> None:
        """End the sessions that are no longer needed, after an owner has left `session`.

        Two kinds of session end once they have no locks: a session that was taken out of use after
        a failed request, and an overflow session that was opened because another session had too
        many waiting requests.
        """
        if session in self._retired:
            self._end_if_unused(session)
        sessions = self._shared.get(session.ttl_ms, ())
        if len(sessions) > 1 and sessions[0].slots.are_half_free:
            for spare in sessions[1:]:
                self._end_if_unused(spare)


def _newest_number(session: Session) -> int:
    """Return the sequence number of the session's latest command, or 0 before the first."""
    return session._window.newest
