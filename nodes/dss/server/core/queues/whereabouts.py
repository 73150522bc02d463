"""Where the messages of a queue can be, during their life and after it. Nothing is changed.

A message is in the queue, among its dead letters or in its history. If it has failed in a queue
with a `dead_letter_queue`, it is in one of those three places of that other queue instead.
"""

from typing import Final

import msgspec
from msgspec.structs import replace

from dss.server.core.queues.blocks import DUE, SENT
from dss.server.core.queues.endings import FAILED, STATE_OF_OUTCOME
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import Record
from dss.server.core.queues.search import Filter, Source

_LATEST_MS: Final = 2**62


class TaskFilter(msgspec.Struct, frozen=True, omit_defaults=True):
    """Selects messages that have ended: the history and the dead letters. None means any value."""

    state: str | None = None
    since_ms: int | None = None
    until_ms: int | None = None
    """The Unix times between which the messages have ended."""
    name: str | None = None
    task_id: str | None = None
    """This and `name` are in the payload, so the queue service checks them."""
    includes_unfinished: bool = False
    """If True, also select the messages that are still in the queue."""
    sent_since_ms: int | None = None
    """The Unix time since which the messages were sent. It replaces `since_ms` and `until_ms`."""


def find_message(machine: QueueMachine, queue: Queue, sequence: int) -> tuple[Queue, Record] | None:
    """Return the row of one of a queue's messages, and the queue that holds it now."""
    for index in queue.indexes:
        if (record := index.get(sequence)) is not None:
            return queue, record
    if (target := dead_letter_queue(machine, queue)) is not None:
        for index in target.indexes:
            record = index.get(sequence)
            if record and record.failure.moved and record.failure.origin[0] == queue.name:
                return target, record
    return None


def task_sources(
    machine: QueueMachine, queue: Queue, tasks: TaskFilter, wanted: Filter
) -> list[Source]:
    """Return the indexes to search for `tasks`, each with `wanted` and its further conditions."""
    has_times = tasks.since_ms is not None or tasks.until_ms is not None
    since_ms = tasks.since_ms or 0
    until_ms = _LATEST_MS if tasks.until_ms is None else tasks.until_ms
    outcomes = frozenset(code for code, state in STATE_OF_OUTCOME.items() if state == tasks.state)
    in_history = replace(
        wanted,
        outcomes=None if tasks.state is None else outcomes,
        between=(DUE, since_ms, until_ms) if has_times else None,
    )
    sources: list[Source] = [(queue.history, in_history)]
    if tasks.includes_unfinished:
        sources.append((queue.messages, wanted))
    if tasks.state in (None, STATE_OF_OUTCOME[FAILED]):
        log_times = machine.unix_clock.log_ms(since_ms), machine.unix_clock.log_ms(until_ms)
        between = (DUE, *log_times) if has_times else None
        sources.append((queue.dead, replace(wanted, between=between)))
        target = dead_letter_queue(machine, queue)
        if target is not None and target.messages.failures.origins:
            # A moved message has no time of failure.
            between = (SENT, *log_times) if has_times else None
            sources.append((target.messages, replace(wanted, source=queue.name, between=between)))
    if tasks.sent_since_ms is not None:
        # The history has Unix times, and the other indexes have log times.
        log_ms = machine.unix_clock.log_ms(tasks.sent_since_ms)
        for position, (index, conditions) in enumerate(sources):
            start_ms = tasks.sent_since_ms if index is queue.history else log_ms
            sources[position] = index, replace(conditions, between=(SENT, start_ms, _LATEST_MS))
    return sources


def dead_letter_queue(machine: QueueMachine, queue: Queue) -> Queue | None:
    target = machine.queue(queue.settings.dead_letter_queue or "")
    return None if target is queue else target
