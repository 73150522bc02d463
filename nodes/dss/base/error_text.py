"""The phrases in a node's error messages that clients match.

Programs normally branch on an error's `code`. But in released versions of the node, some errors
have no distinct code. The SDK and the CLI recognize those errors by their text, using only this
module. Released clients match the same phrases, so nodes must keep sending them.
"""

import re
from typing import Final

NEW_SESSION_ADVICE: Final = ": create a new one"
"""The end of a node's `session_expired` message. The SDK replaces it with its own advice."""
RAISE_ACK_ADVICE: Final = ": raise `ack`"
"""The end of the error message for a session with too many unacknowledged lock command results.

The SDK replaces this text with its own advice.
"""
TIMEOUT_REASON_START: Final = "it took longer than its timeout"
"""The start of the reason with which a `Worker` reports a timeout. The nodes recognize it."""
CREATE_QUEUE_ADVICE: Final = ": create it with PUT "
"""The part of a node's `unknown_queue` message that precedes the queue's URL path.

The SDK and the CLI replace it with their own advice.
"""
CAPACITY_COMMANDS: Final = (
    ("redrive",),
    ("purge", "--dead"),
    ("purge",),
    ("create", "--max-length", "N"),
    ("create", "--max-bytes", "N"),
)
"""The `dss queue` commands that a node suggests for a full queue. The CLI adds its own options."""

_ITEM_PATH: Final = re.compile(r"\w+\[[^\]]*\]")


def is_unknown_route(message: str) -> bool:
    """Return True if a 404's message says that the node has no such HTTP route.

    The message is needed because older nodes use one error code for both an unknown route and a
    missing cache key.
    """
    return message.startswith("no route ")


def is_unknown_op(message: str) -> bool:
    """Return True if an `invalid` error means that the node does not know a WebSocket operation."""
    return "unknown op" in message


def is_unknown_field(message: str) -> bool:
    """Return True if an `invalid` error means that the node does not know a request field."""
    return "unknown field" in message


def is_about_item(message: str, field: str) -> bool:
    """Return True if the message of an `invalid` error names a list item, as in `field[3]`."""
    return f"{field}[" in message


def with_item_index(message: str, field: str, index: int) -> str:
    """Replace the list item that an error message names, such as `x[3]`, with `field[index]`.

    The SDK splits large batches, so the index that a node reports is not the caller's index.
    """
    return _ITEM_PATH.sub(f"{field}[{index}]", message, count=1)


def queue_to_create(message: str) -> tuple[str, str] | None:
    """Parse a node's "queue does not exist" message into (description of the error, queue name).

    Return None for any other message.
    """
    cause, advice, queue = message.partition(f"{CREATE_QUEUE_ADVICE}/v1/queues/")
    return (cause, queue) if advice else None


def suggested_command(words: tuple[str, ...], queue: str) -> str:
    """Format the hint that a node puts in a "queue full" error, such as `(dss queue purge jobs)`.

    `words` is one of `CAPACITY_COMMANDS`.
    """
    return f"(dss queue {' '.join(words)} {queue})"


def managed_settings(queue: str, by: str, names: list[str]) -> str:
    return f"queue {queue!r} keeps its {', '.join(names)}, because {by!r} manages it: edit that"
