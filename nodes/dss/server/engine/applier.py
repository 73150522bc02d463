"""Applies committed entries to the state machines, and responds to this node's requests."""

import itertools
import logging
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from dss.base import limits
from dss.base.limits import KIB
from dss.server.core.machine import PENDING, effort_of
from dss.server.core.raft import effects as fx
from dss.server.core.raft import membership as members
from dss.server.core.raft.messages import COMMAND, CONFIGURATION, LEVEL, NOOP, Entry
from dss.server.engine import levels
from dss.server.engine.group import NULL_SINK, Group, Proposal
from dss.server.engine.ports import Sink

if TYPE_CHECKING:
    from dss.server.engine.engine import Engine

log = logging.getLogger("dss.raft")

APPLY_STEP_EFFORT: Final = 10_000
"""How many queue messages a state machine may lease or acknowledge before it yields to the event
loop.
"""
APPLY_STEP_BYTES: Final = 128 * KIB
"""How much payload a group applies before it yields to the event loop (at least one whole entry).

This is about 1,000 small messages. Yielding lets a node respond to its peers while it replays a
long log.
"""
WAITS_LEADERLESS_MS: Final = 5_000
"""How long a waiting request, such as a lock acquire, stays open while its Raft group has no
leader.

The wait is replicated, so the next leader can complete it. This is longer than an election and
shorter than a client's timeout.
"""


