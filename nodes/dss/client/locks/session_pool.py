"""The sessions of a client, and which one a lock is held with.

Locks of one TTL share a session: one is kept alive, and deadlocks between tasks are seen. Only so
many waits stand in line for one session (wait_slots.py): who finds no slot there waits with
another one, unless its owner holds or wants something there already.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any, Final

from dss.base.errors import Indeterminate, Unavailable
from dss.client.affinity import Affinity
from dss.client.clock import clock_s
from dss.client.errors import Closed
from dss.client.forks import in_child
from dss.client.locks.channel import LockChannel
from dss.client.locks.sessions import Session
from dss.client.locks.wait_slots import ClientSlots

CLOSE_S: Final = 5.0
"""For what is being undone when the client closes: sessions end, so nothing stays held."""


class SessionPool:
    """See the module."""

    def __init__(self, channel: LockChannel, affinity: Affinity, name: str) -> None:
        self.affinity = affinity
        """Whoever begins something here asks it first."""
        self.channel = channel
        self._name = name
        self._closed = False
        self._client_slots = ClientSlots()
        self._live: dict[str, Session] = {}
        self._shared: dict[int, list[Session]] = {}
        """By TTL, and ended by the client. The first one is taken while it has slots."""
        self._opening: dict[int, asyncio.Task[Session]] = {}
        self._retired: set[Session] = set()
        """They take no new locks and end with their last one."""
        self._uses: dict[Session, dict[str, int]] = {}
        """By owner: how much it holds and wants there."""
        self._chores: set[asyncio.Task[None]] = set()
        in_child(self._forked)

    def _forked(self) -> None:
        """In a child process: nothing of the parent's is held here."""
        for session in self._live.values():
            session.lost = True
            for holder in session.holders.values():
                # asyncio's debug mode minds who wakes tasks; here none will run.
                with contextlib.suppress(RuntimeError):
                    holder.lose("it is the parent process's, which has forked this one")

    # --- what nodes tell ------------------------------------------------------------------

    def pushed(self, body: Any) -> None:
        """A message the node sends unasked: sessions and locks that were lost."""
        if not isinstance(body, dict):
            return
        session = self._live.get(str(body.get("session")))
        if session is None:
            return
        reason = str(body.get("reason") or "unknown")
        if body.get("event") == "session_lost":
            session.lose(f"its session has ended ({reason})")
            self._forget(session)
        elif body.get("event") == "lock_lost":
            holder = session.holders.pop((str(body["name"]), int(body["token"])), None)
            if holder is not None:
                holder.lose(reason)

    def disconnected(self) -> None:
        """The stream broke: no losses are told until sessions are kept alive over another."""
        for session in self._live.values():
            session.hurry()

    # --- beginning and end ----------------------------------------------------------------

    async def open_session(self, ttl_ms: int) -> Session:
        """A session of one's own."""
        self.affinity.check()
        if self._closed:  # a wait whose session `close` has ended must not open another one
            raise Closed
        args: dict[str, Any] = {"ttl_ms": ttl_ms}
        if self._name:
            args["name"] = self._name
        sent_s = clock_s()
        try:
            body = await self.channel.call_once("session.create", args)
        except Indeterminate as error:
            # Nobody knows its id, so it can only run out: asking again does no harm.
            raise Unavailable(error.message) from error
        session = Session(self.channel, body["session"], ttl_ms, sent_s, self._client_slots)
        self._live[session.id] = session
        return session

    async def end_session(self, session: Session) -> None:
        """End it and all that it holds."""
        self.affinity.check()
        self._live.pop(session.id, None)
        self._forget(session)
        await session.end()

    async def close(self) -> None:
        """End all sessions: whatever is held is given back."""
        self._closed = True
        for task in self._opening.values():
            task.cancel()
        await asyncio.gather(*self._opening.values(), return_exceptions=True)
        live, self._live = list(self._live.values()), {}
        await asyncio.gather(*(session.end() for session in live))
        if self._chores:
            _, late = await asyncio.wait(self._chores, timeout=CLOSE_S)
            for chore in late:
                chore.cancel()
            await asyncio.gather(*late, return_exceptions=True)

    def _chore(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work, name="dss-chore")
        self._chores.add(task)
        task.add_done_callback(self._chores.discard)

    # --- those that locks share -----------------------------------------------------------

    def _known_session(self, ttl_ms: int, owner: str) -> Session | None:
        """The one to hold a lock with, if it is there: all of an owner's are held with one."""
        sessions = self._shared.get(ttl_ms)
        if not sessions:
            return None
        if len(sessions) > 1:
            for session in sessions:
                if owner in self._uses.get(session, ()) and not session.lost:
                    return session
        if sessions[0].lost:
            self._forget(sessions[0])
            return self._known_session(ttl_ms, owner)
        return sessions[0]

    async def _shared_session(self, ttl_ms: int, *, with_slot: bool = False) -> Session:
        """The client's session with this TTL, or another one.

        Args:
            with_slot: one with a slot for a wait, unless the client has none left at all.
        """
        while True:
            any_will_do = not with_slot or self._client_slots.is_full
            for session in self._shared.get(ttl_ms, ()):
                if not session.lost and (any_will_do or session.slots.has_room):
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
        return session

    def _forget(self, session: Session) -> None:
        """No new lock is taken with it."""
        sessions = self._shared.get(session.ttl_ms, [])
        if session in sessions:
            sessions.remove(session)
        if session.lost:
            self._live.pop(session.id, None)
            self._retired.discard(session)

    def _retire(self, session: Session) -> None:
        """It may hold what nobody knows of: it ends when nothing known is held.

        A session of the user's own is not ours to end: its user is told, and decides.
        """
        if session in self._shared.get(session.ttl_ms, ()):
            self._forget(session)
            self._retired.add(session)

    # --- their use ------------------------------------------------------------------------

    def _use(self, session: Session, owner: str) -> bool:
        """It must not end under its owner, who wants something; whether that is its only use."""
        owners = self._uses.setdefault(session, {})
        uses = owners[owner] = owners.get(owner, 0) + 1
        return uses == 1

    def _leave(self, session: Session, owner: str) -> None:
        """The inverse of `_use`."""
        owners = self._uses[session]
        owners[owner] -= 1
        if owners[owner]:
            return
        del owners[owner]
        if not owners:
            del self._uses[session]
            if session in self._retired:
                self._retired.discard(session)
                self._chore(self.end_session(session))
        sessions = self._shared.get(session.ttl_ms, ())
        if len(sessions) > 1 and sessions[0].slots.are_half_free:
            for spare in sessions[1:]:
                if spare not in self._uses:
                    self._forget(spare)
                    self._chore(self.end_session(spare))
