"""Fires the timers of all Raft groups: elections, heartbeats and state machine deadlines.

The caller (a real node or the simulator) provides the clock, and calls `tick` at the time that
`next_tick_ms` returns.

A new leader continues from the time in the last log entry. While a state machine has a timer, the
leader of a quiet group therefore writes *checkpoints*: entries that only record the time. Without
them, each leader change would restart the timer (docs/internals/consensus.md#log-time).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from dss.base.levels import TIMERS_LEVEL
from dss.server.core.machine import due_bound_of
from dss.server.core.raft import effects as fx
from dss.server.core.raft.messages import NODE_HEARTBEAT
from dss.server.engine.group import NULL_SINK, Group

if TYPE_CHECKING:
    from dss.server.engine.engine import Engine

CHECKPOINT_EVERY_MS: Final = 2_000
"""How often the leader of a quiet Raft group logs the time while a timer is pending. A leader
change loses at most one and a half of these intervals.
"""


class Ticker:
    """Computes the next deadline across all Raft groups on this node, and fires due timers."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._contact_ms: dict[str, int] = {}
        self._node_heartbeat_ms = self._node_heartbeat_due_ms = 0
        self._checkpoint_due_ms = 0
        self._next_ms: int | None = None
        """The cached result of `next_tick_ms`, or None if all groups must be scanned again."""
        self.changed_groups: dict[Group, None] = {}
        """The groups whose deadlines may have changed since the last call of `next_tick_ms`."""

    def record_contact(self, peer: str) -> None:
        """Record that a message from `peer` has arrived, which shows that the peer is alive."""
        if self._engine.settings.quiesce_after:
            self._contact_ms[peer] = self._engine.hooks.now_ms()

    def tick(self) -> None:
        """Fire the Raft timers and state machine timers that are due.

        For a state machine timer, such as a lease expiry, the leader proposes a command.
        """
        self._next_ms = None
        now_ms = self._engine.hooks.now_ms()
        # All groups write their checkpoints in the same tick, so that they share one sync.
        if checkpoint_due := self._checkpoint_due_ms <= now_ms:
            self._checkpoint_due_ms = now_ms + CHECKPOINT_EVERY_MS
        for group in self._engine.groups.values():
            raft = group.raft
            if raft.next_deadline_ms <= now_ms:
                self._engine.push(group, fx.Tick())
            if (
                group.leaderless_since_ms is not None
                and self._engine.applier.leaderless_deadline_ms(group) <= now_ms
            ):
                self._engine.applier.on_leaderless_timeout(group, now_ms)
            if raft.role == "leader" and not (
                group.due_in_flight or self._engine.space.is_exhausted
            ):
                self._propose_due(group, now_ms, checkpoint_due)
        if self._engine.settings.quiesce_after and self._node_heartbeat_due_ms <= now_ms:
            self._check_quiescent_peers(now_ms)
        if self._engine.pending:
            self._engine.hooks.wake()

    def tick_heartbeats(self) -> bool:
        """Fire the heartbeat timers that are due. Return True if a group needs a cycle for that.

        After a long stall, a group's timer is left to `tick`. Its leader would otherwise step down
        for lack of the responses that it has not read yet.
        """
        engine, now_ms = self._engine, self._engine.hooks.now_ms()
        settings = engine.settings
        # `tick` sends the node heartbeat every one or two intervals, unless `tick` itself is late.
        if settings.quiesce_after and now_ms - self._node_heartbeat_ms > 2 * settings.heartbeat_ms:
            self._send_node_heartbeat(self._contact_ms, now_ms)
        stalled_ms, groups = now_ms - settings.election_min_ms, engine.groups.values()
        due = [group for group in groups if stalled_ms < group.raft.heartbeat_due_ms <= now_ms]
        for group in due:
            engine.push(group, fx.Tick())
        return bool(due)

    def _check_quiescent_peers(self, now_ms: int) -> None:
        """Send node-level heartbeats on behalf of idle Raft groups, and detect silent peers.

        An idle group suspends its Raft heartbeats. Instead, each peer node gets one heartbeat that
        covers all idle groups. If a peer has been silent for too long, the idle groups that depend
        on that peer resume their Raft heartbeats and election timers.
        """
        every_ms = self._engine.settings.heartbeat_ms
        self._node_heartbeat_due_ms = now_ms - now_ms % every_ms + every_ms
        cutoff_ms = now_ms - self._engine.settings.election_min_ms
        peers: dict[str, None] = {}
        for group in self._engine.groups.values():
            raft = group.raft
            if not raft.quiescent:
                continue
            watched = raft.membership.members if raft.role == "leader" else (raft.leader,)
            for peer in watched:
                if peer is None or peer == self._engine.node_id:
                    continue
                peers[peer] = None
                if self._contact_ms.get(peer, 0) < cutoff_ms:
                    self._engine.push(group, fx.Unquiesce())
        if self._engine.settings.skips_idle_heartbeat(now_ms, self._node_heartbeat_ms) and all(
            group.raft.quiescent or not group.members for group in self._engine.groups.values()
        ):
            return
        self._send_node_heartbeat(peers, now_ms)

    def _send_node_heartbeat(self, peers: Iterable[str], now_ms: int) -> None:
        self._node_heartbeat_ms = now_ms
        for peer in peers:
            self._engine.hooks.send(peer, NODE_HEARTBEAT)
        self._engine.hooks.flush()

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
        if group.level < TIMERS_LEVEL:
            return None
        offset_ms = self._engine.hooks.wall_offset_ms()
        wall_ms = None if offset_ms is None else now_ms + offset_ms
        return group.machine.clock_update(group.raft.log_ms(now_ms), wall_ms, own_ms)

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

    def next_tick_ms(self) -> int:
        """Return the monotonic time at which `tick` should run next, at most a second from now.

        This runs after every group commit, so it must be cheap. Only the first call after a `tick`
        examines all Raft groups. Later calls examine just the groups that have changed.
        """
        now_ms = self._engine.hooks.now_ms()
        groups: Iterable[Group] = self.changed_groups
        soonest = self._next_ms
        if soonest is None:
            groups, soonest = self._engine.groups.values(), now_ms + 1_000
        for group in groups:
            if (due_ms := self._due_ms(group, now_ms)) < soonest:
                soonest = due_ms
        self.changed_groups.clear()
        self._next_ms = soonest
        return soonest

    def _due_ms(self, group: Group, now_ms: int) -> int:
        """Return the monotonic time at which `group` next needs a tick."""
        raft = group.raft
        soonest = self._node_heartbeat_due_ms if raft.quiescent else raft.next_deadline_ms
        if group.leaderless_since_ms is not None:
            soonest = min(soonest, self._engine.applier.leaderless_deadline_ms(group))
        if raft.role == "leader" and not (group.due_in_flight or self._engine.space.is_exhausted):
            due_ms = due_bound_of(group.machine)
            if due_ms is not None and (at_ms := now_ms + due_ms - raft.log_ms(now_ms)) < soonest:
                soonest = at_ms
        return soonest
