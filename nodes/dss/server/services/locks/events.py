"""Delivery of lock events to this node's clients: session push notifications and event streams.

Every lock node applies the whole Raft log, so it serves its own clients from its local buffer of
recent events, without contacting other nodes.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import Any, Final, Protocol

from dss.base.errors import NoQuorum, Overloaded
from dss.base.ids import LOCK_GROUP
from dss.base.limits import EVENT_STREAMS_MAX, SESSIONS_MAX, STREAM_WATCHES_MAX
from dss.base.session_ids import displayed_owner
from dss.server.core.locks.commands import EVERY_NAME
from dss.server.core.locks.history import Hold
from dss.server.core.locks.journal import WAITING, JournalEvent, Loss, lock_name
from dss.server.core.locks.machine import LockMachine
from dss.server.core.locks.state import format_label
from dss.server.engine.ports import Consensus
from dss.server.services.locks.idle_streams import IdleStreams
from dss.server.services.locks.reads import lock_machine

EVENTS_PER_BATCH: Final = 500
"""The maximum number of events scanned at once, so a lagging client cannot block the event loop."""
RETRY_MS: Final = 1_000
"""How long a client is told to wait before it reconnects to an event stream."""
UNKNOWN: Final = "unknown"
"""The reason reported for an ended session when this node does not know why it ended, because it
caught up from a snapshot instead of applying that log entry.
"""


class Watcher(Protocol):
    """A client connection that receives push notifications about its sessions."""

    def push(self, body: dict[str, Any]) -> None: ...

    def flush(self) -> None: ...


class LockEvents:
    """Pushes recent lock events to the clients that watch a session or follow an event stream."""

    def __init__(self, consensus: Consensus) -> None:
        self._consensus = consensus
        self._watchers: dict[str, dict[Watcher, bool]] = {}
        self._watched: dict[Watcher, dict[str, None]] = {}
        self._watches = 0
        self._grant_watches = 0
        self._pushed = 0
        """The number of the last lock event that was scanned for `lock_granted` notifications."""
        self._resets = 0
        self._streams = 0
        self._idle = IdleStreams()
        self.stopped = False

    def start(self) -> None:
        self._consensus.on_applied(LOCK_GROUP, self.applied)

    def stop(self) -> None:
        """End all event streams."""
        self.stopped = True
        self._idle.wake_all()

    # --- session watchers ---------------------------------------------------------------

    def watch(self, watcher: Watcher, session: str, grants: bool = False) -> None:
        """Notify `watcher` when `session` ends or loses a lock.

        If `grants` is True, also notify it when the session is granted a lock. A connection can
        watch STREAM_WATCHES_MAX sessions, and all together SESSIONS_MAX. Others are ignored.
        """
        sessions = self._watched.setdefault(watcher, {})
        if session not in sessions:
            if len(sessions) >= STREAM_WATCHES_MAX or self._watches >= SESSIONS_MAX:
                return
            self._watches += 1
            sessions[session] = None
        watchers = self._watchers.setdefault(session, {})
        if grants and not watchers.get(watcher):
            if not self._grant_watches:
                machine = lock_machine(self._consensus)
                self._pushed = machine.journal.newest if machine is not None else 0
            self._grant_watches += 1
        watchers[watcher] = grants or watchers.get(watcher, False)

    def unwatch(self, watcher: Watcher) -> None:
        """Stop sending session notifications to a client connection that has closed."""
        for session in self._watched.pop(watcher, {}):
            self._drop(session, watcher)

    def _drop(self, session: str, watcher: Watcher) -> None:
        self._watches -= 1
        watchers = self._watchers[session]
        if watchers.pop(watcher):
            self._grant_watches -= 1
        if not watchers:
            del self._watchers[session]

    def applied(self) -> None:
        """Notify clients of new lock events. Runs after Raft log entries have been applied."""
        machine: LockMachine = self._consensus.machine(LOCK_GROUP)
        journal = machine.journal
        touched: dict[Watcher, None] = {}
        if journal.resets != self._resets:
            self._resets = journal.resets
            self._pushed = journal.newest
            gone = [each for each in self._watchers if machine.find_session(each) is None]
            for session in gone:
                self._push_loss((session, "", 0, "", UNKNOWN), touched)
        for loss in journal.take_losses():
            if loss[0] in self._watchers:
                self._push_loss(loss, touched)
        if self._grant_watches:
            self._push_grants(machine, touched)
        for watcher in touched:
            watcher.flush()
        if self._idle.by_prefix:
            self._idle.scan(journal)

    def _push_loss(self, loss: Loss, touched: dict[Watcher, None]) -> None:
        session, name, token, owner, reason = loss
        body: dict[str, Any] = {"event": "session_lost", "session": session, "reason": reason}
        if name:
            body |= {"event": "lock_lost", "name": name, "token": token, "owner": owner}
        for watcher in list(self._watchers[session]):
            watcher.push(body)
            touched[watcher] = None
            if not name:
                self._watched[watcher].pop(session, None)
                self._drop(session, watcher)

    def _push_grants(self, machine: LockMachine, touched: dict[Watcher, None]) -> None:
        journal = machine.journal
        start = max(self._pushed, journal.oldest - 1)
        self._pushed = journal.newest
        for entry in journal.since(start, journal.newest - start):
            if not isinstance(entry, Hold) or entry.session not in self._watchers:
                continue
            session = entry.session
            body = {
                "event": "lock_granted",
                "session": session,
                "name": entry.name,
                "token": entry.token,
                "owner": entry.owner,
                "mode": entry.mode,
            }
            for watcher, wants_grants in self._watchers[session].items():
                if wants_grants:
                    watcher.push(body)
                    touched[watcher] = None

    # --- event streams ------------------------------------------------------------------

    def open_stream(self) -> None:
        """Count a new event stream against the node's limit. The caller must call `close_stream`.

        Raises:
            NoQuorum: this node knows no leader.
            Overloaded: EVENT_STREAMS_MAX streams are already open.
        """
        if not self.has_leader:
            raise self.no_leader_error()
        if self._streams >= EVENT_STREAMS_MAX:
            raise Overloaded(
                f"{EVENT_STREAMS_MAX} event streams are open on this node: use another node",
                retry_after_ms=RETRY_MS,
            )
        self._streams += 1

    def close_stream(self) -> None:
        self._streams -= 1

    @property
    def has_leader(self) -> bool:
        """True if this node knows a leader. Without one, it may be missing new events."""
        return self._consensus.leader_of(LOCK_GROUP) is not None

    def no_leader_error(self) -> NoQuorum:
        """Build the error that rejects or ends an event stream while no leader is known."""
        return NoQuorum(
            "this node knows no leader, so it may be missing events: use another node",
            retry_after_ms=RETRY_MS,
        )

    @property
    def newest(self) -> int:
        """The sequence number of the latest lock event in this node's replica."""
        machine = lock_machine(self._consensus)
        return machine.journal.newest if machine is not None else 0

    def since(
        self, number: int, prefix: str, within: tuple[str, ...] = EVERY_NAME
    ) -> tuple[int, list[dict[str, Any]]]:
        """Return the next batch of events after event `number`.

        Returns:
            The number of the last event scanned, and the events whose lock name starts with
            `prefix` and with one of `within`. A `gap` event replaces events that this node no
            longer retains; the client must then re-read the locks.
        """
        machine = lock_machine(self._consensus)
        if machine is None:
            return number, []
        journal = machine.journal
        found: list[dict[str, Any]] = []
        if number < journal.oldest - 1:
            last = journal.oldest - 1
            found.append({"index": last, "event": "gap", "from": number + 1, "to": last})
            number = last
        if number >= journal.newest:
            return number, found
        log_ms = self._consensus.log_ms(LOCK_GROUP)
        batch = journal.since(number, EVENTS_PER_BATCH)
        for index, entry in enumerate(batch, start=number + 1):
            name = lock_name(entry)
            if name.startswith(prefix) and name.startswith(within):
                found.append(render_event(index, entry, log_ms))
        return number + len(batch), found

    async def follow(
        self, number: int, prefix: str, within: Callable[[], tuple[str, ...]], quiet_s: float
    ) -> AsyncGenerator[tuple[int, list[dict[str, Any]]]]:
        """Yield batches of the lock events that follow event `number`, as they occur.

        Each batch has the format that `since` returns. After `quiet_s` seconds without an event
        that matches `prefix`, yield an empty batch as a heartbeat. If this node knows no leader at
        that time, end the iteration instead. It also ends when this node stops.

        Args:
            within: returns the prefixes that the client may read, which change with its token.
        """
        loop = asyncio.get_running_loop()
        quiet_until = loop.time() + quiet_s
        while not self.stopped:
            number, found = self.since(number, prefix, within())
            if found:
                yield number, found
                quiet_until = loop.time() + quiet_s
            elif loop.time() >= quiet_until:
                if not self.has_leader:
                    return
                # Report progress even without a match, so a resuming client has less to skip.
                yield number, found
                quiet_until = loop.time() + quiet_s
            # More events may have arrived while the caller was sending a batch.
            if number >= self.newest and not self.stopped:
                timeout_s = max(0.0, quiet_until - loop.time())
                number = max(number, await self._idle.wait(prefix, self.newest, timeout_s))
            elif not found:
                await asyncio.sleep(0)


def render_event(index: int, entry: JournalEvent, log_ms: int) -> dict[str, Any]:
    if isinstance(entry, Hold):
        return _hold_event(index, "granted", entry) | {
            "mode": entry.mode,
            "ago_ms": max(0, log_ms - entry.since_ms),
        }
    if len(entry) == 1:
        (hold,) = entry
        return _hold_event(index, "released", hold) | {
            "reason": hold.end_reason,
            "ago_ms": max(0, log_ms - hold.until_ms),
        }
    kind, name, session, session_name, owner, detail, at_ms = entry
    return {
        "index": index,
        "event": kind,
        "name": name,
        "waiter": format_label(session, session_name, owner),
        "mode" if kind == WAITING else "reason": detail,
        "ago_ms": max(0, log_ms - at_ms),
        "owner": displayed_owner(session, owner),
    }


def _hold_event(index: int, kind: str, hold: Hold) -> dict[str, Any]:
    return {
        "index": index,
        "event": kind,
        "name": hold.name,
        "token": hold.token,
        "holder": format_label(hold.session, hold.session_name, hold.owner),
        "owner": displayed_owner(hold.session, hold.owner),
    }
