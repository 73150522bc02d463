"""Manages the payload files of all queue partitions of a node. See core/payloads.py.

* **Spill.** Buffered payloads are written to files before a snapshot, or when all buffers together
  exceed the node's budget. They leave the buffer only once the files are durable, so a snapshot
  never depends on a file that a crash could lose.
* **Reclaim.** A file is deleted once a durable snapshot needs none of its payloads. Files that are
  at most half needed are rewritten, so one old message cannot keep a whole file.
* **Fetch.** A range that is damaged or lost, or that a leader's snapshot needs, is read from other
  replicas, and written like any other file. A catch-up frees space first (payload_catch_up.py).

Rewrites and fetches run one file at a time on the whole node, which bounds their memory.
"""

import logging
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Final, cast

from dss.base.limits import KIB
from dss.server.common import internal_limits
from dss.server.common.periodic import next_multiple
from dss.server.core.machine import SnapshotData
from dss.server.core.payloads import (
    LivePayloads,
    PayloadMachine,
    split_payloads,
)
from dss.server.engine.group import Group
from dss.server.engine.mutex import Mutex
from dss.server.engine.payload_builder import BuildDone, FileBuilder
from dss.server.engine.payload_catch_up import CatchUp
from dss.server.engine.payload_files import (
    GroupFiles,
    Range,
    Shortfall,
    Survey,
    find_shortfall,
    survey,
)
from dss.server.engine.payload_holds import needed_ranges
from dss.server.engine.payload_reader import PayloadReader
from dss.server.storage.payloads import PayloadFile, PayloadStore

if TYPE_CHECKING:
    from dss.server.engine.engine import Engine

log = logging.getLogger("dss.raft")

PAYLOAD_SPILL_BYTES_MIN: Final = 256 * KIB
"""A snapshot contains a partition's newest payloads if they take less than this. Otherwise they are
first written to a payload file. A queue whose consumers keep up therefore creates no files.
"""
PAYLOAD_SCRUB_EVERY_MS: Final = 24 * 3_600_000
"""A node verifies each payload file this often, so that it finds damage while other replicas still
have a good copy.
"""
MAINTAIN_EVERY_MS: Final = 1_000
RETRY_MS: Final = 5_000
"""How long a group waits after a repair or compaction has failed."""
SCRUB_PAUSE_MS: Final = 5_000
"""The node verifies at most one file in this time, so that verification leaves the disk usable."""
CHECKS_PER_BUDGET: Final = 32
"""The buffers are compared with their budget each time one has grown by this fraction of it."""
SHRINK_DIVISOR: Final = 8
"""A snapshot is taken to free files once one in this many spilled bytes has been deleted."""
QUIET_MS: Final = 10_000
"""A snapshot that would free less than it spills waits until sends have paused for this long."""