class Applier:
    """Applies committed entries and delivers their results, for all Raft groups of a node.

    Attributes:
        sinks: the destinations, such as client streams, that have buffered responses to flush.
        submissions_completed: how many batches of client requests have been applied since the
            current group commit began.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.sinks: dict[Sink, None] = {}
        self.submissions_completed = 0
        self.entries_applied = 0
        self.commands_applied = 0

    def flush(self) -> None:
        """Send the buffered responses of every client stream, HTTP handler and peer link."""
        sinks, self.sinks = self.sinks, {}
        for sink in sinks:
            sink.flush()

    def apply(self, group: Group) -> None:
        """Apply the group's committed entries and respond, with pauses to keep heartbeats on time.

        The method pauses at the first of these limits:

        * BATCH_ITEMS_MAX commands
        * APPLY_STEP_BYTES of payload
        * APPLY_STEP_EFFORT queue messages leased or acknowledged

        It continues on the next event loop iteration, even while a thread is syncing the WAL.
        """
        if group.encoding_snapshot:
            return  # The snapshotter resumes applying when it has finished.
        entries, group.to_apply = group.to_apply, []
        machine = group.machine
        applied = False
        pause_at = self.commands_applied + limits.BATCH_ITEMS_MAX
        pause_at_bytes = group.applied_bytes + APPLY_STEP_BYTES
        checks_effort = len(entries) > 1 and hasattr(machine, "effort")
        pause_at_effort = effort_of(machine) + APPLY_STEP_EFFORT if checks_effort else 0
        for entry in entries:
            if applied and (
                self.commands_applied >= pause_at
                or group.applied_bytes >= pause_at_bytes
                or (checks_effort and effort_of(machine) >= pause_at_effort)
            ):
                group.to_apply = entries[entries.index(entry) :]
                self._engine.hooks.soon(partial(self._resume_applying, group))
                break
            if entry.index != group.applied_index + 1:
                if entry.index <= group.applied_index:
                    continue  # A snapshot installed in this cycle already covers the entry.
                raise AssertionError(
                    f"group {group.gid}: applied {group.applied_index}, then {entry.index}"
                )
            if entry.kind == COMMAND:
                self._apply_commands(group, entry)
            elif entry.kind == NOOP:
                machine.leader_changed(entry.index, entry.log_ms)
                # The leader's log time starts once the core learns that its no-op is applied.
                self._engine.mark_dirty(group)
            elif entry.kind in (CONFIGURATION, LEVEL):
                self._apply_configuration(group, entry)
            else:
                raise levels.unknown_kind(group.gid, entry)
            group.applied_index = entry.index
            group.applied_log_ms = entry.log_ms
            group.entries_since_snapshot += 1
            group.applied_bytes += len(entry.payload)
            applied = True
            self.entries_applied += 1
        if not applied:
            return
        for wake in machine.take_wakes():
            waiting = group.waits.resolve(wake)
            if waiting is not None:
                sink, rid = waiting
                sink.respond(rid, wake.status, wake.body)
                self.sinks[sink] = None
        if group.read_waiters:
            self.release_reads(group)
        self._engine.hooks.applied(group.gid)
        if self.sinks:
            self.flush()  # Respond first, because a snapshot may follow.
        group.inbox.append(fx.Applied(group.applied_index))
        self._engine.ticker.changed_groups[group] = None
        if group.raft.commit_index > group.applied_index or group.raft.quiescent:
            # Step the core now. It emits a bounded number of entries at a time, and a quiescent
            # group has no upcoming step that would deliver the Applied event.
            self._engine.mark_dirty(group)
        self._engine.snapshotter.take_if_due(group)
        if self._engine.payloads.groups:
            self._engine.payloads.spill_if_due(group)

    def _resume_applying(self, group: Group) -> None:
        self.apply(group)
        if self._engine.pending:
            self._engine.hooks.wake()

    def _apply_commands(self, group: Group, entry: Entry) -> None:
        proposal = group.proposals.pop(entry.index, None)
        machine = group.machine
        if proposal is None or proposal.term != entry.term:
            # No local request waits for this entry: this node is a follower, or another leader's
            # entry replaced the local proposal at this index.
            commands = machine.codec.decode(entry.payload)
            group.has_old_data |= machine.level < self._engine.level_min
            self.commands_applied += len(commands)
            # A state machine's optional `replay` is an `apply` that builds no results.
            getattr(machine, "replay", machine.apply)(entry.index, entry.log_ms, commands)
            if proposal is not None:
                self._fail_indeterminate(proposal)
            return
        self.commands_applied += len(proposal.commands)
        self.submissions_completed += len(proposal.sinks)
        results = machine.apply(entry.index, entry.log_ms, proposal.commands)
        position = 0
        rids = proposal.rids
        for count, sink in proposal.sinks:
            if sink is NULL_SINK:
                group.due_in_flight = False
                position += count
                continue
            self.sinks[sink] = None
            for result in results[position : position + count]:
                if result is PENDING:
                    group.waits.add((entry.index, position), sink, rids[position])
                else:
                    sink.respond(rids[position], result[0], result[1])
                position += 1

    def _apply_configuration(self, group: Group, entry: Entry) -> None:
        group.configuration = members.apply_change(group.configuration, entry)
        level = group.configuration.feature_level
        if level != group.machine.level:
            assert level > group.machine.level, f"group {group.gid} dropped to level {level}"
            group.machine.set_level(entry.index, entry.log_ms, level)
            log.info("group %d: feature level %d as of index %d", group.gid, level, entry.index)
        term, done = group.changes.pop(entry.index, (entry.term, None))
        if done is not None:
            done("" if term == entry.term else "indeterminate")

    def release_reads(self, group: Group) -> None:
        waiting, group.read_waiters = group.read_waiters, []
        for index, done in waiting:
            if group.applied_index >= index:
                done(self._engine.node_id, True)
            else:
                group.read_waiters.append((index, done))

    def _fail_indeterminate(self, proposal: Proposal) -> None:
        body = {
            "code": "indeterminate",
            "message": "the leader changed before the write was committed: it may or may not take "
            "effect; read the state, or retry if the write is idempotent",
        }
        self._respond_all(proposal, 504, body)

    def _respond_all(self, proposal: Proposal, status: int, body: Any) -> None:
        rids = iter(proposal.rids)
        for count, sink in proposal.sinks:
            self.sinks[sink] = None
            for rid in itertools.islice(rids, count):
                sink.respond(rid, status, body)

    def abandon(self) -> None:
        """Fail all outstanding requests at shutdown. The engine must not run afterwards."""
        for group in self._engine.groups.values():
            self._abandon(group, "is stopping")
        self.flush()

    def abandon_group(self, group: Group) -> None:
        """Fail the outstanding requests of a group that this node is leaving."""
        self._abandon(group, f"has left group {group.gid}")
        self.flush()

    def fail_writes(self, reason: str) -> None:
        """Fail the writes and waits that a stalled sync holds up. The engine can continue later."""
        for group in self._engine.groups.values():
            self._refuse_pending(group, reason)
            self.fail_from(group, 0)
            self._fail_waits(group)
            group.due_in_flight = False
        self.flush()

    def _refuse_pending(self, group: Group, reason: str) -> None:
        refusal = {
            "code": "unavailable",
            "message": f"{self._engine.node_id} {reason}; nothing was done",
        }
        pending, group.pending = group.pending, []
        for proposal in pending:
            self._respond_all(proposal, 503, refusal)

    def _abandon(self, group: Group, reason: str) -> None:
        self._refuse_pending(group, reason)
        unplaced, group.proposals_by_ref = group.proposals_by_ref, {}
        for proposal in unplaced.values():
            self._fail_indeterminate(proposal)
        self.fail_from(group, 0)
        self._fail_waits(group)
        self._fail_reads(group, None)
        refs, group.changes_by_ref = group.changes_by_ref, {}
        for change in refs.values():
            change("indeterminate")
        reads, group.reads = group.reads, {}
        for done in reads.values():
            done(None, False)

    def role_changed(self, group: Group, effect: fx.RoleChanged) -> None:
        """Call the `role_changed` hook, and fail pending reads if this node is not the Raft leader.

        A deposed leader does not fail its proposals yet, because the next leader usually commits
        them. A proposal gets its result when this node applies an entry with the proposal's index
        and term. It fails only if its entry is overwritten or no leader is elected in time. Blocked
        requests of this node's own clients, such as lock waits, also survive leader changes (see
        waits.py).
        """
        if effect.role != "leader":
            group.due_in_flight = False
            self._fail_reads(group, effect.leader)
        if effect.leader is not None:
            group.leaderless_since_ms = None
        elif group.leaderless_since_ms is None:
            group.leaderless_since_ms = self._engine.hooks.now_ms()
        self._engine.hooks.role_changed(
            group.gid, effect.role, effect.term, effect.leader, effect.reason
        )

    def leaderless_deadline_ms(self, group: Group) -> int:
        """Return the time at which a group without a leader fails its outstanding requests."""
        assert group.leaderless_since_ms is not None
        after_ms = self._engine.settings.election_max_ms
        if group.waits and not group.proposals and not group.changes:
            # Blocked requests are already committed, so any future leader has them and they can
            # wait longer.
            after_ms = max(after_ms, WAITS_LEADERLESS_MS)
        return group.leaderless_since_ms + after_ms

    def on_leaderless_timeout(self, group: Group, now_ms: int) -> None:
        """Fail the proposals of a Raft group that has had no leader for too long.

        Requests that are committed but still waiting, for example for a lock, have a longer
        timeout. They fail only once the group has had no leader for WAITS_LEADERLESS_MS.
        """
        self.fail_from(group, 0)
        if not group.waits or self.leaderless_deadline_ms(group) <= now_ms:
            self.fail_in_flight(group)
        elif self.sinks:
            self._engine.hooks.wake()

    def fail_from(self, group: Group, index: int) -> None:
        """Report an unknown outcome for the proposals and member changes from log `index` on."""
        for at in [at for at in group.proposals if at >= index]:
            self._fail_indeterminate(group.proposals.pop(at))
        for at in [at for at in group.changes if at >= index]:
            group.changes.pop(at)[1]("indeterminate")

    def fail_in_flight(self, group: Group) -> None:
        """Report an unknown outcome for the Raft group's unfinished requests.

        These are the proposals that are in the log but not applied, and the requests that are still
        waiting, for example for a lock.
        """
        group.leaderless_since_ms = None
        self.fail_from(group, 0)
        self._fail_waits(group)
        if self.sinks:
            self._engine.hooks.wake()  # The next cycle flushes the sinks.

    def _fail_waits(self, group: Group) -> None:
        body = {
            "code": "indeterminate",
            "message": "this node lost contact with its peers while the request was waiting, and "
            "the request may still be granted; retry it: it keeps its position in the wait queue "
            "if it still has one",
        }
        for sink, rid in group.waits.take_all():
            sink.respond(rid, 504, body)
            self.sinks[sink] = None

    def _fail_reads(self, group: Group, leader: str | None) -> None:
        readers, group.read_waiters = group.read_waiters, []
        for _, done in readers:
            done(leader, False)
