"""Fires the timers of all Raft groups: elections, heartbeats and state machine deadlines.

The caller (a real node or the simulator) provides the clock, and calls `tick` at the time that
`next_tick_ms` returns.

A heap holds the time of each group's next *visit*, so a tick does not touch the other groups. The
rule is that **a group's visit is never later than its earliest deadline**. An early visit does
nothing but schedule the next one. A deadline that moves back, as an election timer does at each
heartbeat, therefore needs no heap operation. The simulator checks the rule.

A new leader continues from the time in the last log entry. While a state machine has a timer, the
leader of a quiet group therefore writes *checkpoints*: entries that only record the time. Without
them, each leader change would restart the timer (docs/internals/consensus.md#log-time).
"""

from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, Any, Final

import msgspec

from dss.server.common.periodic import next_multiple
from dss.server.core.machine import due_bound_of
from dss.server.core.raft import effects as fx
from dss.server.core.raft.base import NEVER_MS
from dss.server.engine.group import NULL_SINK, Group
from dss.server.engine.idle_groups import IdleGroups

if TYPE_CHECKING:
    from dss.server.engine.engine import Engine

CHECKPOINT_EVERY_MS: Final = 2_000
"""How often the leader of a quiet Raft group logs the time while a timer is pending. A leader
change loses at most one and a half of these intervals.
"""
TICK_MS_MAX: Final = 1_000
"""The longest time between two ticks. The upkeep of the payload files relies on it."""
ENTRIES_PER_GROUP_MAX: Final = 4
"""The heap is rebuilt without its stale entries when it has more than this many per group."""


class _Visit(msgspec.Struct):
    """The next visit of one group. A heap entry is stale unless it has the time `at_ms`."""

    at_ms: int = NEVER_MS
    applied_index: int = -1
    """The state of the leader's machine whose timers `at_ms` includes, or -1 if there is none."""
    timer_log_ms: int = NEVER_MS
    """The log time of the earliest of those timers."""


