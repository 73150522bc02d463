"""Prepares a snapshot from the leader in a thread, then swaps it into the state machine.

Writing, syncing, verifying and decoding a snapshot can take a second, which is too long for the
event loop. The installer therefore withholds the snapshot's last chunk from the Raft core while a
thread does that work. Meanwhile the node keeps running, and the leader resends the unacknowledged
chunk. When the thread is done, the installer passes the chunk to the Raft core. If the core still
needs the snapshot, the snapshot is installed before the core handles any further event (see
core/raft/raft.py).

A queue partition's snapshot may need payloads that this node lacks. The installer keeps withholding
the last chunk until they are fetched and durable, so a replica never acknowledges a state that it
cannot serve. If fetching fails, the snapshot and the fetched files remain, and a resent last chunk
triggers a retry. The leader gets no response meanwhile, so it eventually sends a newer snapshot.
"""

import gc
import logging
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from dss.base import limits
from dss.server.common import internal_limits
from dss.server.core.machine import PreparedMachine, SnapshotData
from dss.server.core.raft import effects as fx
from dss.server.core.raft.messages import SnapshotChunk
from dss.server.engine.group import Group, IncomingSnapshot, Stall
from dss.server.engine.mutex import Mutex
from dss.server.engine.payload_files import Shortfall
from dss.server.storage.snapshots import SnapshotReceiver, SnapshotStore

if TYPE_CHECKING:
    from dss.server.engine.engine import Engine

log = logging.getLogger("dss.raft")

BACKOFF_MS: Final = (0, 1_000, 2_000, 5_000)
"""The delay after each failure to get a snapshot's payloads. From the last one on, the catch-up is
reported as stuck. Earlier failures are normal while other partitions are still freeing space.
"""
LOG_EVERY_FAILURES: Final = 12
"""A stuck catch-up is logged about once a minute."""
LARGE_BYTES: Final = limits.MIB
"""Snapshots of at least this size take longer than a heartbeat interval to decode."""


def is_last(chunk: SnapshotChunk) -> bool:
    return chunk.offset + len(chunk.data) >= chunk.size


def _prepare(machine: PreparedMachine, data: SnapshotData) -> Callable[[], None]:
    """Decode a snapshot, and return a function that installs it in `machine`.

    Garbage collection is paused while a large snapshot is decoded, because a collection would stall
    the event loop.
    """
    if len(data) < LARGE_BYTES:
        return machine.prepare(data)
    gc.disable()
    try:
        return machine.prepare(data)
    finally:
        gc.freeze()
        gc.enable()


def _identity(chunk: SnapshotChunk) -> tuple[int, int, int, int]:
    return (chunk.index, chunk.snapshot_term, chunk.size, chunk.checksum)


