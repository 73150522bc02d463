"""All runs and links of a partition, and what the end of a message does to them."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from dss.base.journals import ChildOutcome
from dss.base.limits import MIB, RUN_BYTES_MAX
from dss.server.core.queues import sizes
from dss.server.core.queues.blocks import KIND, TASK_HIGH, TASK_LOW
from dss.server.core.queues.commands import TaskResult
from dss.server.core.queues.endings import STATE_OF_OUTCOME
from dss.server.core.queues.index import MessageIndex, Span
from dss.server.core.queues.task_records import KEY_HALVES
from dss.server.core.queues.workflows.runs import (
    GATHER_ID_BYTES,
    PAGE_BYTES,
    SUCCEEDED,
    UNFINISHED,
    Gather,
    Journal,
    Link,
    OutcomePage,
    Run,
    child_index,
    outcome_bytes,
    state_of,
)
from dss.server.core.queues.workflows.table import Table, Usages, encode

CLOSED_LINKS_MAX: Final = 2_048
"""How many closed links a partition remembers. A send with an older fence must be repeated."""
TOO_LARGE: Final = (
    f"its result was dropped, because a run stores at most {RUN_BYTES_MAX // MIB} MiB. Store "
    "large results elsewhere, and return references"
)


class Images(msgspec.Struct, array_like=True):
    """The runs and links that have changed since a backup has begun, as they were before."""

    through: int | None = None
    """See `Mark.through`. It is None until the seal."""
    runs: dict[int, bytes | None] = {}
    links: dict[bytes, bytes | None] = {}
    """None stands for an item that did not exist."""
    children: list[tuple[int, int]] = []
    """The first sequence number and the count of the children that were sent before the seal."""
    size: int = 0

    def has_run(self, sequence: int) -> bool:
        return sequence > 0 and (self.through is None or sequence <= self.through)


class Work(msgspec.Struct):
    """What has changed since the leader's courier has last looked. It is not replicated."""

    gathers: dict[tuple[int, str], int] = {}
    """The first part to send or cancel, by the run's sequence number and the gather's name."""
    links: dict[bytes, bool] = {}
    """The links that have new outcomes. True if the parent may be waiting for those."""
    ended_runs: dict[int, None] = {}
    needs_scan: bool = False
    """True if any run or link may need the courier, as after the deletion of a queue."""