class Ticker:
    """Keeps the deadlines of all Raft groups on this node, and fires the timers that are due.

    Attributes:
        changed_groups: the groups that have stepped or applied entries since they were scheduled.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.changed_groups: dict[Group, None] = {}
        self._idle = IdleGroups(engine)
        self._visits: dict[int, _Visit] = {}
        self._heap: list[tuple[int, int]] = []
        """The visits, as (time, group id)."""
        self._timed: dict[int, None] = {}
        """The groups that this node may lead, and whose state machines may have a timer."""
        self._checkpoint_due_ms = 0
        self._wall_offset_ms: int | None = None
        self._latest_ms: int | None = None
        """The latest time for the next tick, or None before the first."""

    def record_contact(self, peer: str) -> None:
        """Record that a message from `peer` has arrived, which shows that the peer is alive."""
        self._idle.contact_ms[peer] = self._engine.hooks.now_ms()

    def idle_groups(self) -> IdleGroups:
        """Return the current division of the groups into active and idle ones."""
        self._schedule_changed()
        return self._idle

    # --- firing --------------------------------------------------------------------------

    def tick(self) -> None:
        """Fire the Raft timers and state machine timers that are due.

        For a state machine timer, such as a lease expiry, the leader proposes a command.
        """
        engine = self._engine
        self._schedule_changed()
        now_ms = engine.hooks.now_ms()
        self._latest_ms = next_multiple(now_ms, TICK_MS_MAX)
        due = self._pop_due(now_ms)
        # All groups write their checkpoints in the same tick, so that they share one sync.
        if checkpoint_due := self._checkpoint_due_ms <= now_ms:
            self._checkpoint_due_ms = next_multiple(now_ms, CHECKPOINT_EVERY_MS)
        if self._timed:
            before_ms, self._wall_offset_ms = self._wall_offset_ms, engine.hooks.wall_offset_ms()
            if checkpoint_due:
                self._timed = dict.fromkeys(filter(self._has_timer, self._timed))
            if checkpoint_due or before_ms != self._wall_offset_ms:
                due |= self._timed
        for gid in due:
            self._visit(engine.groups[gid], now_ms, checkpoint_due)
        if engine.settings.quiesce_after and self._idle.due_ms <= now_ms:
            self._idle.check_peers(now_ms)
        if engine.pending:
            engine.hooks.wake()

    def tick_heartbeats(self) -> bool:
        """Fire the heartbeat timers that are due. Return True if a group needs a cycle for that.

        After a long stall, a group's timer is left to `tick`. Its leader would otherwise step down
        for lack of the responses that it has not read yet.
        """
        engine, now_ms = self._engine, self._engine.hooks.now_ms()
        idle = self.idle_groups()
        if engine.settings.quiesce_after:
            idle.send_overdue_heartbeat(now_ms)
        stalled_ms, groups = now_ms - engine.settings.election_min_ms, idle.active.values()
        due = [group for group in groups if stalled_ms < group.raft.heartbeat_due_ms <= now_ms]
        for group in due:
            engine.push(group, fx.Tick())
        return bool(due)

    def _has_timer(self, gid: int) -> bool:
        group = self._engine.groups[gid]
        raft = group.raft
        return raft.role == "leader" and group.machine.checkpoint(raft.log.last_log_ms) is not None

    def _pop_due(self, now_ms: int) -> dict[int, None]:
        due: dict[int, None] = {}
        while self._heap and self._heap[0][0] <= now_ms:
            at_ms, gid = heappop(self._heap)
            if self._visits[gid].at_ms == at_ms:
                self._visits[gid].at_ms = NEVER_MS
                due[gid] = None
        return due

    def _visit(self, group: Group, now_ms: int, checkpoint_due: bool) -> None:
        engine, raft = self._engine, group.raft
        self._visits[group.gid].applied_index = -1
        self.changed_groups[group] = None
        if raft.next_deadline_ms <= now_ms:
            engine.push(group, fx.Tick())
        if (
            group.leaderless_since_ms is not None
            and engine.applier.leaderless_deadline_ms(group) <= now_ms
        ):
            engine.applier.on_leaderless_timeout(group, now_ms)
        if raft.role == "leader" and self._may_propose(group):
            self._propose_due(group, now_ms, checkpoint_due)

    def _may_propose(self, group: Group) -> bool:
        """Return True if the leader of `group` may propose a command for a timer now."""
        engine = self._engine
        is_replaying_old_log = group.machine.level < engine.level_min
        return not (group.due_in_flight or engine.space.is_exhausted or is_replaying_old_log)

    def _propose_due(self, group: Group, now_ms: int, checkpoint_due: bool) -> None:
        due_ms = due_bound_of(group.machine)
        if due_ms is None and not checkpoint_due:
            return
        log_ms = group.raft.log_ms(now_ms)
        is_quiet = log_ms - group.raft.log.last_log_ms >= CHECKPOINT_EVERY_MS // 2
        if due_ms is not None and due_ms <= log_ms and (commands := group.machine.due(log_ms)):
            self._propose(group, commands)
        # Any proposal also updates the wall clock, by which a timer may already be due.
        elif (checkpoint_due and is_quiet) or self.clock_update(group, now_ms) is not None:
            self._checkpoint(group)

    def _checkpoint(self, group: Group) -> None:
        """Propose an entry that records the time, unless the group has no timer."""
        command = group.machine.checkpoint(group.raft.log.last_log_ms)
        if command is not None:
            self._propose(group, [command])

    def clock_update(self, group: Group, now_ms: int, own_ms: int = 0) -> Any | None:
        """Return the command that corrects the group's wall clock at `now_ms`, if it needs one."""
        if group.wall_clock is None:
            return None
        offset_ms = self._engine.hooks.wall_offset_ms()
        wall_ms = None if offset_ms is None else now_ms + offset_ms
        return group.wall_clock.clock_update(group.raft.log_ms(now_ms), wall_ms, own_ms)

    def _propose(self, group: Group, commands: list[Any]) -> None:
        encode = group.machine.codec.encode_item
        group.due_in_flight = True
        self._engine.propose(
            group.gid,
            [0] * len(commands),
            b"".join([encode(0, command) for command in commands]),
            commands,
            NULL_SINK,
        )

    # --- scheduling ----------------------------------------------------------------------

    def next_tick_ms(self) -> int:
        """Return the monotonic time at which `tick` should run next, at most a second from now.

        This runs after every group commit, so it examines only the groups that have changed.
        """
        if self.changed_groups:
            self._schedule_changed()
        soonest = self._latest_ms
        if soonest is None:
            soonest = self._latest_ms = next_multiple(self._engine.hooks.now_ms(), TICK_MS_MAX)
        if self._heap and self._heap[0][0] < soonest:
            soonest = self._heap[0][0]
        idle = self._idle
        # While idle groups have timers, these ticks also notice a change of the wall clock.
        needs_checks = idle.peers or self._timed
        if needs_checks and idle.due_ms < soonest and self._engine.settings.quiesce_after:
            soonest = idle.due_ms
        return soonest

    def _schedule_changed(self) -> None:
        """Move the visits of the changed groups forward, where their deadlines require it."""
        active = self._idle.active
        for group in self.changed_groups:
            gid, raft = group.gid, group.raft
            if raft.quiescent or not group.members or active.get(gid) is not group:
                self._idle.update(group)
                self._visits.setdefault(gid, _Visit())
            visit = self._visits[gid]
            due_ms = raft.next_deadline_ms
            if raft.role != "leader":
                visit.applied_index = -1
                if group.leaderless_since_ms is not None:
                    leaderless_ms = self._engine.applier.leaderless_deadline_ms(group)
                    due_ms = min(due_ms, leaderless_ms, self._next_poll_ms())
            elif visit.applied_index != group.applied_index:
                self._timed[gid] = None
                machine_ms = self._machine_due_ms(group, visit)
                due_ms = machine_ms if machine_ms < due_ms else due_ms
            if due_ms < visit.at_ms:
                self._push(gid, due_ms)
        self.changed_groups.clear()

    def _machine_due_ms(self, group: Group, visit: _Visit) -> int:
        """Return the monotonic time of a leader's next timer, unless `visit` includes it."""
        if not self._may_propose(group):
            return self._next_poll_ms()
        # Only an applied entry can bring a timer forward.
        if visit.applied_index < 0:
            visit.timer_log_ms = NEVER_MS
        visit.applied_index = group.applied_index
        due_ms = due_bound_of(group.machine)
        if due_ms is None or due_ms >= visit.timer_log_ms:
            return NEVER_MS
        visit.timer_log_ms = due_ms
        now_ms = self._engine.hooks.now_ms()
        return now_ms + due_ms - group.raft.log_ms(now_ms)

    def _next_poll_ms(self) -> int:
        """Return the time of the next heartbeat, for a deadline that can change without notice."""
        return next_multiple(self._engine.hooks.now_ms(), self._engine.settings.heartbeat_ms)

    def _push(self, gid: int, due_ms: int) -> None:
        # Most deadlines move back before they are reached. A visit at the time of the last idle
        # heartbeat before the deadline finds that out without a wake-up of its own.
        shared_ms = due_ms - due_ms % (2 * self._engine.settings.heartbeat_ms)
        at_ms = shared_ms if shared_ms > self._engine.hooks.now_ms() else due_ms
        self._visits[gid].at_ms = at_ms
        heappush(self._heap, (at_ms, gid))
        if len(self._heap) > ENTRIES_PER_GROUP_MAX * len(self._visits):
            self._heap = [(v.at_ms, key) for key, v in self._visits.items() if v.at_ms < NEVER_MS]
            heapify(self._heap)
