"""The follower's side of replication: accepting entries and snapshots from the leader.

Source: Raft thesis (Ongaro 2014) §3.5, §3.6, §5.
"""

from dss.server.core.raft import effects as fx
from dss.server.core.raft import messages as msg
from dss.server.core.raft.base import PRE_CANDIDATE
from dss.server.core.raft.elections import Elections
from dss.server.core.raft.log import SnapshotMeta


class EntriesLost(AssertionError):
    """This member has acknowledged entries that its log lacks, as after a disk was reverted."""


class Follower(Elections):
    """The part of a Raft member that handles appends, heartbeats and snapshots from the leader."""

    def _follow(self, peer: str) -> None:
        """Accept `peer` as the leader of the current term, and reset the election timer."""
        if self.leader != peer or self.role == PRE_CANDIDATE:
            assert self.leader is None, f"two leaders in term {self.term}: {self.leader} and {peer}"
            self._become_follower(self.term, peer, f"{peer} leads")
        self.removed_at = 0
        self._leader_contact_ms = self.now_ms
        self._election_ms = self.now_ms + self._timeout_ms

    def _on_append_request(self, peer: str, request: msg.AppendRequest) -> None:
        self._follow(peer)
        log = self.log
        prev, entries = request.prev_index, request.entries
        last = prev + len(entries)
        if prev < self.commit_index:
            # A delayed request can start before this node's commit index, where the log may be
            # compacted and terms cannot be compared. Those entries can be skipped: by leader
            # completeness, the leader has every entry that is committed here.
            entries = entries[self.commit_index - prev :]
            prev = self.commit_index
            last = max(last, prev)
        elif log.term_at(prev) != request.prev_term:
            self._reject(peer, request)
            return
        if entries and prev < log.last_index:
            # Truncate only at a real conflict, never at the end of a request. Suppose that the
            # leader resends entries 5 and 6 after a broken link, while this node has entries up to
            # 9. The acknowledgement of 7 to 9 may already be in flight, so those entries must stay.
            entries = entries[log.first_conflict(entries) :]
            if entries and entries[0].index <= log.last_index:
                self._truncate_from(entries[0].index)
        if entries:
            log.extend(entries)
            self.unwritten += entries
            if self.membership.append(entries):
                self._members_changed()
        if last > self._ack_index:
            self._ack_index = last
        # Commit no further than this request has verified. An empty request with prev_index 4 and
        # commit 6 says nothing about local entries 5 and 6, which may come from a deposed leader.
        commit = request.commit if request.commit < last else last
        if commit > self.commit_index:
            self.commit_index = commit

    def _reject(self, peer: str, request: msg.AppendRequest) -> None:
        hint = self.log.last_with_term_at_most(request.prev_index, request.prev_term)
        hint = max(hint, self.commit_index)
        term = self.log.term_at(hint) or 0
        self._send_after_sync(
            peer,
            msg.AppendResponse(self.group, self.term, False, request.prev_index, hint, term),
        )

    def _truncate_from(self, index: int) -> None:
        assert index > self.commit_index, f"conflict at committed entry {index}"
        self.log.truncate_from(index)
        self.synced_index = min(self.synced_index, index - 1)
        unwritten = self.unwritten
        while unwritten and unwritten[-1].index >= index:
            unwritten.pop()
        if self.membership.truncate_from(index):
            self._members_changed()

    def _follow_commit(self, commit: int) -> None:
        if commit > self.commit_index:
            if commit > self.log.last_index:
                raise EntriesLost(f"acknowledged entries before {commit} are lost")
            self.commit_index = commit

    def _send_ack(self) -> None:
        """Send one acknowledgement for all append requests in the current batch of events."""
        index, self._ack_index = self._ack_index, -1
        if self.leader is not None and self.leader != self.node_id:
            response = msg.AppendResponse(self.group, self.term, True, index)
            self._out.append(fx.SendAfterSync(self.leader, response))

    def _on_heartbeat(self, peer: str, heartbeat: msg.Heartbeat) -> None:
        self._follow(peer)
        # For a non-member, `commit` may rely on acknowledgements from a disk that was since lost.
        if self.membership.is_member:
            self._follow_commit(heartbeat.commit)
        if heartbeat.quiesce and heartbeat.commit == self.commit_index == self.log.last_index:
            self.quiescent = True
        self.send(peer, msg.HeartbeatResponse(self.group, self.term, heartbeat.context))

    def _on_snapshot_chunk(self, peer: str, chunk: msg.SnapshotChunk) -> None:
        self._follow(peer)
        if self.log.term_at(chunk.index) == chunk.snapshot_term:
            self._follow_commit(chunk.index)  # The local log already contains that entry.
        if chunk.index <= self.commit_index:
            self._ack_index = max(self._ack_index, self.commit_index)
            return
        if chunk.offset + len(chunk.data) >= chunk.size:
            self._apply_paused = True
        self._out.append(fx.StoreChunk(peer, chunk))

    def _on_snapshot_installed(self, event: fx.SnapshotInstalled) -> None:
        log, index = self.log, event.index
        meta = SnapshotMeta(index, event.term, event.log_ms, event.size)
        if log.term_at(index) == event.term:
            if log.snapshot is None or index > log.snapshot.index:
                log.compact(meta, self.settings.log_tail_entries)
        else:
            assert index > self.commit_index, (
                "installed a snapshot that conflicts with committed entries"
            )
            log.reset(meta)
            self.synced_index = index
            self.unwritten.clear()
            self._ack_index = index
            self.membership.reset(index, event.configuration)
            self._members_changed()
        self.commit_index = max(self.commit_index, index)
        self.synced_index = max(self.synced_index, index)
        self.applied_index = self._applying_index = index
        self.add_trace(f"installed the snapshot at {index}")
        self._ack_index = max(self._ack_index, index)
