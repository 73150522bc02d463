"""Queue statistics within one partition, and the explanations in "queue full" errors."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from dss.core.queueing.records import BEHIND, DELAYED, LEASED, READY, Counters, Queue

HELD: Final = ("ready", "leased", "delayed", "behind")
"""The message states that count towards `max_length`."""


def ready(queue: Queue) -> int:
    """Return the number of messages that can be received, which is 0 while the queue is paused."""
    return 0 if queue.settings.paused else queue.counts[READY]


def stats(queue: Queue) -> dict[str, int]:
    """Return the queue's message counts, plus `oldest_ms`: when its oldest message was sent.

    `oldest_ms` is omitted if the queue is empty.
    """
    counters = queue.counters
    found = {field: getattr(counters, field) for field in Counters.__struct_fields__}
    found.update(
        ready=queue.counts[READY],
        leased=queue.counts[LEASED],
        delayed=queue.counts[DELAYED],
        behind=queue.counts[BEHIND],
        dead=len(queue.dead),
        bytes=queue.bytes,
    )
    oldest = next(iter(queue.records.values()), None)
    if oldest is not None:
        found["oldest_ms"] = oldest.sent_ms
    return found


def describe_largest(queues: Iterable[Queue]) -> str:
    """Describe the largest queue of a full partition, and how to free capacity."""
    largest = max(
        queues, key=lambda queue: (queue.bytes, len(queue.records) + len(queue.dead), queue.name)
    )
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
