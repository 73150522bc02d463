"""Copies a run's journal into a running queue, for `dss queue restore`.

A journal can be far larger than a command, and must be complete before its message can be
delivered. It therefore arrives in *fragments* just ahead of the message, and waits under a negative
key in the table of runs.
"""

from collections.abc import Callable, Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from dss.base.errors import Invalid
from dss.base.limits import GATHER_CHILDREN_MAX, GATHER_QUEUES_MAX, RUN_BYTES_MAX
from dss.server.core.machine import DECODE_ERRORS
from dss.server.core.queues.commands import Fragment
from dss.server.core.queues.partition import Partition
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.workflows import runs
from dss.server.core.queues.workflows.runs import Gather, Run
from dss.server.core.queues.workflows.table import encode

HEAD: Final = -1
GATHER: Final = -2
"""The types of the fragments that are no entries. A journal starts with its head."""
_FORGET_UNFINISHED: Final = bytes.maketrans(bytes([runs.UNFINISHED]), bytes([runs.UNSENT]))
_decode_run: Final = msgspec.msgpack.Decoder(Run).decode
_decode_gather: Final = msgspec.msgpack.Decoder(tuple[str, Gather]).decode


def fragments_of(run: Run, read: Callable[[int], bytes]) -> Iterator[Fragment]:
    """Yield a run without its parts, which name the partitions and queues of another time."""
    head = replace(
        run, entries=bytearray(), size=0, gathers={}, delivery=0, wakes=runs.AWAKE, first_sequence=0
    )
    yield Fragment(HEAD, encode(head))
    for name, gather in run.gathers.items():
        restored = replace(
            gather,
            states=gather.states.translate(_FORGET_UNFINISHED),
            parts=[],
            unsent=gather.unsent + gather.unfinished,
            unfinished=0,
            is_restored=True,
        )
        yield Fragment(GATHER, encode((name, restored)))
    for entry in run.entries_from():
        if entry.type != runs.PART:
            yield Fragment(entry.type, read(entry.sequence))


def check_fragment(fragment: Fragment) -> None:
    """Raise Invalid for a fragment that would fail in the state machine."""
    try:
        if fragment.type == HEAD:
            run = _decode_run(fragment.data)
            is_bare = not (run.entries or run.gathers or run.ended_at_ms or run.first_sequence)
            is_valid = len(run.key) == 16 and is_bare
        elif fragment.type == GATHER:
            is_valid = _is_consistent(_decode_gather(fragment.data)[1])
        else:
            is_valid = fragment.type != runs.PART
    except DECODE_ERRORS:
        is_valid = False
    if not is_valid:
        raise Invalid("a run's journal is not from `dss queue restore`")


def _is_consistent(gather: Gather) -> bool:
    states = gather.states
    return (
        0 < len(states) == len(gather.places) <= GATHER_CHILDREN_MAX
        and max(gather.places) < max(1, len(gather.queues)) <= GATHER_QUEUES_MAX
        and (gather.unsent, gather.unfinished) == (states.count(runs.UNSENT), 0)
        and not (gather.parts or runs.UNFINISHED in states or max(states) > runs.CANCELLED)
    )


class RunRestores(Partition):
    """The part of the handler of `Restore` that assembles journals."""

    def _add_fragment(self, queue: Queue, restore_id: str, fragment: Fragment) -> None:
        slot = _slot(queue, restore_id)
        if fragment.type == HEAD:
            self._discard_journal(self._take_journal(queue, restore_id))
            run = _decode_run(fragment.data)
            if run.queue != queue.name and run.salt:  # The original run may need its own children.
                run.salt = runs.digest_of(16, run.salt, queue.name)
            run.queue, run.incarnation = queue.name, queue.incarnation
            self.workflows.add_run(slot, run)
        elif slot in self.workflows.runs.items:
            run = self.workflows.edit_run(slot)
            if fragment.type == GATHER:
                name, run.gathers[name] = _decode_gather(fragment.data)
            elif run.size <= 2 * RUN_BYTES_MAX:
                self._add_payload(run, fragment.type, fragment.data)

    def _take_journal(self, queue: Queue, restore_id: str) -> Run | None:
        """Remove the journal that the restore has assembled. The caller adds or discards it."""
        slot = _slot(queue, restore_id)
        return self.workflows.runs.pop(slot) if slot in self.workflows.runs.items else None

    def _add_journal(self, queue: Queue, sequence: int, run: Run) -> None:
        self.workflows.add_run(sequence, run)
        for index in (queue.messages, queue.dead):
            if (record := index.get(sequence)) is not None:
                self._mark_as_run(index, record)

    def _discard_journal(self, run: Run | None) -> None:
        if run is not None:
            self._drop_entries(run)


def _slot(queue: Queue, restore_id: str) -> int:
    return -1 - int.from_bytes(runs.digest_of(7, queue.name, queue.incarnation, restore_id))
