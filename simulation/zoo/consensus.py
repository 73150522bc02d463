"""Deliberate bugs in consensus and storage, which the simulator must detect."""

import contextlib
from collections.abc import Iterator
from typing import Any, Final
from unittest import mock

from dss.server.core.raft import effects as fx
from dss.server.core.raft import messages as msg
from dss.server.core.raft.leadership import Leadership
from dss.server.core.raft.progress import Progress
from dss.server.core.raft.raft import Raft
from dss.server.engine.engine import Engine
from dss.server.engine.group import Group
from dss.server.engine.snapshotter import Snapshotter
from dss.server.storage.durable_mark import START, DurableMark
from dss.server.storage.files import File, Files
from dss.server.storage.recovery import Recovered, recover
from dss.server.storage.wal import Wal
from simulation.simnode import SimNode
from simulation.tally import Tally


@contextlib.contextmanager
def acknowledge_before_fsync() -> Iterator[None]:
    """Planted bug: send votes and append acknowledgements without waiting for the fsync."""
    original = Engine._execute_effects

    def broken(self: Engine, group: Group, effects: Any, now_ms: int) -> None:
        early = [
            fx.Send(e.peer, e.message) if isinstance(e, fx.SendAfterSync) else e for e in effects
        ]
        original(self, group, early, now_ms)

    with mock.patch.object(Engine, "_execute_effects", broken):
        yield


@contextlib.contextmanager
def double_vote() -> Iterator[None]:
    """Planted bug: make a follower forget its vote, so that it can vote twice in one term."""
    original = Raft._on_vote_request

    def broken(self: Raft, peer: str, request: msg.VoteRequest) -> None:
        self.voted_for = None if self.role == "follower" else self.voted_for
        original(self, peer, request)

    with mock.patch.object(Raft, "_on_vote_request", broken):
        yield


@contextlib.contextmanager
def vote_not_persisted() -> Iterator[None]:
    """Planted bug: do not persist the term and vote, so that a restart loses them."""
    with mock.patch.object(Wal, "save_state", return_value=None):
        yield


@contextlib.contextmanager
def stale_read() -> Iterator[None]:
    """Planted bug: make the leader serve reads without confirming its leadership with a quorum."""

    def broken(self: Leadership) -> None:
        self.reads.begin(self._raft.commit_index)
        for index, refs in self.reads.confirmed(self.reads.context):
            for ref in refs:
                self._raft.emit(fx.ReadReady(ref, index))

    with mock.patch.object(Leadership, "_begin_read_round", broken):
        yield


@contextlib.contextmanager
def snapshot_loses_the_last_command() -> Iterator[None]:
    """Planted bug: omit the most recently applied command from every snapshot."""
    original = Tally.snapshot

    def broken(self: Tally) -> bytes:
        last = self.idents.pop() if self.idents else None
        data = original(self)
        if last is not None:
            self.idents.append(last)
        return data

    with mock.patch.object(Tally, "snapshot", broken):
        yield


@contextlib.contextmanager
def append_skips_the_term_check() -> Iterator[None]:
    """Planted bug: a follower accepts an append although the preceding entry's term differs."""
    original = Raft._on_append_request

    def broken(self: Raft, peer: str, request: msg.AppendRequest) -> None:
        if request.prev_index <= self.log.last_index:
            held = self.log.term_at(request.prev_index)
            if held is not None and held != request.prev_term:
                request = msg.AppendRequest(
                    request.group,
                    request.term,
                    request.prev_index,
                    held,
                    request.commit,
                    request.entries,
                )
        original(self, peer, request)

    with mock.patch.object(Raft, "_on_append_request", broken):
        yield


@contextlib.contextmanager
def old_terms_count_as_committed() -> Iterator[None]:
    """Planted bug: commit entries of earlier terms by counting replicas (Raft paper, fig. 8)."""

    def broken(self: Leadership) -> None:
        self.commit_dirty = False
        raft = self._raft
        index = self._quorum_value(raft.synced_index, lambda peer: peer.match)
        raft.commit_index = max(raft.commit_index, index)

    with mock.patch.object(Leadership, "_advance_commit", broken):
        yield