class PayloadManager:
    """Writes, deletes and repairs the payload files of all groups of one engine.

    Attributes:
        budget_bytes: the memory for the payload buffers of all groups.
        spill_bytes_min: a snapshot first spills a buffer that takes at least this much memory.
        file_bytes: the size of new files.
        spilled_bytes: the total size of the files that spills have written.
        repaired: the number of files that were written to repair damaged or lost ones.
    """

    def __init__(self, engine: Engine, store: PayloadStore, budget_bytes: int) -> None:
        self._engine = engine
        self.store = store
        self.groups: dict[int, GroupFiles] = {}
        self.reader = PayloadReader(engine, store, self.groups)
        self.budget_bytes = budget_bytes
        self.spill_bytes_min = PAYLOAD_SPILL_BYTES_MIN
        self.file_bytes = internal_limits.PAYLOAD_FILE_BYTES
        self.spilled_bytes = self.repaired = 0
        self._rebuilding = Mutex()
        self._fetching: list[CatchUp] = []
        self._trash: list[PayloadFile] = []
        """Files that are no longer in use, but that a thread may still be reading."""
        self._maintain_at_ms = self._scrub_at_ms = 0

    def attach(self, group: Group) -> None:
        """Start managing the files of a group that was opened, created or reset."""
        if not hasattr(group.machine, "live_payloads"):
            return
        machine, state = cast(PayloadMachine, group.machine), self.groups.get(group.gid)
        if state is not None:  # The node has left the group.
            state.group, state.machine = group, machine
            state.live, state.saved, state.kept_until_ms = machine.live_payloads(), None, 0
            state.repairs.clear()
            state.compactions.clear()
            return
        state = self.groups[group.gid] = GroupFiles(
            group, machine, self.store.open_group(group.gid)
        )
        self.keep(group)
        for file in state.files:
            if file.damaged:
                problem = f"the page table of {file.name} is damaged"
                self.reader.report_damage(state, file.after, file.through, problem)

    # --- snapshots and backups -----------------------------------------------------------

    def live_now(self, group: Group) -> LivePayloads | None:
        """Return the spilled payloads that the group needs, right after a snapshot was encoded."""
        state = self.groups.get(group.gid)
        if state is None:
            return None
        state.stored_bytes = state.spilled_bytes
        return state.machine.live_payloads()

    def snapshot_saved(self, group: Group, live: LivePayloads | None) -> None:
        """Record what the group's new snapshot needs. Its WAL record is not durable yet."""
        if live is not None:
            self.groups[group.gid].saved = (group.snapshot_index, live)

    def missing_from(self, group: Group) -> Callable[[SnapshotData], Shortfall | None]:
        """Return a thread-safe function that finds the payloads that a snapshot needs and lacks."""
        state = self.groups.get(group.gid)
        if state is None:
            return lambda data: None
        files, machine = list(state.files), state.machine
        return lambda data: find_shortfall(files, machine.live_payloads(data))

    def keep(self, group: Group) -> None:
        """Keep the files of a group without state for a while, so that its catch-up can resume."""
        if group.gid in self.groups:
            until_ms = self._engine.hooks.now_ms() + internal_limits.SNAPSHOT_KEEP_MS
            self.groups[group.gid].kept_until_ms = until_ms

    def hold(self, group: Group, backup: str) -> None:
        """Keep the files that the group's state needs, right after it was encoded for a backup."""
        state, hooks = self.groups.get(group.gid), self._engine.hooks
        if state is None or not state.files:
            return
        live, ends = state.machine.live_payloads(), [file.through for file in state.files]
        hold = state.holds.begin(backup, live.through, hooks.now_ms())
        needed: list[Range] = []

        def narrow() -> None:
            hold.ranges = needed

        hooks.offload(lambda: needed.extend(needed_ranges(live, ends)), narrow)

    # --- spilling ------------------------------------------------------------------------

    def should_spill(self, group: Group) -> bool:
        """Return True if the group's buffer must be spilled before a snapshot."""
        state = self.groups.get(group.gid)
        return state is not None and (
            state.spillable >= self.spill_bytes_min or state.has_surplus_files
        )

    def spill_if_due(self, group: Group) -> None:
        """Spill the largest buffers if all of them together exceed the node's budget."""
        state = self.groups.get(group.gid)
        if state is None:
            return
        memory = state.machine.payloads.memory
        if memory - state.checked_memory < self.budget_bytes // CHECKS_PER_BUDGET:
            state.checked_memory = min(memory, state.checked_memory)
            return
        state.checked_memory = memory
        self._enforce_budget()

    def _enforce_budget(self) -> None:
        if sum([one.machine.payloads.memory for one in self.groups.values()]) <= self.budget_bytes:
            return
        may_write = self._engine.space.may_write
        waiting = [one for one in self.groups.values() if not one.spilling and may_write(one.group)]
        waiting.sort(key=lambda one: one.spillable)
        total = sum(one.spillable for one in waiting)
        while total > self.budget_bytes:
            total -= waiting[-1].spillable
            self.spill(waiting.pop().group, self._enforce_budget)

    def spill(self, group: Group, done: Callable[[], None]) -> None:
        """Write the group's buffered payloads to files, free them if they fit, and call `done`."""
        state = self.groups[group.gid]
        state.spilling = True
        state.writing.acquire(partial(self._spill, state, done))

    def _spill(self, state: GroupFiles, done: Callable[[], None]) -> None:
        state.spilling = True
        buffer = state.machine.payloads
        payloads, through = buffer.copy(), buffer.newest
        size = buffer.size
        # After a restart, the files that were written since the last snapshot already exist.
        gaps = state.gaps(buffer.spilled, through)
        written: list[PayloadFile] = []

        def work() -> None:
            for start, end in gaps:
                inside = (item for item in payloads.items() if start < item[0] <= end)
                batches = list(split_payloads(inside, self.file_bytes)) or [{}]
                # The files cover the whole gap, so that a reader can tell deleted from lost.
                bounds = [start, *(next(reversed(batch)) for batch in batches[:-1]), end]
                for batch, (after, last) in zip(batches, pairwise(bounds), strict=True):
                    self._engine.space.check_spill(state.group, min(size, self.file_bytes))
                    file = state.new_file(after, last)
                    self.store.write(file, batch)
                    written.append(file)
            payloads.clear()

        def finish(is_complete: bool) -> None:
            for file in written:
                self._add(state, file)
                self.spilled_bytes += file.size
            if is_complete:
                state.stored_bytes += size
                buffer.evict(through)
            state.spilling, state.checked_memory = False, 0
            state.writing.release()
            done()

        self._engine.space.offload(state.group, work, finish)

    def _add(self, state: GroupFiles, file: PayloadFile) -> None:
        file.checked_ms = self._engine.hooks.now_ms()
        self._trash += state.add(file)

    # --- periodic work -------------------------------------------------------------------

    def tick(self) -> None:
        if not self.groups:
            return
        now_ms = self._engine.hooks.now_ms()
        self.reader.expire_requests(now_ms)
        if now_ms < self._maintain_at_ms:
            return
        self._maintain_at_ms = next_multiple(now_ms, MAINTAIN_EVERY_MS)
        self._enforce_budget()
        for state in self.groups.values():
            if _needs_upkeep(state, now_ms):
                self._maintain(state, now_ms)
        self.empty_trash()
        self._scrub(now_ms)

    def _maintain(self, state: GroupFiles, now_ms: int) -> None:
        group, durable_index = state.group, self._engine.wal.durable_snapshot(state.group.gid)
        if state.saved is not None and state.saved[0] <= durable_index:
            state.live, state.saved = state.saved[1], None
        state.holds.expire(now_ms)
        if not all(state.holds.overlap(*span) for span in state.postponed):
            state.surveyed, state.postponed = None, []
        if state.machine.payloads.newest != state.newest:
            state.newest, state.quiet_at_ms = state.machine.payloads.newest, now_ms + QUIET_MS
        if self._needs_snapshot(state, now_ms) and self._engine.snapshotter.can_take(group):
            self._engine.snapshotter.take(group)
        if state.writing.busy:
            return
        if group.incoming is not None:
            self.keep(group)
        elif not (durable_index or group.applied_index) and now_ms >= state.kept_until_ms:
            self._discard(state, state.files)  # This node has left the group, or never joined it.
        if state.surveyed is not state.live:
            state.writing.acquire(partial(self._survey, state))
        else:
            self._next_job(state)

    def _needs_snapshot(self, state: GroupFiles, now_ms: int) -> bool:
        """Check whether a snapshot would free files, or might end a repair that keeps failing."""
        freed = state.stored_bytes - state.spilled_bytes
        if now_ms < state.retry_at_ms <= now_ms + MAINTAIN_EVERY_MS:
            return True  # A user may have deleted the messages that no replica can supply.
        if not state.files or state.saved is not None:
            return False
        if state.has_surplus_files:
            return True
        if not state.machine.payload_bytes and not state.holds:
            return state.surveyed is state.live
        # A snapshot spills the buffer. Under a steady backlog, it would write as much as it frees,
        # and consumers would read from disk what fits into memory.
        if now_ms < state.quiet_at_ms:
            freed -= state.machine.payloads.memory
        return freed >= max(self.spill_bytes_min, state.stored_bytes // SHRINK_DIVISOR)

    def _survey(self, state: GroupFiles) -> None:
        live, files = state.live, list(state.files)
        found: list[Survey] = []

        def finish() -> None:
            if live is state.live:  # Otherwise the node has left the group, or will survey again.
                self._apply_survey(state, found[0])
            state.writing.release()
            self.empty_trash()
            self._next_job(state)

        if files or live.through:
            work = partial(survey, files, live, self.file_bytes)
            self._engine.hooks.offload(lambda: found.append(work()), finish)
        else:
            state.surveyed = live
            state.writing.release()

    def _apply_survey(self, state: GroupFiles, found: Survey) -> None:
        state.surveyed = state.live
        spans = {file: (file.after, file.through) for file in found.unneeded}
        is_held = state.holds.overlap
        state.postponed = [span for span in (*spans.values(), *found.compactions) if is_held(*span)]
        self._discard(state, [file for file, span in spans.items() if not is_held(*span)])
        state.compactions = deque(span for span in found.compactions if not is_held(*span))
        for after, through in found.missing:
            if not any(start < through and after < end for start, end in state.repairs):
                problem = f"the payload file for messages {after + 1} to {through} is missing"
                self.reader.report_damage(state, after, through, problem)

    def _discard(self, state: GroupFiles, files: Sequence[PayloadFile]) -> None:
        if files:
            self._trash += files
            state.discard(files)

    def empty_trash(self, done: Callable[[], None] = lambda: None) -> None:
        """Delete the unused files that no thread is reading, and call `done`."""
        unread = [file for file in self._trash if not file.readers]
        if unread:
            self._trash = [file for file in self._trash if file.readers]
            self._engine.hooks.offload(partial(self.store.remove, unread), done)
        else:
            done()

    def _scrub(self, now_ms: int) -> None:
        """Verify one file that has not been verified since the node started, or for a long time."""
        if now_ms < self._scrub_at_ms:
            return
        self._scrub_at_ms = now_ms + SCRUB_PAUSE_MS
        since_ms = now_ms - PAYLOAD_SCRUB_EVERY_MS
        files = (file for state in self.groups.values() for file in state.files)
        # Take the least recently verified file, so that none is left out if there are too many.
        file = min(files, key=lambda one: one.checked_ms or 0, default=None)
        if file is not None and (file.checked_ms or since_ms) <= since_ms:
            file.checked_ms = now_ms
            self.reader.verify(file)

    # --- repair, compaction and catch-up -------------------------------------------------

    def _next_job(self, state: GroupFiles) -> None:
        now_ms = self._engine.hooks.now_ms()
        if state.working or now_ms < state.retry_at_ms:
            return
        is_repair = bool(state.repairs)
        if not is_repair and not state.compactions:
            return
        after, through = state.repairs[0] if is_repair else state.compactions.popleft()

        def done(file: PayloadFile | None, problem: str) -> None:
            if is_repair and file is not None:  # The range may need more files.
                self.build(state, (after, through), False, done)
                return
            state.working = False
            if is_repair and state.repairs:
                state.repairs.rotate(-1)
                if not problem:
                    state.repairs.pop()
                    self.repaired += 1
                    log.info(
                        "group %d: repaired messages %d to %d", state.group.gid, after + 1, through
                    )
            if problem:
                state.retry_at_ms = self._engine.hooks.now_ms() + RETRY_MS
            self.empty_trash()
            # A held compaction ends at once, so a direct call could nest once for each file.
            self._engine.hooks.soon(partial(self._next_job, state))

        state.working = True
        self.build(state, (after, through), not is_repair, done)

    def catch_up(self, group: Group, shortfall: Shortfall, done: Callable[[str], None]) -> None:
        """Get the payloads of the leader's snapshot. Call `done` with "", or with the problem."""
        CatchUp(self._engine, self.groups[group.gid], shortfall, self._fetching, done).run()

    def build(
        self,
        state: GroupFiles,
        span: Range,
        compact: bool,
        done: BuildDone,
        live: LivePayloads | None = None,
    ) -> None:
        """Write the first file that a range lacks. With `compact`, rewrite the range as one file.

        Args:
            live: the payloads to keep, if not those of the group's durable snapshot.
        """

        def written(file: PayloadFile | None, problem: str) -> None:
            if file is not None:
                self._add(state, file)
            state.writing.release()
            self._rebuilding.release()
            done(file, problem)

        def start() -> None:
            if (job := self._plan(state, *span, compact, live)) is not None:
                job.run(written)
            else:
                written(None, "")

        self._rebuilding.acquire(partial(state.writing.acquire, start))

    def _plan(
        self, state: GroupFiles, after: int, through: int, compact: bool, live: LivePayloads | None
    ) -> FileBuilder | None:
        """Return the job that writes the next file for a range, or None if the range needs none."""
        files = state.overlapping(after, through)
        replaced = files if compact else [file for file in files if file.damaged][:1]
        if replaced:
            after, through = replaced[0].after, replaced[-1].through
        elif gaps := ([] if compact else state.gaps(after, through)):
            after, through = gaps[0]
        else:
            return None
        if is_held := state.holds.overlap(after, through):
            state.postponed.append((after, through))
        live = live or state.live
        if is_held or through > live.through:
            live = None
        if compact and live is None:
            return None  # A backup has started. Keeping the deleted payloads would exhaust memory.
        size = None if replaced else self.file_bytes
        return FileBuilder(self._engine, state, after, through, live, size)


def _needs_upkeep(state: GroupFiles, now_ms: int) -> bool:
    """Return False for a group that has no files, and to which nothing has happened."""
    return bool(
        state.files
        or state.newest != state.machine.payloads.newest
        or state.saved is not None
        or state.surveyed is not state.live
        or state.group.incoming is not None
        or now_ms < state.retry_at_ms
        or state.repairs
        or state.compactions
        or state.postponed
        or state.holds
    )
