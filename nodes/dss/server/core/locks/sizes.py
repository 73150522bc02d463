"""Size estimates that enforce the memory limits of the lock state machine.

They cover waiting lock requests, and the results that are stored to answer retries.

The estimates decide whether a command is rejected, so they must be the same on every node. They are
cheap to compute (nothing is encoded) and never far below the size in a snapshot.
"""

from collections.abc import Iterable
from typing import Any, Final

from dss.base.limits import RESULT_ITEM_BYTES
from dss.server.common.internal_limits import RESULT_BYTES
from dss.server.core.locks.history import Hold
from dss.server.core.machine import Result

WAITER_BYTES: Final = 512
"""The bytes accounted for one waiter or saved queue position, excluding its strings."""
WAITER_ITEM_BYTES: Final = 128
"""The bytes accounted for each lock that a waiter requests, excluding the lock's name."""


def size_of(result: Result) -> int:
    """Return the estimated size of a stored result, in bytes.

    A result is a (status, body) pair. A request that is still waiting for a lock has a placeholder
    with status 0, whose body is the number of bytes reserved for the final result.
    """
    status, body = result
    if status == 200 and "locks" not in body and "broken" not in body and not body.get("revoked"):
        return RESULT_BYTES  # a single grant or release has no variable-length text
    if not status:
        return body if isinstance(body, int) else RESULT_BYTES
    return RESULT_BYTES + sum(map(_size, body.values()))


def size_of_pending_result(names: Iterable[str]) -> int:
    """Return the bytes to reserve for the result of an acquire that waits for the locks `names`.

    The result is stored when the wait ends, so that a retry gets the same result.
    """
    return RESULT_BYTES + sum(RESULT_ITEM_BYTES + _text_size(name) for name in names)


def size_of_waiter(names: tuple[str, ...], owner: str) -> int:
    """Return the estimated memory use, in bytes, of a request that waits for the locks `names`.

    A wait queue position that is reserved for a retry of the request counts as the same size.
    """
    size = WAITER_BYTES + _text_size(owner)
    for name in names:
        size += WAITER_ITEM_BYTES + _text_size(name)
    return size


def _size(value: Any) -> int:
    if isinstance(value, str):
        return _text_size(value)
    if isinstance(value, dict):
        return RESULT_ITEM_BYTES + sum(map(_size, value.values()))
    if isinstance(value, list):
        return sum(map(_size, value))
    return 0  # numbers are included in the per-item overhead


def _text_size(text: str) -> int:
    return len(text) if text.isascii() else len(text.encode())


def hold_text_bytes(hold: Hold) -> int:
    """Estimate the memory of a hold's strings. One wide character widens a whole string."""
    text = f"{hold.name}{hold.owner}{hold.session_name}"
    return len(text) if text.isascii() else 3 * len(text) + 32
