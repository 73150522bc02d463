"""Planted bugs in the storage of queue payloads, which the queue simulation must detect."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final
from unittest import mock

from dss.server.core.payloads import LivePayloads, Payloads
from dss.server.core.queues import receives
from dss.server.core.queues.commands import Delivered, Message
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.snapshots import LiveBlocks
from dss.server.core.queues.task_snapshots import live_payloads
from dss.server.engine import payload_files
from dss.server.engine.group import Group
from dss.server.engine.payload_builder import BuildDone, FileBuilder
from dss.server.engine.payload_files import GroupFiles, Shortfall, Survey
from dss.server.engine.payload_reader import PayloadReader, RangeDone
from dss.server.engine.payloads import PayloadManager
from dss.server.storage.payloads import PayloadFile, PayloadStore
from simulation.disk import SimFile


@contextlib.contextmanager
def file_freed_before_snapshot_is_durable() -> Iterator[None]:
    """Planted bug: delete the files that a snapshot does not need as soon as it is encoded."""
    original = PayloadManager.live_now

    def broken(self: PayloadManager, group: Group) -> LivePayloads | None:
        live = original(self, group)
        if live is not None:
            self.groups[group.gid].live = live
        return live

    with mock.patch.object(PayloadManager, "live_now", broken):
        yield


@contextlib.contextmanager
def file_is_not_synced() -> Iterator[None]:
    """Planted bug: rename a payload file without syncing it, so a power loss tears it."""
    original = PayloadStore.write

    def broken(self: PayloadStore, file: PayloadFile, payloads: Payloads) -> None:
        with mock.patch.object(SimFile, "datasync"):
            original(self, file, payloads)

    with mock.patch.object(PayloadStore, "write", broken):
        yield


@contextlib.contextmanager
def eviction_before_file_is_durable() -> Iterator[None]:
    """Planted bug: free the buffered payloads when a spill starts, instead of when it ends."""
    original = PayloadManager._spill

    def broken(self: PayloadManager, state: GroupFiles, done: Callable[[], None]) -> None:
        original(self, state, done)
        state.machine.payloads.evict(state.machine.payloads.newest)

    with mock.patch.object(PayloadManager, "_spill", broken):
        yield


@contextlib.contextmanager
def page_checksum_is_ignored() -> Iterator[None]:
    """Planted bug: deliver and copy the payloads of a page without verifying its checksum."""
    original = PayloadStore.read_pages

    def broken(self: PayloadStore, file: PayloadFile, numbers: list[int]) -> Any:
        with mock.patch("dss.server.storage.payloads._unframe", lambda group, framed: framed[4:]):
            return list(original(self, file, numbers))

    with mock.patch.object(PayloadStore, "read_pages", broken):
        yield


@contextlib.contextmanager
def file_deleted_during_a_read() -> Iterator[None]:
    """Planted bug: delete an unused file although a thread is still about to read it."""

    def broken(self: PayloadManager, done: Callable[[], None] = lambda: None) -> None:
        unused, self._trash = self._trash, []
        if unused:
            self._engine.hooks.offload(lambda: self.store.remove(unused), done)
        else:
            done()

    with mock.patch.object(PayloadManager, "empty_trash", broken):
        yield


@contextlib.contextmanager
def snapshot_installed_without_payloads() -> Iterator[None]:
    """Planted bug: install the leader's snapshot without fetching the payloads that it needs."""
    with mock.patch.object(PayloadManager, "missing_from", return_value=lambda data: None):
        yield


@contextlib.contextmanager
def catch_up_deletes_obsolete_files() -> Iterator[None]:
    """Planted bug: delete obsolete files before a catch-up, instead of rewriting them."""
    original = PayloadManager.catch_up

    def broken(self: PayloadManager, group: Group, shortfall: Shortfall, done: Any) -> None:
        state = self.groups[group.gid]
        for span in shortfall.obsolete:
            self._discard(state, state.overlapping(*span))
        original(self, group, shortfall, done)

    with mock.patch.object(PayloadManager, "catch_up", broken):
        yield


@contextlib.contextmanager
def compaction_drops_a_payload() -> Iterator[None]:
    """Planted bug: omit the last needed payload when files are rewritten."""
    original = FileBuilder._write

    def broken(self: FileBuilder, done: BuildDone) -> None:
        if self._wanted:
            self._payloads.pop(self._wanted[-1], None)
        original(self, done)

    with mock.patch.object(FileBuilder, "_write", broken):
        yield


@contextlib.contextmanager
def lost_range_counts_as_empty() -> Iterator[None]:
    """Planted bug: report that a range has no messages if its file is damaged or lost."""

    def broken(
        self: PayloadReader, state: GroupFiles, after: int, through: int, done: RangeDone
    ) -> None:
        done(through, {})

    with mock.patch.object(PayloadReader, "_skip_deleted", broken):
        yield


@contextlib.contextmanager
def files_are_never_verified() -> Iterator[None]:
    """Planted bug: never verify files, so damage remains until a consumer needs the payload."""
    with mock.patch.object(PayloadReader, "verify"):
        yield


@contextlib.contextmanager
def dead_letters_lose_their_payloads() -> Iterator[None]:
    """Planted bug: treat the payloads of dead letters as deleted, although a redrive needs them."""
    original = QueueMachine.live_payloads

    def broken(self: QueueMachine, snapshot: Any = None) -> LivePayloads:
        if snapshot is not None:
            return original(self, snapshot)
        blocks = (block for queue in self._queues.values() for block in queue.messages.blocks)
        records = live_payloads(self.records)
        return LiveBlocks(self.payloads.spilled, (block.pack() for block in blocks), records)

    with mock.patch.object(QueueMachine, "live_payloads", broken):
        yield


@contextlib.contextmanager
def file_newer_than_snapshot_is_freed() -> Iterator[None]:
    """Planted bug: delete a file that was written after the newest snapshot, which omits it."""

    def broken(files: Sequence[PayloadFile], live: LivePayloads, file_bytes: int) -> Survey:
        found = payload_files.survey(files, live, file_bytes)
        found.unneeded += [file for file in files if file.after >= live.through]
        return found

    with mock.patch("dss.server.engine.payloads.survey", broken):
        yield


@contextlib.contextmanager
def one_message_keeps_its_whole_file() -> Iterator[None]:
    """Planted bug: never rewrite files, so a few old dead letters keep all their garbage."""
    with mock.patch.object(payload_files, "_runs", return_value=()):
        yield


@contextlib.contextmanager
def spilled_message_loses_its_dead_headers() -> Iterator[None]:
    """Planted bug: omit the dead-letter headers of a message whose payload is in a file."""
    original = receives._with_headers

    def broken(delivered: Delivered, message: Message, headers: Any) -> Delivered:
        return delivered if delivered.on_disk else original(delivered, message, headers)

    with mock.patch.object(receives, "_with_headers", broken):
        yield


BUGS: Final[tuple[Callable[[], Any], ...]] = (
    file_freed_before_snapshot_is_durable,
    file_is_not_synced,
    eviction_before_file_is_durable,
    page_checksum_is_ignored,
    file_deleted_during_a_read,
    snapshot_installed_without_payloads,
    catch_up_deletes_obsolete_files,
    compaction_drops_a_payload,
    lost_range_counts_as_empty,
    files_are_never_verified,
    dead_letters_lose_their_payloads,
    file_newer_than_snapshot_is_freed,
    one_message_keeps_its_whole_file,
    spilled_message_loses_its_dead_headers,
)
