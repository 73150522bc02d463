"""The leader's side of replication: append requests, flow control and snapshot transfer.

Source: Raft thesis §3.5, §5.1, §10.2.1.
"""

from typing import TYPE_CHECKING

from dss.server.core.raft import effects as fx
from dss.server.core.raft import messages as msg
from dss.server.core.raft.messages import Entry
from dss.server.core.raft.progress import PROBE, REPLICATE, SNAPSHOT, Progress
from dss.server.core.raft.thrift import ThriftyPolicy

if TYPE_CHECKING:
    from dss.server.core.raft.base import RaftBase

SharedRequests = dict[tuple[int, int], msg.AppendRequest]


class Replication:
    """Brings each follower's log up to date with the leader's. The base class of `Leadership`."""

    __slots__ = (
        "_log",
        "_other_voters",
        "_raft",
        "_removed",
        "_send_dirty",
        "_settings",
        "commit_dirty",
        "peers",
        "thrift",
        "transfer_target",
    )

    def __init__(self, raft: RaftBase) -> None:
        self._raft = raft
        self._log = raft.log
        self._settings = raft.settings
        self.peers: dict[str, Progress] = {}
        self._removed: list[Progress] = []
        self._other_voters: list[Progress] = []
        self.commit_dirty = False
        """True if a voter, which may be the leader, has stored more entries in this step."""
        self._send_dirty = False
        self.transfer_target: str | None = None
        self.thrift = ThriftyPolicy(raft.settings)
        self.sync_peers()

    def sync_peers(self) -> None:
        """Update `peers` after a membership change: track new followers, and drop removed ones."""
        raft, old = self._raft, self.peers
        self.peers = {
            peer: old.get(peer) or Progress(peer, raft.last_index + 1, raft.now_ms)
            for peer in raft.membership.members
            if peer != raft.node_id
        }
        self._removed += [old[peer] for peer in old if peer not in self.peers]
        voters = raft.membership.voters
        self._other_voters = [self.peers[voter] for voter in voters if voter != raft.node_id]
        self.thrift.reset()
        self.commit_dirty = self._send_dirty = True

    def replicate(self, written: tuple[Entry, ...]) -> None:
        """Send each follower the entries that flow control allows.

        Followers that need the same entries share one request object, so it is encoded only once.

        Args:
            written: the entries that the leader has just appended. Most followers need exactly
                these.
        """
        if self._removed and self._raft.commit_index >= self._raft.membership.index:
            self._notify_removed()
        if not self._send_dirty and self._raft.now_ms < self.thrift.due_ms:
            return
        self._send_dirty = False
        shared: SharedRequests = {}
        last_index = self._log.last_index
        raft = self._raft
        lazy = self.thrift.deferred_peers(self.peers, self._log, raft.commit_index, raft.now_ms)
        for progress in self.peers.values():
            if progress.state == REPLICATE:
                if progress.next <= last_index and progress.node_id not in lazy:
                    self._pipeline(progress, shared, written)
            elif progress.state == PROBE and not progress.probe_sent:
                self._probe(progress, shared, written)

    def _notify_removed(self) -> None:
        """Send removed members their remaining entries, so that they learn of their removal.

        This is best effort, and must wait until the removal is committed. Otherwise a group of two
        voters could get stuck. Suppose that the follower learns of its own removal, and the leader
        crashes before syncing that entry. After a restart, the old leader still needs the
        follower's vote. The follower refuses, because it has the longer log. A removed member does
        not campaign either, so no leader can be elected.
        """
        removed, self._removed = self._removed, []
        for progress in removed:
            if progress.state == REPLICATE and progress.next <= self._log.last_index:
                self._pipeline(progress, {}, ())

    def _pipeline(
        self, progress: Progress, shared: SharedRequests, written: tuple[Entry, ...]
    ) -> None:
        settings, log = self._settings, self._log
        if progress.next <= log.base_index:
            self._begin_snapshot(progress)
            return
        # The size of the next request is not considered, so it may exceed the window's bytes.
        while (
            progress.next <= log.last_index
            and len(progress.inflight) < settings.max_inflight
            and progress.inflight_bytes < settings.max_inflight_bytes
        ):
            first = progress.next
            last, size = log.batch_from(first, settings.max_append_bytes)
            self._raft.send(progress.node_id, self._request(first, last, shared, written))
            progress.sent(last, size)

    def _probe(
        self, progress: Progress, shared: SharedRequests, written: tuple[Entry, ...]
    ) -> None:
        log, first = self._log, progress.next
        if first <= log.base_index:
            self._begin_snapshot(progress)
            return
        last = first - 1
        # A retry has no entries, because the first probe may still be crossing a slow link.
        if first <= log.last_index and not progress.has_probed:
            last, _ = log.batch_from(first, self._settings.max_append_bytes)
        progress.probe_sent = progress.has_probed = True
        self._raft.send(progress.node_id, self._request(first, last, shared, written))

    def _send_empty_append(self, progress: Progress) -> None:
        """Check whether earlier append requests arrived, by sending one without entries.

        The follower rejects this request if it has missed any entries.
        """
        first = progress.next
        if first > self._log.base_index:
            self._raft.send(progress.node_id, self._request(first, first - 1, {}, ()))

    def _request(
        self, first: int, last: int, shared: SharedRequests, written: tuple[Entry, ...]
    ) -> msg.AppendRequest:
        request = shared.get((first, last))
        if request is None:
            raft = self._raft
            if written and first == written[0].index and last == written[-1].index:
                entries = written
            else:
                entries = self._log.slice(first, last) if first <= last else ()
            prev_term = self._log.term_at(first - 1)
            assert prev_term is not None, f"entry {first - 1} is compacted"
            request = shared[first, last] = msg.AppendRequest(
                raft.group, raft.term, first - 1, prev_term, raft.commit_index, entries
            )
        return request

    def on_append_response(self, progress: Progress, response: msg.AppendResponse) -> None:
        if not response.ok:
            self._backtrack(progress, response)
            return
        last_index = self._log.last_index
        if response.index > last_index:
            return  # A correct follower cannot acknowledge entries that the leader lacks.
        if progress.acknowledged(response.index):
            self.commit_dirty = True
        if progress.state == PROBE:
            if response.index == progress.match:
                progress.become_replicate()
        elif progress.state == SNAPSHOT:
            if progress.match >= self._log.base_index:
                progress.become_replicate()
            elif progress.match >= progress.snapshot_index:
                self._begin_snapshot(progress)  # The log was compacted again during the transfer.
        if progress.next <= last_index:
            self._send_dirty = True
        if progress.node_id == self.transfer_target and progress.match == last_index:
            self._raft.send(progress.node_id, msg.TimeoutNow(self._raft.group, self._raft.term))

    def _backtrack(self, progress: Progress, response: msg.AppendResponse) -> None:
        """Handle a rejected append request by retrying from an earlier index (Raft thesis §3.5).

        The rejection names the follower's last entry that could still match the leader's log. The
        leader can therefore go back by whole terms instead of one entry at a time.
        """
        if progress.state == SNAPSHOT or progress.is_stale_rejection(response.index):
            return
        hint = min(response.hint_index, response.index - 1)
        agree = self._log.last_with_term_at_most(hint, response.hint_term)
        progress.become_probe(agree + 1)
        self._send_dirty = True

    # --- snapshots -------------------------------------------------------------------------

    def _begin_snapshot(self, progress: Progress) -> None:
        snapshot = self._log.snapshot
        assert snapshot is not None, "a compacted log has a snapshot"
        progress.become_snapshot(snapshot.index, snapshot.size, self._raft.now_ms)
        self._send_chunk(progress, 0)

    def _snapshot_is_progressing(self, progress: Progress) -> bool:
        """Return True if the follower's snapshot transfer advanced within `snapshot_keep_ms`."""
        silence_ms = self._raft.now_ms - progress.snapshot_progress_ms
        return silence_ms <= self._settings.snapshot_keep_ms

    def snapshot_in_transfer(self) -> int | None:
        """Return the index of the oldest snapshot that is actively being sent, or None.

        That snapshot must be kept. Otherwise a transfer that takes longer than the interval between
        snapshots would never complete.
        """
        return min(
            (
                progress.snapshot_index
                for progress in self.peers.values()
                if progress.state == SNAPSHOT and self._snapshot_is_progressing(progress)
            ),
            default=None,
        )

    def _send_chunk(self, progress: Progress, offset: int, *, is_retry: bool = False) -> None:
        """Send the snapshot chunk at `offset`.

        If the transfer has stalled and a newer snapshot exists, start sending the newer one
        instead.
        """
        raft, snapshot = self._raft, self._log.snapshot
        assert snapshot is not None, "a compacted log has a snapshot"
        if snapshot.index != progress.snapshot_index and not self._snapshot_is_progressing(
            progress
        ):
            progress.become_snapshot(snapshot.index, snapshot.size, raft.now_ms)
            offset = 0
        progress.snapshot_sent(offset, raft.now_ms)
        index = progress.snapshot_index
        raft.emit(fx.SendSnapshot(progress.node_id, raft.term, index, offset, is_retry))

    def on_snapshot_response(self, progress: Progress, response: msg.SnapshotResponse) -> None:
        if (
            progress.state == SNAPSHOT
            and response.index == progress.snapshot_index
            and response.offset != progress.snapshot_offset  # Ignore duplicate responses.
            and 0 <= response.offset < progress.snapshot_size
        ):
            # Send before updating the time. If the transfer had stalled, its snapshot may already
            # be deleted, and `_send_chunk` must notice the stall.
            self._send_chunk(progress, response.offset)
            progress.snapshot_progress_ms = self._raft.now_ms

    def on_link_changed(self, event: fx.LinkChanged) -> None:
        progress = self.peers.get(event.peer)
        if progress is None:
            return
        if progress.state == SNAPSHOT:
            # The chunk may be lost, so resend it on the next heartbeat response.
            progress.snapshot_sent_ms = 0
        elif not event.up:
            progress.become_probe(progress.match + 1)
            progress.probe_sent = True  # Pause until the follower responds to a heartbeat.
        else:
            progress.probe_sent = False
            self._send_dirty = True

    def peers_status(self) -> dict[str, dict[str, int | str]]:
        now = self._raft.now_ms
        return {
            peer: {
                "match": progress.match,
                "next": progress.next,
                "state": progress.state,
                "lazy": self.thrift.is_lazy(peer),
                "last_contact_ms": now - progress.contact_ms,
            }
            for peer, progress in self.peers.items()
        }

    def check_invariants(self) -> None:
        for progress in self.peers.values():
            progress.check_invariants()
            assert progress.next <= self._log.last_index + 1
