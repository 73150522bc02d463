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

_UPGRADE_ADVICE: Final = "the node is older than this client: upgrade the nodes first"
_ITEM_PATH: Final = re.compile(r"\w+\[[^\]]*\]")


def is_unknown_route(message: str) -> bool:
    """Return True if a 404's message says that the node has no such HTTP route.

    Release 0.1.0 uses the code of a missing cache key for that, which must not pass for a miss.
    """
    return message.startswith("no route ")


def is_unknown_request(code: str, message: str) -> bool:
    """Return True if an error means that the node has no such HTTP route or stream operation."""
    return (
        code in ("unknown_route", "method_not_allowed")
        or (code == "not_found" and is_unknown_route(message))
        or (code == "invalid" and "unknown op" in message)
    )


def with_upgrade_advice(code: str, message: str) -> str:
    """Add the remedy to the message of a node that does not know a request or one of its fields."""
    if is_unknown_request(code, message):
        cause = message.partition(";")[0]  # The rest lists what the node does know.
        return f"{_UPGRADE_ADVICE} ({cause})"
    if code == "invalid" and "unknown field" in message:
        # The names of some fields come from the caller, as in `Queue.create`.
        return f"{message}. If that name is correct, {_UPGRADE_ADVICE}"
    return message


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
