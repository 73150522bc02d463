"""The Raft leader: commits, reads, membership changes, leader transfer and entry timestamps.

A `Leadership` object exists from the election until the step-down, so no leader state can leak from
one term into the next. Source: Raft thesis §3.5-3.6, §3.10, §4.1-4.2, §6.2 (check-quorum), §6.4.
"""

from collections.abc import Callable
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from dss.server.core.raft import effects as fx
from dss.server.core.raft import membership as members
from dss.server.core.raft import messages as msg
from dss.server.core.raft.messages import Configuration, Entry
from dss.server.core.raft.progress import PROBE, REPLICATE, SNAPSHOT, Progress
from dss.server.core.raft.reads import ReadRounds
from dss.server.core.raft.replication import Replication

if TYPE_CHECKING:
    from dss.server.core.raft.base import RaftBase

_MATCH: Final = attrgetter("match")
_READ_CONTEXT: Final = attrgetter("read_context")
_CONTACT_MS: Final = attrgetter("contact_ms")


class Leadership(Replication):
    """The leader's state for one term.

    The `on_*` methods handle events, and `finish` is called after a batch of events that has set
    `commit_dirty`, or left reads waiting.
    """

    __slots__ = (
        "_heartbeat_ms",
        "_idle_heartbeats",
        "_idle_last_index",
        "_log_clock_ms",
        "_log_ms_base",
        "heartbeat_due_ms",
        "noop_index",
        "reads",
        "transfer_until_ms",
    )

    def __init__(self, raft: RaftBase) -> None:
        super().__init__(raft)
        self._heartbeat_ms = 0  # When the last periodic heartbeat was sent.
        self._idle_heartbeats = 0  # Consecutive heartbeats at which the group was idle.
        self._idle_last_index = -1  # The last log index at the previous heartbeat.
        self.reads = ReadRounds()
        self.heartbeat_due_ms = self._next_heartbeat_ms()
        self.transfer_until_ms = 0
        self._log_ms_base = raft.log.last_log_ms
        self._log_clock_ms: int | None = None  # When this term's no-op was applied.
        self.noop_index = 0

    def begin_term(self) -> None:
        """Append this term's no-op entry, after a LEVEL entry if the feature level is too low.

        Commands, reads and timers all come after the no-op, so none is served at the lower level.
        A quorum commits the LEVEL entry, because nodes refuse peers that do not support it. The
        entry changes no member, so the rules of `_change_refusal` do not apply to it.
        """
        raft = self._raft
        if raft.membership.configuration.feature_level < raft.level_min:
            self._append(msg.LEVEL, members.encode_level(raft.level_min), self._log_ms_base)
        self.noop_index = self._append(msg.NOOP, b"", self._log_ms_base)

    def log_ms(self, now_ms: int) -> int:
        """Return the timestamp for a new log entry.

        Timestamps come from a clock that stops while the group has no leader. A new leader
        continues from the timestamp of the last entry in its log. The clock starts running again
        once the leader has applied the no-op entry that begins its term.
        """
        # Time without a leader does not count, because clients cannot renew leases during it.
        # Otherwise a healthy lock holder could lose its lock to a slow election.
        if self._log_clock_ms is None:
            return self._log_ms_base
        log_ms, last_ms = self._log_ms_base + now_ms - self._log_clock_ms, self._log.last_log_ms
        return log_ms if log_ms > last_ms else last_ms

    def finish(self) -> None:
        """After a batch of events, advance the commit index and send any ReadIndex heartbeats."""
        if self.commit_dirty:
            self._advance_commit()
            if self._raft.membership.learners and self._settings.promote_learners:
                self._promote_learners()
        # Reads wait until this term's no-op is committed. The previous leader may have committed
        # and acknowledged entry 9 while this node only knows of a commit index of 7, so a read now
        # would miss entry 9. Committing the no-op commits everything before it.
        if self.reads.waiting and self._raft.commit_index >= self.noop_index:
            self._begin_read_round()

    # --- proposals -------------------------------------------------------------------------

    def _append(self, kind: int, payload: bytes, log_ms: int) -> int:
        raft, log = self._raft, self._log
        index = log.last_index + 1
        entry = Entry(index, raft.term, kind, log_ms, payload)
        log.extend((entry,))
        raft.unwritten.append(entry)
        self._send_dirty = True
        if self._idle_heartbeats:  # The next heartbeat may have been omitted.
            self._idle_heartbeats = 0
            self.heartbeat_due_ms = min(self.heartbeat_due_ms, self._next_heartbeat_ms())
        if kind in (msg.CONFIGURATION, msg.LEVEL):
            raft.reconfigure(entry)
        return index

    def on_propose(self, event: fx.Propose) -> fx.Proposed | fx.Refused:
        raft, log = self._raft, self._log
        if self.transfer_target is not None:
            return fx.Refused(event.ref, "transferring", raft.leader)
        if raft.commit_index < log.last_index:
            uncommitted_bytes = log.bytes_between(raft.commit_index, log.last_index)
            if uncommitted_bytes > self._settings.max_uncommitted_bytes:
                return fx.Refused(event.ref, "overloaded", raft.leader)
        index = self._append(msg.COMMAND, event.payload, self.log_ms(raft.now_ms))
        return fx.Proposed(event.ref, index)

    def start_clock(self) -> None:
        """Let the log time run, because this term's no-op entry has been applied."""
        self._log_clock_ms = self._raft.now_ms

    # --- commit ----------------------------------------------------------------------------

    def _quorum_value(self, own: int, value_of: Callable[[Progress], int]) -> int:
        """Return the highest value that a quorum of voters has reached or exceeded.

        Each voter has one value, such as its last acknowledged log index. `own` is the leader's,
        and `value_of` returns a follower's.
        """
        reached = [own, *map(value_of, self._other_voters)]
        reached.sort()
        return reached[-self._raft.membership.quorum]

    def _advance_commit(self) -> None:
        """Commit the newest entry of this term that is durable on a quorum (§3.6.2)."""
        self.commit_dirty = False
        raft = self._raft
        index = self._quorum_value(raft.synced_index, _MATCH)
        # Entries of earlier terms are never committed by counting replicas (thesis fig. 3.7). With
        # five voters: S1 leads term 2, replicates entry 2 to S2 and crashes. S5 leads term 3,
        # appends a different entry 2 and crashes. S1 leads term 4 and replicates its old entry to
        # S3. Three nodes now have that entry, yet S5 can still win term 5 and overwrite it, because
        # its last term is newer. That becomes impossible once an entry of term 4 is on three disks,
        # which also commits all entries before it. This term's commands follow its no-op.
        if index > raft.commit_index and index >= self.noop_index:
            raft.commit_index = index
            if not self.thrift.eager and self.transfer_target is None:
                self.thrift.choose(raft, self.peers)

    # --- members ---------------------------------------------------------------------------

    def on_change_members(self, event: fx.ChangeMembers) -> None:
        raft, member = self._raft, event.member
        configuration = raft.membership.configuration
        code = self._remove_refusal(member) if event.remove else self._add_refusal(event)
        code = code or self._change_refusal()
        if code:
            raft.emit(fx.ChangeRefused(event.ref, code, raft.leader))
            return
        if event.remove:
            configuration = members.without(configuration, member.node_id)
        else:
            configuration = members.with_learner(configuration, member)
        raft.emit(fx.ChangeProposed(event.ref, self._reconfigure(configuration)))

    def on_raise_level(self, event: fx.RaiseLevel) -> None:
        """Append an entry that raises the Raft group's feature level (state machine version).

        Refuse the request if the members have changed since the caller checked that they all
        support the new level.
        """
        raft = self._raft
        configuration = raft.membership.configuration
        code = self._change_refusal()
        if not code and event.members != configuration.voters + configuration.learners:
            code = "other_members"
        if not code and event.level <= configuration.feature_level:
            code = "already_raised"
        if code:
            raft.emit(fx.ChangeRefused(event.ref, code, raft.leader))
            return
        payload = members.encode_level(event.level)
        index = self._append(msg.LEVEL, payload, self.log_ms(raft.now_ms))
        raft.emit(fx.ChangeProposed(event.ref, index))

    def _reconfigure(self, configuration: Configuration) -> int:
        payload = members.encode(configuration)
        return self._append(msg.CONFIGURATION, payload, self.log_ms(self._raft.now_ms))

    def _change_refusal(self) -> str:
        """Return the error code that forbids a configuration change now, or "" if it is allowed.

        Only one change may be uncommitted at a time (§4.1). A leader's first change must also wait
        until its no-op entry is committed. Otherwise two leaders could use configurations that
        differ by two changes, whose quorums might not overlap.
        """
        raft = self._raft
        if self.transfer_target is not None:
            return "transferring"
        if raft.commit_index < self.noop_index:
            return "not_ready"
        return "change_under_way" if raft.commit_index < raft.membership.index else ""

    def _add_refusal(self, event: fx.ChangeMembers) -> str:
        """Return the error code that forbids adding this member, or "" if it is allowed."""
        member, membership = event.member, self._raft.membership
        known = membership.members.get(member.node_id)
        if known is None:
            low = event.feature_level < membership.configuration.feature_level
            return "feature_level" if low else ""
        return "already_member" if known == member else "other_incarnation"

    def _remove_refusal(self, member: msg.Member) -> str:
        """Return the error code that forbids removing this member, or "" if it is allowed."""
        raft = self._raft
        if raft.membership.members.get(member.node_id) != member:
            return "not_member"
        if member.node_id == raft.node_id:
            return "is_leader"
        rest = [voter for voter in raft.membership.voters if voter != member.node_id]
        # A new leader initializes `contact_ms` to give every follower time to respond, so count
        # only followers that really have responded. Otherwise a stopped voter would appear to be
        # alive right after a leader transfer.
        others = [self.peers[voter] for voter in rest if voter != raft.node_id]
        recent = [p for p in others if raft.now_ms - p.contact_ms <= self._settings.election_max_ms]
        responsive = sum(p.has_responded for p in recent)
        if 1 + responsive >= len(rest) // 2 + 1:
            return ""
        return "not_ready" if any(not p.has_responded for p in recent) else "breaks_quorum"

    def _promote_learners(self) -> None:
        """Promote a learner to voter if it has caught up with the leader's log (§4.2.1).

        The learner must reach a target index within one election timeout. If it takes longer, it
        tries again with the current end of the log as its target.
        """
        raft = self._raft
        for node_id in raft.membership.learners:
            progress = self.peers[node_id]
            if progress.state != REPLICATE or progress.match < progress.round_target:
                continue
            took_ms = raft.now_ms - progress.round_began_ms
            if took_ms > self._settings.election_min_ms:
                progress.begin_round(self._log.last_index, raft.now_ms)
            elif not self._change_refusal():
                raft.add_trace(f"{node_id} has caught up")
                self._reconfigure(members.promoted(raft.membership.configuration, node_id))
                return

    # --- reads -----------------------------------------------------------------------------

    def on_read(self, event: fx.Read) -> None:
        if self.reads.count >= self._settings.max_pending_reads:
            self._raft.emit(fx.ReadFailed(event.ref, self._raft.leader))
        else:
            self.reads.add(event.ref)

    def _begin_read_round(self) -> None:
        self.reads.begin(self._raft.commit_index)
        self._confirm_reads()  # A sole voter is its own quorum.
        if self.reads.rounds:
            self._broadcast_heartbeat()

    def _confirm_reads(self) -> None:
        """Emit ReadReady for every read whose ReadIndex heartbeat a quorum has acknowledged."""
        context = self._quorum_value(self.reads.context, _READ_CONTEXT)
        for index, refs in self.reads.confirmed(context):
            for ref in refs:
                self._raft.emit(fx.ReadReady(ref, index))

    # --- time ------------------------------------------------------------------------------

    def _next_heartbeat_ms(self) -> int:
        """Return when the next heartbeat is due: at the next multiple of `heartbeat_ms`.

        All Raft groups on this node therefore send their heartbeats at the same moment.
        """
        now, every = self._raft.now_ms, self._settings.heartbeat_ms
        return now - now % every + every

    def on_tick(self) -> bool:
        """Send the heartbeats that are due. Return False if the leader must step down instead.

        The leader steps down when no quorum has responded for `election_max_ms` (check-quorum).
        """
        raft = self._raft
        now = raft.now_ms
        quorum_contact_ms = self._quorum_value(now, _CONTACT_MS)
        # If the leader's messages arrive but the responses do not, the followers never campaign,
        # and nothing can be committed until this leader steps down.
        if now - quorum_contact_ms > self._settings.election_max_ms:
            return False
        if self.transfer_target is not None and now >= self.transfer_until_ms:
            raft.add_trace(f"aborted the leader transfer to {self.transfer_target}")
            self.transfer_target = None
        self.heartbeat_due_ms = self._next_heartbeat_ms()
        if now >= self.thrift.reselect_ms:
            self.thrift.reset()
        self._idle_heartbeats = self._idle_heartbeats + 1 if self._is_idle() else 0
        if 0 < self._settings.quiesce_after <= self._idle_heartbeats:
            raft.quiescent = True
            self._idle_heartbeats = 0
        is_relaxed = self._idle_heartbeats > self._settings.relax_after
        if not (is_relaxed and self._settings.skips_idle_heartbeat(now, self._heartbeat_ms)):
            self._heartbeat_ms = now
            self._broadcast_heartbeat(quiesce=raft.quiescent)
        if is_relaxed and self._settings.skips_idle_heartbeat(self.heartbeat_due_ms, now):
            self.heartbeat_due_ms += self._settings.heartbeat_ms  # An omitted one needs no tick.
        return True

    def _is_idle(self) -> bool:
        """Return True if all followers are responsive and up to date, and no work is pending."""
        raft, last = self._raft, self._log.last_index
        before, self._idle_last_index = self._idle_last_index, last
        return (
            before == last
            and raft.applied_index == raft.synced_index == last
            and not self.reads.count
            and self.transfer_target is None
            and not raft.membership.learners
            and all(
                progress.state == REPLICATE
                and progress.match == last
                and raft.now_ms - progress.contact_ms < self._settings.election_min_ms // 2
                for progress in self.peers.values()
            )
        )

    def unquiesce(self) -> None:
        """Resume the heartbeats that were suspended while the Raft group was idle.

        Each follower is treated as if it had last responded half an election timeout ago. With an
        older time, the leader could step down for lack of a quorum before the followers can
        respond. With a newer time, it could suspend heartbeats again before they have responded.
        """
        now = self.heartbeat_due_ms = self._raft.now_ms
        for progress in self.peers.values():
            progress.contact_ms = now - self._settings.election_min_ms // 2

    def _broadcast_heartbeat(self, *, quiesce: bool = False) -> None:
        raft = self._raft
        context = self.reads.pending_context()
        for peer, progress in self.peers.items():
            # Beyond `match`, the follower may hold entries from a deposed leader at indexes that
            # are now committed. Given the full commit index, it would apply those stale entries.
            commit = min(progress.match, raft.commit_index)
            heartbeat = msg.Heartbeat(raft.group, raft.term, commit, context, quiesce)
            raft.send(peer, heartbeat)

    def on_heartbeat_response(self, progress: Progress, response: msg.HeartbeatResponse) -> None:
        now = self._raft.now_ms
        if progress.node_id in self._raft.membership.learners:
            self.commit_dirty = True  # Check again whether the learner can be promoted.
        if response.context > progress.read_context:
            progress.read_context = response.context
            self._confirm_reads()
        if progress.state == SNAPSHOT:
            if now - progress.snapshot_sent_ms >= self._settings.election_min_ms:
                self._send_chunk(progress, progress.snapshot_offset, is_retry=True)
        elif progress.state == PROBE:
            progress.probe_sent = False
            self._send_dirty = True
        elif progress.inflight:
            # If nothing was acknowledged between two heartbeats, either the follower's disk is slow
            # or requests were lost. An empty append finds out which.
            if progress.match == progress.match_at_heartbeat:
                self._send_empty_append(progress)
            progress.match_at_heartbeat = progress.match
        elif progress.match < self._log.last_index:
            self._send_dirty = True

    # --- leader transfer -------------------------------------------------------------------

    def on_transfer(self, event: fx.Transfer) -> None:
        """Start a leader transfer (§3.10).

        The leader refuses new proposals, brings the target up to date, and then tells it to
        campaign.
        """
        raft = self._raft
        if self.transfer_target is not None:
            return
        voters = [p for p in self.peers.values() if p.node_id in raft.membership.voters]
        if event.target is not None:
            voters = [p for p in voters if p.node_id == event.target]
        if not voters:
            return
        target = max(voters, key=lambda p: (p.match, p.contact_ms))
        self.transfer_target = target.node_id
        self.transfer_until_ms = raft.now_ms + self._settings.election_max_ms
        raft.add_trace(f"started a leader transfer to {target.node_id}")
        self.thrift.reset()
        self._send_dirty = True
        if target.match == self._log.last_index:
            raft.send(target.node_id, msg.TimeoutNow(raft.group, raft.term))
