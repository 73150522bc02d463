"""The audit log: one line for each deletion, purge, force-release and denied request.

The lines go to the node's log under the logger `dss.audit`, whatever LOG_LEVEL is. They name the
caller's token, and never contain its value.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, Final

from dss.base.errors import DssError, Invalid, NotFound
from dss.server.config.secret_keys import without_secrets
from dss.server.core.machine import Result
from dss.server.observe.logs import AUDIT_LOGGER, event

AUDIT_WINDOW_S: Final = 60.0
AUDIT_LINES_MAX: Final = 100
"""The audit lines per minute that one token can cause with denials, or with one frequent kind of
deletion. A flood would otherwise fill the disk and slow down the node.
"""
AUDIT_NAMES_MAX: Final = 10
"""The keys or ids that one audit line lists. A batch can have a thousand."""
AUDIT_TEXT_CHARS_MAX: Final = 512
"""The length of a text in an audit line. A denial's reason can quote the client's request."""
ACCESS_DENIED: Final = "access_denied"
CACHE_KEYS_DELETED: Final = "cache_keys_deleted"
CACHE_TAGS_INVALIDATED: Final = "cache_tags_invalidated"
MESSAGES_WITHDRAWN: Final = "messages_withdrawn"
QUEUE_PAUSED: Final = "queue_paused"
SCHEDULE_CHANGED: Final = "schedule_changed"
SCHEDULE_DELETED: Final = "schedule_deleted"
TASK_CANCELLED: Final = "task_cancelled"
RATE_LIMITED: Final = frozenset(
    (
        ACCESS_DENIED, CACHE_KEYS_DELETED, CACHE_TAGS_INVALIDATED, MESSAGES_WITHDRAWN, QUEUE_PAUSED,
        SCHEDULE_CHANGED, SCHEDULE_DELETED, TASK_CANCELLED,
    )
)  # fmt: skip
"""The events that an application or a stranger can cause thousands of times per second."""

_log = logging.getLogger(AUDIT_LOGGER)


class AuditLog:
    """Writes a node's audit lines, and limits the rate of the frequent ones.

    Each token has its own limit for each event, so a flood cannot hide the lines of another token.
    """

    def __init__(self) -> None:
        self._counts: Counter[tuple[str, str]] = Counter()
        """The number of rate-limited events in the current window, by event and token name."""
        self._window: asyncio.TimerHandle | None = None

    def admit(self, name: str, token_name: str) -> bool:
        """Count an event, and return True if it gets a line of its own.

        Args:
            token_name: "" if the caller has no known token.
        """
        return name not in RATE_LIMITED or self._count(name, token_name)

    def admit_no_op(self, name: str, token_name: str) -> bool:
        """Return True if an event that `admit` let through, but that deleted nothing, gets a line.

        A client can repeat such a request thousands of times per second. Only these repetitions
        are limited, so that they cannot hide a purge that did delete messages.
        """
        return name in RATE_LIMITED or self._count(name, token_name)

    def _count(self, name: str, token_name: str) -> bool:
        if self._window is None:
            self._window = asyncio.get_running_loop().call_later(AUDIT_WINDOW_S, self.end_window)
        count = self._counts[name, token_name] = self._counts[name, token_name] + 1
        return count <= AUDIT_LINES_MAX

    def end_window(self) -> None:
        """Log how many events got no line of their own, and reset the limits."""
        if self._window is not None:
            self._window.cancel()
        counts, self._counts, self._window = self._counts, Counter(), None
        for (name, token_name), count in counts.items():
            if count > AUDIT_LINES_MAX:
                omitted = count - AUDIT_LINES_MAX
                write("lines_suppressed", by=token_name or None, kind=name, count=omitted)


def write(name: str, /, **fields: Any) -> None:
    """Write one audit line. Fields that are None are omitted, and long ones are shortened."""
    event(_log, name, **{key: _short(value) for key, value in fields.items() if value is not None})


async def write_outcome(
    name: str,
    work: Awaitable[Result],
    admit_no_op: Callable[[], bool] = lambda: True,
    /,
    **fields: Any,
) -> Result:
    """Await an operation, and write an audit line with its status.

    A failure is logged too, because a failed purge or a 504 may still have deleted data.

    Args:
        admit_no_op: called if the operation deleted nothing. It returns False to omit the line.
    """
    status, body = DssError.status, None
    try:
        status, body = await work
    except DssError as error:
        status = error.status
        raise
    finally:
        count = getattr(body, "count", getattr(body, "deleted", None))
        is_no_op = count == 0 or status in (NotFound.status, Invalid.status)
        if not is_no_op or admit_no_op():
            write(name, **fields, status=status, deleted=count)
    return status, body


def _short(value: Any) -> Any:
    if isinstance(value, str):
        is_long = len(value) > AUDIT_TEXT_CHARS_MAX
        return without_secrets(value[:AUDIT_TEXT_CHARS_MAX] + "…" if is_long else value)
    if isinstance(value, list):
        shown = [_short(item) for item in value[:AUDIT_NAMES_MAX]]
        omitted = len(value) - len(shown)
        return [*shown, f"… and {omitted} more"] if omitted else shown
    return value