class WorkflowStore:
    """The runs and the links of one partition.

    Attributes:
        runs: by the sequence numbers of their messages. A negative one has the start of a journal
            whose message `dss queue restore` has yet to add.
        links: by the ids of their gathers.
        closures: how many links have been closed.
        closed: the latest of those, each with the value that `closures` then took.
        forgotten: that value for the last link that has left `closed`.
        images: by the ids of the running backups.
        continued: the present sequence number of each run that has a `first_sequence`, by that.
        outcomes: the children that the current log entry has ended, by link.
    """

    def __init__(self) -> None:
        self.usages = Usages()
        self.runs = Table[int, Run](Run, self.usages)
        self.links = Table[bytes, Link](Link, self.usages)
        self.closures = self.forgotten = 0
        self.closed: dict[bytes, int] = {}
        self.images: dict[str, Images] = {}
        self.continued: dict[int, int] = {}
        self.outcomes: dict[bytes, list[ChildOutcome]] = {}
        self.has_edits = False
        self.work: Work | None = None

    @property
    def memory(self) -> int:
        images = sum([images.size for images in self.images.values()]) if self.images else 0
        return self.usages.total.memory + images

    @property
    def is_frozen(self) -> bool:
        """True between the begin and the seal of a backup, when no courier may change a gather."""
        return any(images.through is None for images in self.images.values())

    def is_held(self, sequence: int) -> bool:
        """Return True if a running backup may need a run."""
        return any(images.has_run(sequence) for images in self.images.values())

    def journals(self) -> Iterator[Journal]:
        yield from (run for _, run in self.runs.pairs())
        yield from (link for _, link in self.links.pairs())

    def sequences_after(self, sequence: int) -> set[int]:
        """Return the sequence numbers above `sequence` that any entry has."""
        entries = (entry for journal in self.journals() for entry in journal.entries_from())
        return {entry.sequence for entry in entries if entry.sequence > sequence}

    # --- changing items ------------------------------------------------------------------

    def edit_run(self, sequence: int) -> Run:
        self._before_run_changes(sequence)
        return self.runs.edit(sequence)

    def add_run(self, sequence: int, run: Run) -> None:
        self._before_run_changes(sequence)
        self.runs.add(sequence, run)
        if run.first_sequence:
            self.continued[run.first_sequence] = sequence

    def writable(self, sequence: int, run: Run) -> Run:
        """Start to edit the stored run, or else add `run`."""
        if sequence in self.runs.items:
            return self.edit_run(sequence)
        self.add_run(sequence, run)
        return run

    def pop_run(self, sequence: int) -> Run:
        run = self.runs.pop(sequence)
        self.continued.pop(run.first_sequence, None)
        return run

    def _before_run_changes(self, sequence: int) -> None:
        self.has_edits = True
        for images in self.images.values():
            if images.has_run(sequence) and sequence not in images.runs:
                image = images.runs[sequence] = self.runs.encoded(sequence)
                images.size += sizes.PACKED_RUN_BYTES + len(image or b"")

    def edit_link(self, gather_id: bytes) -> Link:
        self._before_link_changes(gather_id)
        return self.links.edit(gather_id)

    def add_link(self, gather_id: bytes, link: Link) -> None:
        self._before_link_changes(gather_id)
        self.links.add(gather_id, link)

    def _before_link_changes(self, gather_id: bytes) -> None:
        self.has_edits = True
        for images in self.images.values():
            if gather_id not in images.links:
                image = images.links[gather_id] = self.links.encoded(gather_id)
                images.size += sizes.PACKED_RUN_BYTES + len(image or b"")

    def flush(self) -> None:
        self.runs.flush()
        self.links.flush()
        self.has_edits = False

    # --- runs ----------------------------------------------------------------------------

    def present_sequence(self, sequence: int) -> int:
        """Return the key in `runs` of the run that a link's `Parent` names."""
        return self.continued.get(sequence, sequence)

    def note_parts(self, sequence: int, name: str, first: int) -> None:
        """Have the courier send or cancel a gather's parts, from the part `first` on."""
        if self.work is not None:
            gathers = self.work.gathers
            gathers[sequence, name] = min(first, gathers.get((sequence, name), first))

    def cancel_gather(self, sequence: int, name: str, gather: Gather) -> None:
        if not (gather.is_cancelled or gather.is_done):
            gather.is_cancelled = True
            self.note_parts(sequence, name, 0)

    def cancel_gathers(self, sequence: int, run: Run) -> None:
        for name, gather in run.gathers.items():
            self.cancel_gather(sequence, name, gather)

    def end_run(self, sequence: int, now_ms: int, keep_ms: int) -> None:
        """Note that a run's message has left all queues."""
        run = self.edit_run(sequence)
        run.ended_at_ms, run.keep_ms = now_ms, keep_ms
        self.cancel_gathers(sequence, run)
        self.note_ended(sequence)
        link, index = self.link_of(run.queue, run.key), child_index(run.key)
        if link is not None and index < len(link.states) and link.states[index] != SUCCEEDED:
            ended_runs = self.edit_link(run.key[:GATHER_ID_BYTES]).ended_runs
            if index in ended_runs:  # A rerun has the same id.
                self.note_ended(ended_runs[index])
            ended_runs[index] = sequence

    def may_continue(self, sequence: int, run: Run) -> bool:
        """Return True if an ended run must keep its journal, because its parent may retry it."""
        link = self.link_of(run.queue, run.key)
        return link is not None and link.ended_runs.get(child_index(run.key)) == sequence

    def note_ended(self, sequence: int) -> None:
        if self.work is not None:
            self.work.ended_runs[sequence] = None

    # --- links ---------------------------------------------------------------------------

    def link_of(self, queue: str, key: bytes | None) -> Link | None:
        """Return the link of a task in `queue`, or None if the task is no child."""
        link = self.links.get(key[:GATHER_ID_BYTES]) if key and self.links.items else None
        return link if link is not None and link.has_queue(queue) else None

    def end_children(
        self,
        queue: str,
        index: MessageIndex,
        span: Span,
        outcome: int,
        reason: str,
        results: Sequence[TaskResult | None],
    ) -> Sequence[TaskResult | None]:
        """Add the outcomes of the children among ending rows to their links.

        Return `results` without those that were meant only for a parent.
        """
        kept = list(results)
        keys = map(KEY_HALVES.pack, span.values(TASK_HIGH), span.values(TASK_LOW), strict=True)
        for position, (key, kind) in enumerate(zip(keys, span.values(KIND), strict=True)):
            if not kind or key[:GATHER_ID_BYTES] not in self.links.items:
                continue
            result = results[position] if position < len(results) else None
            if result is not None and not index.tasks.kinds[kind].result_ttl_ms:
                kept[position] = None
            text = None if result is None else result.value.decode(errors="replace")
            self.end_child(queue, key, STATE_OF_OUTCOME[outcome], reason, text)
        return kept

    def end_child(
        self, queue: str, key: bytes, state: str, reason: str = "", result: str | None = None
    ) -> None:
        gather_id, number = key[:GATHER_ID_BYTES], child_index(key)
        link = self.edit_link(gather_id)
        if not link.has_queue(queue) or number >= len(link.states):
            return  # A producer has reused a child's id.
        before = link.states[number]
        # A child may succeed after its failure, by a late ack or a redrive.
        if before != UNFINISHED and (before == SUCCEEDED or state != "succeeded"):
            return
        outcome = ChildOutcome(number, key.hex(), state, result, reason or None)
        outcome = within_limit(outcome, link.size)
        link.states[number] = state_of(outcome)
        link.unfinished -= before == UNFINISHED
        is_failure = link.states[number] != SUCCEEDED
        is_urgent = not link.unfinished or (is_failure and not link.has_failures)
        link.has_failures |= is_failure
        self.outcomes.setdefault(gather_id, []).append(outcome)
        self.note_link(gather_id, is_urgent=is_urgent)

    def note_link(self, gather_id: bytes, *, is_urgent: bool) -> None:
        if self.work is not None:
            self.work.links[gather_id] = is_urgent or self.work.links.get(gather_id, False)

    def take_pages(self) -> Iterator[tuple[Link, bytes]]:
        """Yield the pages of `outcomes`, each with the link to which the caller must add it."""
        outcomes, self.outcomes = self.outcomes, {}
        # Replicas may end the same rows in different batches, so the order is made explicit.
        for gather_id in sorted(outcomes):
            link = self.edit_link(gather_id)
            for children in paged(outcomes[gather_id]):
                yield link, encode(OutcomePage(link.round, children))

    def lowest_fence(self, gather_id: bytes) -> int:
        """Return the lowest fence that proves a command newer than any closure of this link."""
        link = self.links.get(gather_id)
        if link is not None:
            return link.fence
        return self.closed.get(gather_id, self.forgotten)

    def close_link(self, gather_id: bytes) -> Link:
        self.closures += 1
        self.closed.pop(gather_id, None)
        self.closed[gather_id] = self.closures
        if len(self.closed) > CLOSED_LINKS_MAX:
            self.forgotten = self.closed.pop(next(iter(self.closed)))
        for images in self.images.values():
            images.links.pop(gather_id, None)
        link = self.links.pop(gather_id)
        for sequence in link.ended_runs.values():
            self.note_ended(sequence)
        return link


def within_limit(outcome: ChildOutcome, stored_bytes: int) -> ChildOutcome:
    """Turn a success into a failure if its result does not fit beside `stored_bytes`."""
    if outcome.result is None or stored_bytes + len(outcome.result) <= RUN_BYTES_MAX:
        return outcome
    return replace(outcome, state="failed", result=None, error=TOO_LARGE)


def paged(outcomes: Iterable[ChildOutcome]) -> Iterator[list[ChildOutcome]]:
    page: list[ChildOutcome] = []
    size = 0
    for outcome in outcomes:
        added = outcome_bytes(outcome)
        if page and size + added > PAGE_BYTES:
            yield page
            page, size = [], 0
        page.append(outcome)
        size += added
    if page:
        yield page
