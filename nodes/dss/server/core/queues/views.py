"""Queue statistics within one partition, and the explanations in "queue full" errors."""

from collections.abc import Iterable, Mapping
from itertools import islice
from operator import itemgetter
from typing import Final

from dss.server.core.queues.blocks import DUE, SEQUENCE, Deadline
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import BEHIND, DELAYED, LEASED, Counters

HELD: Final = ("ready", "leased", "delayed", "behind")
"""The message states that count towards `max_length`."""
STATES: Final = (*HELD, "dead")


def ready(queue: Queue, now_ms: int) -> int:
    """Return the number of messages that can be received, which is 0 while the queue is paused."""
    if queue.settings.paused or queue.paused_until_ms or queue.tasks.holds:
        return 0
    return queue.messages.ready if queue.flow is None else queue.flow.deliverable(now_ms)


def throttled(queue: Queue, now_ms: int) -> int:
    """Return the number of ready messages that limits or timed pauses hold back."""
    is_stopped = queue.paused_until_ms or queue.tasks.holds
    if (queue.flow is None and not is_stopped) or queue.settings.paused:
        return 0
    return queue.messages.ready - ready(queue, now_ms)


def counts(queue: Queue) -> dict[str, int]:
    """Return the number of the queue's messages in each of STATES."""
    messages = queue.messages
    return {
        "ready": messages.ready,
        "leased": messages.counts[LEASED],
        "delayed": messages.counts[DELAYED],
        "behind": messages.counts[BEHIND],
        "dead": len(queue.dead),
    }


def stats(queue: Queue) -> dict[str, int]:
    """Return the queue's message counts, plus `oldest_ms`: when its oldest message was sent.

    `oldest_ms` is omitted if the queue is empty.
    """
    counters = queue.counters
    found = {field: getattr(counters, field) for field in Counters.__struct_fields__}
    found.update(counts(queue), bytes=queue.bytes)
    if queue.history:
        found.update(history=len(queue.history), history_bytes=queue.history.size)
    oldest = next(queue.messages.in_order(), None)
    if oldest is not None:
        found["oldest_ms"] = oldest.sent_ms
    return found


def oldest_dead(queue: Queue, count: int) -> list[Deadline]:
    """Return (time of failure, sequence number) of the `count` dead letters that failed first."""
    if queue.dead.arrival is not None:
        return [(one.died_ms, one.sequence) for one in islice(queue.dead.in_order(), count)]
    found: list[Deadline] = []
    blocks = [(block.earliest() or (0, 0), block) for block in queue.dead.blocks]
    for earliest, block in sorted(blocks, key=itemgetter(0)):
        if len(found) == count and (not found or earliest > found[-1]):
            break
        found += zip(block.columns[DUE], block.columns[SEQUENCE], strict=True)
        found = sorted(found)[:count]
    return [(max(0, died_ms), sequence) for died_ms, sequence in found]


def describe_largest(queues: Iterable[Queue]) -> str:
    """Describe the largest queue of a full partition, and how to free capacity."""
    largest = max(queues, key=lambda queue: (queue.bytes, queue.held, queue.name))
    counts = stats(largest)
    return (
        f"Queue {largest.name!r} is the largest: {describe_counts(counts)}. "
        f"{suggest_remedy(largest.name, counts)}"
    )


def describe_counts(counts: Mapping[str, int]) -> str:
    """Format a queue's message counts by state, such as "3 ready, 1 leased, 0 dead letters"."""
    found = [f"{counts[state]} {state}" for state in HELD if counts[state]]
    return f"{', '.join(found) or 'no messages'}, {counts['dead']} dead letters"


def suggest_remedy(name: str, counts: Mapping[str, int]) -> str:
    """Return advice on freeing capacity in a full queue, for use in an error message."""
    if counts["dead"] > sum(counts[state] for state in HELD):
        return (
            f"Redrive its dead letters (dss queue redrive {name}) or drop them "
            f"(dss queue purge --dead {name})"
        )
    return f"Receive and acknowledge them, or purge the queue (dss queue purge {name})"
