"""Describes the steps of a run, from its journal or from the record that has replaced it."""

import asyncio
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import batched, chain, islice
from typing import Final

import msgspec
from msgspec.structs import replace

from dss.base.errors import Unavailable
from dss.base.journals import Signal, Step
from dss.base.limits import BODY_BYTES_MAX
from dss.server.core.payloads import Payloads
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.task_lookup import Unread, look_up_timeline
from dss.server.core.queues.workflows import runs
from dss.server.core.queues.workflows.runs import Gather, Run
from dss.server.services.queues.payloads import PayloadLoader
from dss.server.services.queues.replicas.leader_reads import read_on_leader
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.tasks.lookups import Stored
from dss.server.services.queues.workflows.entries import decoded, read_entries
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

STEPS_SHOWN_MAX: Final = 1_000
SAMPLE_MAX: Final = 20
ENTRIES_AT_ONCE: Final = 1_000
"""How many entries are decoded in one iteration of the event loop."""
_CHILD_STATES: Final = {
    runs.FAILED: "failed",
    runs.UNFINISHED: "unfinished",
    runs.CANCELLED: "cancelled",
    runs.SUCCEEDED: "succeeded",
}
"""In the order in which a sample lists them."""


class TaskLink(msgspec.Struct, frozen=True):
    """Names another task."""

    queue: str
    """The task's queue."""
    id: str
    """The task's id."""


class ChildView(TaskLink, frozen=True):
    """One child of a gather."""

    index: int
    """The child's position in the gather."""
    state: str
    """`unfinished`, `succeeded`, `failed` or `cancelled`, as the parent knows it."""


class ChildCounts(msgspec.Struct, frozen=True):
    """The children of a gather. The counts of a running one can lag by a second."""

    total: int
    """The number of children."""
    unfinished: int
    """How many have not ended."""
    succeeded: int
    """How many have succeeded."""
    failed: int
    """How many have failed, have expired or were deleted."""
    cancelled: int
    """How many were cancelled, or were never sent because the gather had ended."""
    sample: list[ChildView]
    """Up to 20 of the children, starting with the failed and the unfinished ones."""


class StepView(msgspec.Struct, omit_defaults=True):
    """One step of a run. A function's step appears once it has ended."""

    name: str
    """The step's name."""
    type: str
    """`step`, `gather`, `signal` or `sleep`."""
    state: str
    """`waiting`, `succeeded`, `failed`, `timed_out` or `cancelled`. It is `received` for a signal
    that no step has consumed.
    """
    started_at_ms: int
    """The Unix time at which the step has started, in ms."""
    ended_at_ms: int | None = None
    """The Unix time at which the step has ended, in ms."""
    due_at_ms: int | None = None
    """The Unix time at which a waiting step's timer ends, in ms."""
    error: str | None = None
    """Why the step has failed."""
    children: ChildCounts | None = None
    """The children of a gather."""


class Timeline(msgspec.Struct, frozen=True):
    """The field names here and in the structs above are a disk format."""

    sequence: int = 0
    steps: list[StepView] = []
    earlier_steps: int = 0
    parent: TaskLink | None = None
    signal_ids: bytes = b""


TIMELINE: Final = Method[tuple[str, int, int, bytes], Timeline | None]("queue.timeline")
"""Takes (queue, partition, sequence number, key). A node that is no leader responds with None."""
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Timeline).decode


class Timelines:
    def __init__(
        self, transport: Transport, partitions: Partitions, payloads: PayloadLoader
    ) -> None:
        self._transport = transport
        self._partitions = partitions
        self._payloads = payloads

    def start(self) -> None:
        TIMELINE.serve(self._transport, lambda _, request: self._read_as_leader(*request))

    async def of(self, queue: str, stored: Stored) -> Timeline | None:
        """Return the timeline of a run that a lookup has just found, or None if it has none.

        Raises:
            Unavailable: the partition has no leader.
        """
        request = queue, stored.partition, stored.sequence, stored.task_key or b""
        timeline = await read_on_leader(
            self._partitions,
            stored.partition,
            partial(self._read_as_leader, *request),
            lambda node: TIMELINE.call(self._transport, node, request),
        )
        if timeline is None:
            text = f"the run cannot be read: partition {stored.partition} has no reachable leader"
            raise Unavailable(text, retry_after_ms=500)
        # A rerun has the same key, but not the steps of the earlier run.
        is_restored = stored.record is not None and stored.record.is_restored
        return timeline if timeline.sequence == stored.sequence or is_restored else None

    async def _read_as_leader(
        self, queue: str, partition: int, sequence: int, key: bytes
    ) -> Timeline | None:
        # The lookup has confirmed this leader a moment ago.
        if partition not in self._partitions.led:
            return None
        machine = self._partitions.machines[partition]
        if sequence in machine.workflows.runs.items:
            try:
                return await self.describe(machine, sequence)
            except Unavailable:
                if sequence in machine.workflows.runs.items:  # Otherwise it has been archived.
                    raise
        pages: Payloads = {}
        now_ms = self._partitions.unix_ms()
        while isinstance(found := look_up_timeline(machine, queue, key, now_ms, pages), Unread):
            payloads = await read_entries(self._payloads, machine, found.sequences)
            pages.update(zip(found.sequences, payloads, strict=True))
        return Timeline() if found is None else _decode(found)

    async def describe(self, machine: QueueMachine, sequence: int) -> Timeline:
        """Return the timeline of a run that has a journal."""
        run = machine.workflows.runs.get(sequence)
        assert run is not None
        signal_ids = bytes(run.signal_ids)
        entries = [entry for entry in run.entries_from() if entry.type in (runs.STEP, runs.SIGNAL)]
        views = _Views()
        for number, some in enumerate(batched(entries, ENTRIES_AT_ONCE, strict=False)):
            if number:
                await asyncio.sleep(0)
            sequences = [entry.sequence for entry in some]
            payloads = await read_entries(self._payloads, machine, sequences)
            for item in decoded(some, payloads, len(views.signals)):
                assert isinstance(item, Step | Signal)
                views.add(item)
        steps = list(views.items.values())[-STEPS_SHOWN_MAX:]
        for view in steps:
            _complete(view, run)
        parent = run.parent and TaskLink(run.parent[0], run.parent[1].hex())
        return Timeline(sequence, steps, len(views.items) - len(steps), parent, signal_ids)


