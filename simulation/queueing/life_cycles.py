"""Checks that a message is in exactly one state, and that a replica can say how it has ended.

The results of commands show neither the history nor the recent endings. These checks therefore read
the first replica that applies each log entry, as a status lookup does. replica.py compares the
others with it.
"""

from typing import Final

from dss.server.core.queues import endings
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import Record
from simulation.queueing.history_model import ModelEntry
from simulation.queueing.model import PartitionModel
from simulation.queueing.queue_model import QueueModel

FULL_CHECK_EVERY: Final = 32
"""All messages are compared once per this many log entries, and otherwise only the ended ones."""


def check_life_cycles(index: int, machine: QueueMachine, model: PartitionModel) -> None:
    """Compare a replica with the model, after both have applied log entry `index`."""
    # A message that has ended may also have left and entered other queues in the same entry.
    must_remember = 2 * len(model.just_ended) <= endings.GENERATION_ENDINGS
    for expected, sequence in model.just_ended:
        queue = machine.queue(expected.name)
        if queue is None or queue.incarnation != expected.incarnation:
            continue
        _check_entry(sequence, queue.history.get(sequence), expected.history.get(sequence))
        _check_ending(machine, expected, sequence, must_remember)
    if index % FULL_CHECK_EVERY == 0:
        check_all_messages(machine, model)


def check_all_messages(machine: QueueMachine, model: PartitionModel) -> None:
    """Compare where each message is, and what the queues' limits count."""
    for name, expected in model.queues.items():
        queue = machine.queue(name)
        assert queue is not None, f"queue {name!r} is missing"
        _check_places(queue, expected)
        for record in queue.history.records():
            _check_entry(record.sequence, record, expected.history[record.sequence])
        for sequence in expected.returned:
            _check_ending(machine, expected, sequence, must_remember=False)
        held = [*expected.messages.values(), *(letter.message for letter in expected.dead.values())]
        limited = machine.length(name), machine.size(name)
        wanted = len(expected.messages), sum(message.size for message in held)
        assert limited == wanted, f"the limits of {name!r} count {limited}, not {wanted}"
    announced = {(name, record.sequence) for name, record in machine.cancelling()}
    cancelled = {
        (name, sequence)
        for name, expected in model.queues.items()
        for sequence, message in expected.messages.items()
        if message.cancelled
    }
    assert announced == cancelled, f"the cancelled leases are {announced}, not {cancelled}"
    assert machine.unix_clock.offsets == model.clock.offsets, machine.unix_clock.offsets


def _check_places(queue: Queue, expected: QueueModel) -> None:
    for place in ("messages", "dead", "history"):
        wanted = set(getattr(expected, place))
        found = {record.sequence for record in getattr(queue, place).records()}
        assert found == wanted, (
            f"{place} of {queue.name!r}: {sorted(wanted - found)} are missing, and "
            f"{sorted(found - wanted)} are unexpected"
        )


def _check_entry(sequence: int, record: Record | None, entry: ModelEntry | None) -> None:
    if record is None or entry is None:
        assert (record or entry) is None, f"the history has {record} for {sequence}, not {entry}"
        return
    found = ModelEntry(
        record.outcome,
        record.size + record.metadata_size,
        record.tries,
        record.deliveries,
        record.sent_ms,
        record.started_at_ms,
        record.due_ms,
        entry.errors if record.failure.reason in entry.errors else (record.failure.reason,),
        entry.report and record.failure.report,
    )
    assert found == entry, f"the history has {found} for message {sequence}, not {entry}"


def _check_ending(
    machine: QueueMachine, queue: QueueModel, sequence: int, must_remember: bool
) -> None:
    """Check that a replica reports a message's latest ending or none, but no earlier one."""
    ending = machine.recent_endings.find(queue.name, queue.incarnation, sequence)
    if sequence in queue.messages or sequence in queue.dead:
        assert ending is None, f"message {sequence} is in {queue.name!r}, but has {ending}"
    elif ending is not None or must_remember:
        found, expected = ending and (ending.outcome, ending.moved_to), queue.endings[sequence]
        assert found == expected, f"message {sequence} left {queue.name!r} as {found}: {expected}"
