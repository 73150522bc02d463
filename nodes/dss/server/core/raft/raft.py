"""One member of a Raft group, as a pure state machine: `step(events, now_ms) -> effects`.

Events are inputs, such as received messages. Effects are the I/O that the caller must perform, such
as sending a message. effects.py states the caller's contract. Three more rules apply:

* A `Tick` is handled after all other events of its step, so a response that arrives just in time
  prevents the timeout.
* When a `StoreChunk` effect completes a snapshot, the caller must install the snapshot before it
  steps the group again. `SnapshotInstalled` must be the first event of that next step.
* `SnapshotInstalled(index)` means that the state machine is now at `index`, even if it had applied
  later entries before. The core then emits the committed entries after `index` again.

Source: Raft thesis (Ongaro 2014) §3, §4.2, §6.4, §9.6, §10.2; etcd-io/raft for the corner cases.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from dss.base.limits import KIB
from dss.server.core.raft import effects as fx
from dss.server.core.raft import messages as msg
from dss.server.core.raft.base import CANDIDATE, FOLLOWER, LEADER, LEARNER, NEVER_MS, PRE_CANDIDATE
from dss.server.core.raft.follower import Follower
from dss.server.core.raft.log import SnapshotMeta
from dss.server.core.raft.messages import Entry

DEFERRED_APPLY_BYTES_MAX: Final = 4 * KIB
"""A follower batches small committed entries up to this size before it applies them. A larger batch
would delay its response to the next append request.
"""

__all__ = ["NEVER_MS", "Raft"]


class Raft(Follower):
    """One member of a Raft group. Callers change its state only through `step`.

    Args:
        group: the group's id, which every message carries.
        node_id: this node's id.
        incarnation: the random id of this node's data directory. If the configuration lists the
            node with a different directory id, the node is not a member. An empty string matches
            any id.
        configuration: the members according to the snapshot or the bootstrap record.
        term, voted_for: the recovered hard state.
        snapshot: the latest durable snapshot, already restored into the state machine.
        entries: the recovered log. It may overlap the snapshot, but must not leave a gap after it.
        rng: the source of the random election timeouts.
        now_ms: the monotonic time.
    """

    def _bind_handlers(self) -> None:
        self._event_handlers: dict[type, Callable[[Any], None]] = {
            fx.Receive: self._on_receive,
            fx.Propose: self._on_propose,
            fx.Read: self._on_read,
            fx.Tick: self._on_tick,
            fx.Synced: self._on_synced,
            fx.Applied: self._on_applied,
            fx.Transfer: self._on_transfer,
            fx.ChangeMembers: self._on_change_members,
            fx.RaiseLevel: self._on_raise_level,
            fx.Backoff: self._on_backoff,
            fx.Unquiesce: self._on_unquiesce,
            fx.LinkChanged: self._on_link_changed,
            fx.SnapshotTaken: self._on_snapshot_taken,
            fx.TrimLog: self._on_trim_log,
            fx.SnapshotInstalled: self._on_snapshot_installed,
        }
        self._message_handlers: dict[type, Callable[[str, Any], None]] = {
            msg.VoteRequest: self._on_vote_request,
            msg.VoteResponse: self._on_vote_response,
            msg.AppendRequest: self._on_append_request,
            msg.AppendResponse: self._on_response,
            msg.Heartbeat: self._on_heartbeat,
            msg.HeartbeatResponse: self._on_response,
            msg.SnapshotChunk: self._on_snapshot_chunk,
            msg.SnapshotResponse: self._on_response,
            msg.TimeoutNow: self._on_timeout_now,
        }

    # --- read-only interface ---------------------------------------------------------------

    @property
    def next_deadline_ms(self) -> int:
        """The time at which the core next needs a Tick, or NEVER_MS if no timer is running."""
        if self.quiescent:
            return NEVER_MS
        leading = self._leading
        if leading is not None:
            heartbeat_ms, batch_ms = leading.heartbeat_due_ms, leading.thrift.due_ms
            return heartbeat_ms if heartbeat_ms < batch_ms else batch_ms
        passive = self.role == LEARNER or self.removed_at
        return NEVER_MS if passive else self._election_ms

    @property
    def heartbeat_due_ms(self) -> int:
        """The time of the leader's next heartbeat, or NEVER_MS if this node sends none."""
        leading = self._leading
        return NEVER_MS if leading is None or self.quiescent else leading.heartbeat_due_ms

    @property
    def snapshot_in_transfer(self) -> int | None:
        """The index of the oldest snapshot being sent to a follower, or None.

        The file of that snapshot must not be deleted.
        """
        return self._leading.snapshot_in_transfer() if self._leading is not None else None

    @property
    def replicated_index(self) -> int:
        """The index up to which log entries can be dropped without affecting any follower.

        On the leader, this is the last index that the slowest follower has acknowledged. Followers
        that need a snapshot anyway are ignored. On any other node, it is the last index of the log.
        """
        if self._leading is None:
            return self.log.last_index
        matches = (progress.match for progress in self._leading.peers.values())
        # A follower that is behind the start of the log needs a snapshot anyway.
        useful = (match for match in matches if match >= self.log.base_index)
        return min(useful, default=self.log.last_index)

    def is_transferring(self) -> bool:
        """Return True while this leader refuses proposals, because it is transferring its role."""
        return self._leading is not None and self._leading.transfer_target is not None

    def follower_lags(self) -> dict[str, int]:
        """Return how many committed entries each follower lacks. Only a leader knows this."""
        peers = self._leading.peers if self._leading is not None else {}
        return {peer: max(0, self.commit_index - each.match) for peer, each in peers.items()}

    def has_silent_follower(self, since_ms: int) -> bool:
        """Return True if this leader has waited for a follower's response since `since_ms`."""
        peers = self._leading.peers if self._leading is not None and not self.quiescent else {}
        return any(each.contact_ms < since_ms or not each.has_responded for each in peers.values())

    def needs_no_write(self, event: fx.Event) -> bool:
        """Return True if `event` cannot cause a WAL write, or a message that must follow a sync.

        Such events may be stepped while a sync is running, ahead of the group's other events.
        """
        kind = type(event)
        if type(event) is fx.Receive:
            if event.message.term != self.term:
                return False
            if type(event.message) is msg.Heartbeat:
                return event.peer == self.leader
            is_listed = type(event.message) in (msg.AppendResponse, msg.HeartbeatResponse)
        else:
            is_listed = kind in (fx.Synced, fx.Applied, fx.Tick, fx.Read)
        # In any step, a leader may append the entry that promotes a learner.
        return is_listed and self.role == LEADER and not self.membership.learners

    def status(self) -> dict[str, Any]:
        """Return this group's entry in the `groups` list of GET /v1/raft/status."""
        is_member = self.membership.is_member
        return {
            "group_id": self.group,
            "term": self.term,
            "voted_for": self.voted_for,
            "role": self.role,
            "leader": self.leader,
            "commit_index": self.commit_index,
            "applied_index": self.applied_index,
            "last_index": self.log.last_index,
            "last_log_index": self.log.last_index,
            "last_log_term": self.log.last_term,
            "synced_index": self.synced_index,
            "snapshot_index": self.log.snapshot.index if self.log.snapshot else 0,
            "voters": list(self.membership.voters),
            "learners": list(self.membership.learners),
            "peers": self._leading.peers_status() if self._leading is not None else {},
            "elections": dict(self.counters),
            "backoff_ms": self.backoff_ms,
            "quiescent": self.quiescent,
            "removed": bool(self.removed_at or (self.membership.members and not is_member)),
        }

    def check_invariants(self) -> None:
        """Raise AssertionError, with the trace of recent events, if an invariant is violated."""
        try:
            self._check()
        except AssertionError as error:
            raise self._with_trace(error) from error

    def _with_trace(self, error: AssertionError) -> AssertionError:
        lines = [f"{self.node_id}, group {self.group}, term {self.term}: {error}", *self.trace]
        return type(error)("\n".join(lines))

    def _check(self) -> None:
        log = self.log
        log.check_invariants()
        assert self.applied_index <= self._applying_index <= self.commit_index <= log.last_index
        assert log.base_index <= self.applied_index, "compacted unapplied entries"
        assert self.synced_index <= log.last_index
        assert log.last_term <= self.term
        assert not self.unwritten
        assert (self.role == LEADER) == (self.leader == self.node_id)
        if self.role in (CANDIDATE, LEADER):
            assert self.voted_for == self.node_id
            assert self.membership.is_voter
        assert self.membership.is_voter != (self.role == LEARNER)
        assert (self._leading is not None) == (self.role == LEADER)
        if self._leading is not None:
            self._leading.check_invariants()

    # --- step ------------------------------------------------------------------------------

    def step(self, events: Sequence[fx.Event], now_ms: int) -> list[fx.Effect]:
        """Process a batch of events and return the effects to execute, in order.

        Raises:
            AssertionError: an invariant is violated, and the node must stop. The message ends with
                the trace of recent events.
        """
        out: list[fx.Effect] = []
        self._out = out
        self.now_ms = now_ms
        self._state_saved = self._apply_paused = False
        handlers = self._event_handlers
        try:
            for event in events:
                handlers[type(event)](event)
            if self._tick_due:
                self._tick_due = False
                self._fire_due()
            leading = self._leading
            if leading is not None and (leading.commit_dirty or leading.reads.waiting):
                leading.finish()
            unwritten = self.unwritten
            written: tuple[Entry, ...] = ()
            if unwritten:
                written = tuple(unwritten)
                unwritten.clear()
                out.append(fx.Append(written))
            if leading is not None:
                leading.replicate(written)
            if self._ack_index >= 0:
                self._send_ack()
            if self.commit_index > self._applying_index and not (written and self._defers_apply()):
                self._emit_apply()
        except AssertionError as error:
            raise self._with_trace(error) from error
        return out

    def _defers_apply(self) -> bool:
        """Return True if a follower that has just appended should apply its entries later.

        No commit waits for a follower to apply, and small entries take far less CPU time in a
        batch. The batch has no timer: once the appends stop, the next heartbeat applies it. A
        removed member gets no more heartbeats, so it never defers.
        """
        return (
            self._leading is None
            and self.membership.is_member
            and self.now_ms < self._apply_due_ms
            and self.log.bytes_between(self._applying_index, self.commit_index)
            < DEFERRED_APPLY_BYTES_MAX
        )

    def _emit_apply(self) -> None:
        applied, align = self.applied_index, self.settings.apply_align_entries
        step_end = applied - applied % align + align  # A snapshot may be taken at this index.
        last, window_end = self.commit_index, applied + self.settings.max_apply_entries
        if last > step_end or last > window_end:
            last = min(step_end, window_end)
        # A snapshot completed in this step will replace the machine's state within this cycle, so
        # entries applied alongside it would be lost or applied twice. The next step emits them.
        if last > self._applying_index and not self._apply_paused:
            self._out.append(fx.Apply(self.log.slice(self._applying_index + 1, last)))
            self._applying_index = last
            self._apply_due_ms = self.now_ms + self.settings.lazy_ms

    # --- messages --------------------------------------------------------------------------

    def _on_receive(self, event: fx.Receive) -> None:
        message = event.message
        if type(message) is msg.VoteResponse and message.non_member_at:
            self._on_removal_notice(event.peer, message.non_member_at)
        if self.quiescent and not _keeps_quiescent(message):
            self._unquiesce()
        if message.term != self.term and not self._admit(event.peer, message):
            return
        self._message_handlers[type(message)](event.peer, message)

    def _admit(self, peer: str, message: msg.RaftMessage) -> bool:
        """Handle a message whose term differs from this node's (§3.3).

        Return True if the caller should go on to process the message, or False to drop it.
        """
        kind = type(message)
        if isinstance(message, msg.VoteRequest):
            return self._admit_vote_request(peer, message)
        if message.term < self.term:
            self._reject_stale_term(peer, message)
            return False
        if isinstance(message, msg.VoteResponse) and message.pre and message.granted:
            return True  # A granted pre-vote echoes the future term, which is not a newer term yet.
        if kind in (msg.AppendRequest, msg.Heartbeat, msg.SnapshotChunk, msg.TimeoutNow):
            self._become_follower(message.term, peer, f"{peer} leads a newer term")
            return True
        if peer in self.membership.members:
            self._become_follower(message.term, None, f"{peer} is in a newer term")
        return False

    def _admit_vote_request(self, peer: str, request: msg.VoteRequest) -> bool:
        if request.pre or request.term < self.term:
            if request.term >= self.term:
                return True
            non_member_at = self.non_member_at(peer)
            refusal = msg.VoteResponse(
                self.group, self.term, False, request.pre, non_member_at=non_member_at
            )
            self._send_after_sync(peer, refusal)
            return False
        if self.has_live_leader() and not request.transfer:
            return False  # A disruptive or removed server must not depose a live leader (§4.2.3).
        self._become_follower(request.term, None, f"{peer} campaigns in a newer term")
        return True

    def _reject_stale_term(self, peer: str, message: msg.RaftMessage) -> None:
        """Handle a message from an earlier term.

        If a deposed leader sent it, reply with the current term. Otherwise ignore it.
        """
        if isinstance(message, msg.Heartbeat):
            self._send_after_sync(peer, msg.HeartbeatResponse(self.group, self.term))
        elif isinstance(message, msg.AppendRequest):
            refusal = msg.AppendResponse(self.group, self.term, False, message.prev_index)
            self._send_after_sync(peer, refusal)
        elif isinstance(message, msg.SnapshotChunk):
            refusal = msg.AppendResponse(self.group, self.term, False, message.index)
            self._send_after_sync(peer, refusal)

    # --- local events ----------------------------------------------------------------------

    def _on_synced(self, event: fx.Synced) -> None:
        # Compare the term too. While entry 7 of term 2 was being synced, a new leader may have
        # replaced it with entry 7 of term 3, which is not durable yet.
        if event.index > self.synced_index and self.log.term_at(event.index) == event.term:
            self.synced_index = event.index
            if self._leading is not None:
                self._leading.commit_dirty = True

    def _on_applied(self, event: fx.Applied) -> None:
        if event.index <= self.applied_index:
            return
        assert event.index <= self._applying_index, f"entry {event.index} was never emitted"
        leading = self._leading
        if leading is not None and self.applied_index < leading.noop_index <= event.index:
            leading.start_clock()
        self.applied_index = event.index

    def _on_snapshot_taken(self, event: fx.SnapshotTaken) -> None:
        assert event.index <= self.applied_index, "snapshot of unapplied entries"
        snapshot = self.log.snapshot
        if snapshot is None or event.index > snapshot.index:
            meta = SnapshotMeta(event.index, event.term, event.log_ms, event.size)
            fit = self.log.count_within(event.index, self.settings.log_tail_bytes)
            tail = min(fit, self.settings.log_tail_entries)
            self.log.compact(meta, tail, self.needed_by_transfers())
            self.membership.compact(event.index)

    def _on_trim_log(self, event: fx.TrimLog) -> None:
        snapshot = self.log.snapshot
        if snapshot is not None:
            self.log.compact(snapshot, 0, event.index)

    def needed_by_transfers(self) -> int | None:
        """Return the index of the oldest snapshot being sent, if later log entries must be kept.

        The follower needs those entries once it has installed the snapshot. Return None if no
        snapshot is being sent, or if the entries are already gone or too large to keep.
        """
        index = self.snapshot_in_transfer
        if index is None or index < self.log.base_index:
            return None
        held = self.log.bytes_between(index, self.log.last_index)
        return index if held <= self.settings.transfer_log_bytes_max else None

    # --- events that only a leader can serve -----------------------------------------------

    def _on_propose(self, event: fx.Propose) -> None:
        if self.quiescent:
            self._unquiesce()
        if self._leading is not None:
            self._out.append(self._leading.on_propose(event))
        else:
            self._out.append(fx.Refused(event.ref, "not_leader", self.leader))

    def _on_read(self, event: fx.Read) -> None:
        self._unquiesce()
        if self._leading is not None:
            self._leading.on_read(event)
        else:
            self._out.append(fx.ReadFailed(event.ref, self.leader))

    def _on_transfer(self, event: fx.Transfer) -> None:
        self._unquiesce()
        if self._leading is not None:
            self._leading.on_transfer(event)

    def _on_change_members(self, event: fx.ChangeMembers) -> None:
        self._unquiesce()
        if self._leading is not None:
            self._leading.on_change_members(event)
        else:
            self._out.append(fx.ChangeRefused(event.ref, "not_leader", self.leader))

    def _on_raise_level(self, event: fx.RaiseLevel) -> None:
        self._unquiesce()
        if self._leading is not None:
            self._leading.on_raise_level(event)
        else:
            self._out.append(fx.ChangeRefused(event.ref, "not_leader", self.leader))

    def _unquiesce(self) -> None:
        """Resume heartbeats and timers if they were suspended because the group was idle."""
        if not self.quiescent:
            return
        self.quiescent = False
        if self._leading is not None:
            self._leading.unquiesce()
            self._tick_due = True
        else:
            self._leader_contact_ms = self.now_ms  # The leader's node was in contact until now.
            self._restart_timer()

    def _on_unquiesce(self, event: fx.Unquiesce) -> None:
        if not self.quiescent:
            return
        self._unquiesce()
        if self._leading is None:
            settings = self.settings
            self._leader_contact_ms = -NEVER_MS
            # The leader has already been silent for the minimum election timeout. Randomize the
            # remainder, so that the many groups of a dead node do not all campaign at once.
            span_ms = settings.election_max_ms - settings.election_min_ms
            self._election_ms = self.now_ms + self._rng.randrange(1, span_ms + 1)

    def _on_response(self, peer: str, message: Any) -> None:
        leading = self._leading
        if leading is None or (progress := leading.peers.get(peer)) is None:
            return
        # A rejection also shows that the follower is alive.
        progress.contact_ms = self.now_ms
        progress.has_responded = True
        if type(message) is msg.AppendResponse:
            leading.on_append_response(progress, message)
        elif type(message) is msg.HeartbeatResponse:
            leading.on_heartbeat_response(progress, message)
        else:
            leading.on_snapshot_response(progress, message)

    def _on_link_changed(self, event: fx.LinkChanged) -> None:
        """Handle a link change. A follower campaigns early if its link to the leader breaks."""
        if self._leading is not None or event.peer == self.leader:
            self._unquiesce()
        if self._leading is not None:
            self._leading.on_link_changed(event)
        elif not event.up and event.peer == self.leader and self.role == FOLLOWER:
            if self.settings.link_failover:
                self._leader_contact_ms = -NEVER_MS  # End leader stickiness, so this node can vote.
                self._campaign_in_turn()
        elif event.up and self.role == PRE_CANDIDATE:
            self._campaign_in_turn()  # The peer has missed the request for its pre-vote.


def _keeps_quiescent(message: msg.RaftMessage) -> bool:
    """Return True if an idle Raft group stays idle, with its timers stopped, after `message`."""
    kind = type(message)
    return kind is msg.HeartbeatResponse or (isinstance(message, msg.Heartbeat) and message.quiesce)