@contextlib.contextmanager
def deferred_entries_count_as_acknowledged() -> Iterator[None]:
    """Planted bug: the leader commits entries by counting followers that do not have them yet.

    The leader replicates immediately only to enough followers for a quorum, and to the others after
    a delay. The bug assumes that those others already have the whole log.
    """

    def broken(self: Leadership) -> None:
        self.commit_dirty = False
        raft, thrift = self._raft, self.thrift
        index = self._quorum_value(
            raft.synced_index,
            lambda peer: self._log.last_index if thrift.is_lazy(peer.node_id) else peer.match,
        )
        if index > raft.commit_index and self._log.term_at(index) == raft.term:
            raft.commit_index = index
            if not thrift.eager:
                thrift.choose(raft, self.peers)

    with mock.patch.object(Leadership, "_advance_commit", broken):
        yield


@contextlib.contextmanager
def stale_response_confirms_a_read() -> Iterator[None]:
    """Planted bug: let a response to an older heartbeat confirm the latest ReadIndex request."""
    original = Leadership.on_heartbeat_response

    def broken(self: Leadership, progress: Progress, response: msg.HeartbeatResponse) -> None:
        newest = msg.HeartbeatResponse(response.group, response.term, self.reads.context)
        original(self, progress, newest)

    with mock.patch.object(Leadership, "on_heartbeat_response", broken):
        yield


@contextlib.contextmanager
def wiped_voter_votes_again() -> Iterator[None]:
    """Planted bug: a node that lost its disk keeps its identity, so it votes with an empty log."""

    def wiped(self: SimNode) -> None:
        incarnation = self.incarnation
        original(self)
        if self.sim.world.now == 0:
            return  # The node is new and has lost nothing.
        self.wipes -= 1
        self._incarnation = incarnation
        for invariants in self.sim.invariants.values():
            invariants.forget(incarnation)

    original = SimNode.wipe
    with mock.patch.object(SimNode, "wipe", wiped):
        yield


@contextlib.contextmanager
def applies_during_snapshot_encoding() -> Iterator[None]:
    """Planted bug: keep applying entries while a snapshot is encoded, so they leak into it."""
    original = Snapshotter._encode_in_thread

    def broken(self: Snapshotter, group: Group, *args: Any) -> None:
        original(self, group, *args)
        group.encoding_snapshot = False

    with mock.patch.object(Snapshotter, "_encode_in_thread", broken):
        yield


@contextlib.contextmanager
def torn_tail_drops_what_was_durable() -> Iterator[None]:
    """Planted bug: recovery truncates any damage at the end of the WAL, even to synced records."""

    def broken(files: Files, mark: DurableMark) -> Recovered | None:
        if mark.bound is not None:
            mark.bound = START
        return recover(files, mark)

    with (
        mock.patch("dss.server.storage.wal.recover", broken),
        mock.patch("dss.server.storage.recovery.synced_records.max_synced_offset", return_value=0),
    ):
        yield


@contextlib.contextmanager
def restart_trusts_the_page_cache() -> Iterator[None]:
    """Planted bug: recovery calls fsync on the WAL without first rewriting the recovered records.

    If an fsync failed before the restart, the records may exist only in the page cache, marked
    clean. Another fsync then succeeds without writing them to disk.
    """

    def broken(file: File, records: bytes, tail_bytes: int) -> None:
        if tail_bytes:
            file.pwrite(bytes(tail_bytes), len(records))
        file.datasync()

    with mock.patch("dss.server.storage.recovery._make_durable", broken):
        yield


BUGS: Final = (
    acknowledge_before_fsync,
    double_vote,
    vote_not_persisted,
    stale_read,
    deferred_entries_count_as_acknowledged,
    stale_response_confirms_a_read,
    snapshot_loses_the_last_command,
    append_skips_the_term_check,
    old_terms_count_as_committed,
    wiped_voter_votes_again,
    applies_during_snapshot_encoding,
    torn_tail_drops_what_was_durable,
    restart_trusts_the_page_cache,
)
