"""Checks a worker's `queue_settings` against its queues, and keeps dead letters from running."""

from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from dss.base.errors import Invalid
from dss.client.queues.messages import Message

_SOURCE_HEADER: Final = "dss-dead-queue"
"""Names the queue in which a message of a dead-letter queue has failed. A redrive removes it."""


def queues_to_configure(
    declared: Mapping[str, Mapping[str, Any]], received: Collection[str], known: Collection[str]
) -> list[str]:
    """Return the entries that a starting worker applies, in order. Raise Invalid for a mistake.

    Args:
        received: the queues from which the worker receives.
        known: those, and the other queues that the worker's options, tasks and schedules name.
    """
    sources = {settings.get("dead_letter_queue"): name for name, settings in declared.items()}
    for name in received:
        # The nodes refuse a queue that is its own dead-letter queue.
        if sources.get(name, name) != name:
            raise _dead_letter_queue_error(name, sources[name])

    # A misspelt name leaves the intended queue without an entry, and thus without its limits.
    unknown = [name for name in declared if declared[name] and name not in {*known, *sources}]
    without_entry = sorted(name for name in known if name not in declared)
    if unknown and without_entry:
        entries = ", ".join(f'"{name}": {{}}' for name in without_entry)
        raise Invalid(
            f"queue_settings names {unknown[0]!r}, but the worker's queues are "
            f"{', '.join(sorted(known))}: correct the name. If it is right, and this worker only "
            f"sends to that queue, confirm that by adding to queue_settings: {entries}"
        )

    own = [name for name in declared if name in received]
    targets = [declared[name].get("dead_letter_queue", "") for name in own]
    # A dead-letter queue must exist before the queue that names it.
    return [name for name in declared if name in targets and name not in own] + own


def refuse_dead_letters(queue: str, messages: Iterable[Message]) -> None:
    """Raise Invalid if a received message is a dead letter that another queue has moved here."""
    for message in messages:
        if message.headers and _SOURCE_HEADER in message.headers:
            raise _dead_letter_queue_error(queue, message.headers[_SOURCE_HEADER])


def _dead_letter_queue_error(queue: str, source: str) -> Invalid:
    return Invalid(
        f"{queue!r} is the dead-letter queue of {source!r}, so this worker would run failed tasks "
        f"again without a redrive: remove {queue!r} from its queues. To process dead letters, use "
        f"client.queue({queue!r}).consume()"
    )