def encoded(timeline: Timeline) -> bytes:
    """Encode a timeline for its record, without its first steps if it is too large."""
    while len(data := _encode(timeline)) > BODY_BYTES_MAX:
        dropped = len(timeline.steps) // 2
        earlier = timeline.earlier_steps + dropped
        timeline = replace(timeline, steps=timeline.steps[dropped:], earlier_steps=earlier)
    return data


class _Views:
    """Merges the entries of each step.

    Attributes:
        items: the steps by name, and the signals that no step has consumed by number.
    """

    def __init__(self) -> None:
        self.items: dict[str | int, StepView] = {}
        self.signals: list[StepView] = []
        self._consumed: dict[str, int] = {}

    def add(self, item: Step | Signal) -> None:
        if isinstance(item, Signal):
            self.signals.append(StepView(item.name, "signal", "received", item.at_ms))
            self.items[item.number] = self.signals[-1]
            return
        if item.type == "note":
            return
        # A wait that has lost a race is recorded again, and leaves its signal to another one.
        if (number := self._consumed.pop(item.name, None)) is not None:
            self.items[number] = self.signals[number]
        if item.signal is not None and self.items.pop(item.signal, None) is not None:
            self._consumed[item.name] = item.signal
        view = StepView(item.name, item.type, item.state, item.at_ms - item.duration_ms)
        earlier = self.items.get(item.name)
        if earlier is not None and earlier.state == "waiting":
            view.started_at_ms = earlier.started_at_ms
        if item.state != "waiting":
            view.ended_at_ms, view.error = item.at_ms, item.error
        elif item.timeout_ms is not None:
            view.due_at_ms = item.at_ms + item.timeout_ms
        self.items[item.name] = view


def _complete(view: StepView, run: Run) -> None:
    """Add what the run's state shows, but its entries do not."""
    gather = run.gathers.get(view.name) if view.type == "gather" else None
    if gather is not None:
        counts = view.children = _counts_of(gather, run.gather_id(view.name))
        if view.state == "waiting" and gather.is_done:
            view.ended_at_ms = gather.ended_at_ms or None
            if gather.fail_fast and counts.failed:
                view.state = "failed"
            else:
                is_cut_short = gather.is_cancelled or gather.fail_fast
                view.state = "cancelled" if counts.cancelled and is_cut_short else "succeeded"
    if view.state == "waiting" and run.ended_at_ms:
        view.state, view.ended_at_ms, view.due_at_ms = "cancelled", run.ended_at_ms, None


def _counts_of(gather: Gather, gather_id: bytes) -> ChildCounts:
    states = gather.states
    sample = [
        ChildView(
            gather.queues[gather.places[index]][0],
            runs.child_key(gather_id, index).hex(),
            index,
            _CHILD_STATES[states[index]],
        )
        for index in islice(_indexes_of(states, _CHILD_STATES), SAMPLE_MAX)
    ]
    never_sent = gather.unsent if gather.is_cancelled else 0
    return ChildCounts(
        len(states),
        gather.unfinished + gather.unsent - never_sent,
        states.count(runs.SUCCEEDED),
        states.count(runs.FAILED),
        states.count(runs.CANCELLED) + never_sent,
        sample,
    )


def _indexes_of(states: bytearray, wanted: Iterable[int]) -> Iterator[int]:
    def find_all(state: int) -> Iterator[int]:
        index = -1
        while (index := states.find(state, index + 1)) >= 0:
            yield index

    return chain.from_iterable(map(find_all, wanted))