class SnapshotInstaller:
    """Receives and installs snapshots from the leader, for all Raft groups on this node."""

    def __init__(self, engine: Engine, store: SnapshotStore, slot: Mutex) -> None:
        self._slot = slot
        self._engine = engine
        self._store = store
        self._last_chunk_ms: dict[int, int] = {}
        """When each group last received a snapshot chunk."""

    def withhold_chunk(self, group: Group, peer: str, chunk: SnapshotChunk) -> bool:
        """Return True if a snapshot chunk from the leader must be kept from the Raft core for now.

        Chunks are withheld while a thread decodes a fully received snapshot of this group. If
        `chunk` is a snapshot's last chunk, this call starts that thread.
        """
        if group.incoming is not None:
            return True  # A snapshot is being prepared. The sender will resend this chunk.
        raft = group.raft
        if (
            not is_last(chunk)
            or chunk.term < raft.term
            or chunk.index <= raft.commit_index
            or chunk.configuration.feature_level > self._engine.feature_level
        ):
            return False  # The core or `store_chunk` handles or refuses this chunk.
        stall = group.stall
        if stall is not None and stall.identity == _identity(chunk) and group.receiver is None:
            # Receiving the snapshot again would look like progress to the leader, which would then
            # keep this snapshot, and all later entries in memory, for as long as the stall lasts.
            now_ms = self._last_chunk_ms[group.gid] = self._engine.hooks.now_ms()
            if now_ms >= stall.retry_at_ms:
                group.incoming = IncomingSnapshot(peer, chunk)
                self._decode(group, group.incoming, lambda: None)
            return True
        receiver = self.receiver(group, chunk)
        if receiver.received != chunk.offset:
            return False  # The response will request the missing part.
        self._prepare_in_thread(group, receiver, IncomingSnapshot(peer, chunk))
        return True

    def discard_if_rejected(self, group: Group) -> None:
        """Discard a decoded snapshot from the leader if the Raft core declined to install it."""
        incoming = group.incoming
        if incoming is not None and incoming.ready:
            self._drop(group, incoming)

    def receiver(self, group: Group, chunk: SnapshotChunk) -> SnapshotReceiver:
        """Return the file writer for `chunk`'s snapshot, discarding any other partial snapshot."""
        self._last_chunk_ms[group.gid] = self._engine.hooks.now_ms()
        receiver = group.receiver
        if receiver is not None and receiver.identity == _identity(chunk):
            return receiver
        if receiver is not None:
            receiver.abandon()
        receiver = group.receiver = self._store.begin_receive(
            group.gid,
            chunk.index,
            chunk.snapshot_term,
            chunk.log_ms,
            chunk.configuration,
            chunk.size,
            chunk.checksum,
        )
        return receiver

    def discard_if_abandoned(self, group: Group) -> None:
        """Delete the partial and uninstalled snapshots that the leader has stopped sending.

        That happens when a partition move is cancelled, or when a new leader sends its log instead.
        """
        if group.incoming is not None:
            return
        idle_ms = self._engine.hooks.now_ms() - self._last_chunk_ms.get(group.gid, 0)
        is_abandoned = idle_ms > internal_limits.SNAPSHOT_KEEP_MS
        if group.receiver is not None and is_abandoned:
            group.receiver.abandon()
            group.receiver = None
        stalled_index = group.stall.identity[0] if group.stall is not None else 0
        if is_abandoned or stalled_index <= group.raft.commit_index:
            group.stall, stalled_index = None, 0
        if not group.snapshot_busy:
            # After this node has left the group, its snapshot is needed until the reset is durable.
            newest = max(group.snapshot_index, self._engine.wal.durable_snapshot(group.gid))
            self._store.prune_newer(group.gid, newest, stalled_index)

    def _prepare_in_thread(
        self, group: Group, receiver: SnapshotReceiver, incoming: IncomingSnapshot
    ) -> None:
        group.receiver = None
        group.incoming = incoming

        def finish_file() -> None:
            try:
                receiver.write_chunk(incoming.chunk.offset, incoming.chunk.data)
                receiver.finish()
            except OSError:
                receiver.abandon()
                raise

        self._decode(group, incoming, finish_file)

    def _decode(self, group: Group, incoming: IncomingSnapshot, before: Callable[[], None]) -> None:
        """In a thread, call `before`, and decode the snapshot unless it lacks payloads."""
        chunk, machine = incoming.chunk, group.machine
        find_missing = self._engine.payloads.missing_from(group)
        missing: list[Shortfall] = []

        def work() -> None:
            before()
            data = self._store.load(group.gid, chunk.index)
            if shortfall := find_missing(data):
                missing.append(shortfall)
                return
            if isinstance(machine, PreparedMachine):
                incoming.replace = _prepare(machine, data)
            else:
                incoming.replace = lambda: machine.restore(data)

        def done(is_saved: bool) -> None:
            if not is_saved:
                self._drop(group, incoming)
                return
            if missing:
                self._release_slot(incoming)
                self._fetch(group, incoming, missing[0])
                return
            incoming.ready, group.stall = True, None
            self._engine.push(group, fx.Receive(incoming.peer, chunk))
            self._engine.hooks.wake()

        start = partial(self._engine.space.offload, group, work, done)
        if chunk.size < LARGE_BYTES:
            start()
        else:
            incoming.holds_slot = True
            self._slot.acquire(start)

    def _fetch(self, group: Group, incoming: IncomingSnapshot, shortfall: Shortfall) -> None:
        def done(problem: str) -> None:
            if incoming.chunk.index <= group.raft.commit_index:
                group.incoming = None
            elif problem:
                group.incoming = None
                self._stall(group, incoming.chunk, problem)
            else:
                self._decode(group, incoming, lambda: None)

        if group.stall is None:
            through = shortfall.missing[-1][1]
            log.info("group %d: fetching the payloads up to message %d", group.gid, through)
        self._engine.payloads.catch_up(group, shortfall, done)

    def _stall(self, group: Group, chunk: SnapshotChunk, problem: str) -> None:
        now_ms = self._last_chunk_ms[group.gid] = self._engine.hooks.now_ms()
        self._engine.payloads.keep(group)
        failures = 1 + (group.stall.failures if group.stall is not None else 0)
        retry_at_ms = now_ms + BACKOFF_MS[min(failures, len(BACKOFF_MS)) - 1]
        is_stuck = failures >= len(BACKOFF_MS)
        group.stall = Stall(_identity(chunk), failures, retry_at_ms, problem if is_stuck else "")
        if failures % LOG_EVERY_FAILURES == len(BACKOFF_MS):
            log.warning("group %d: this node cannot catch up: %s", group.gid, problem)

    def _release_slot(self, incoming: IncomingSnapshot) -> None:
        if incoming.holds_slot:
            incoming.holds_slot = False
            self._slot.release()

    def is_ready(self, group: Group, chunk: SnapshotChunk) -> bool:
        incoming = group.incoming
        return incoming is not None and incoming.chunk is chunk

    def swap_in(self, group: Group) -> None:
        """Replace the state machine's contents with the decoded snapshot from the leader."""
        incoming = group.incoming
        assert incoming is not None
        assert incoming.replace is not None
        incoming.replace()
        self._drop(group, incoming)

    def _drop(self, group: Group, incoming: IncomingSnapshot) -> None:
        """Free the state that is left over after a snapshot from the leader has been handled.

        If the snapshot was installed, that is the machine's old state. Otherwise it is the decoded
        snapshot. A thread does the work, because freeing many objects would block the event loop.
        """
        group.incoming = None

        def free() -> None:
            incoming.replace = None

        self._engine.hooks.offload(free, partial(self._release_slot, incoming))
