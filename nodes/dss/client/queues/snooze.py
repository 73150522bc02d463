"""`Snooze`: a task's request to run again later, and to hold back its key or queue meanwhile."""

from __future__ import annotations

import time
from contextlib import suppress
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Final, Literal

from dss.base.errors import Invalid
from dss.base.limits import DELAY_MS_MAX, PAUSE_MS_MAX
from dss.client.checks import Duration, check_seconds

DEFAULT_S: Final = 60.0
"""The delay for a missing or malformed `Retry-After` header."""
HEADER_S_MIN: Final = 1.0
"""The shortest delay from a header. Snoozes are unlimited, so a past date would cause a busy loop.
"""


class Snooze(BaseException):
    """Raise this in a task to run it again after `delay`, without using up an attempt.

    It works in `Worker`, Django, Celery and Dramatiq tasks. It is not an `Exception`, so that error
    handlers and Celery's `autoretry_for` do not treat it as a failure.

    Args:
        delay: seconds, or the text of a `Retry-After` header, which counts as one second to a day.
            None, or a text that is neither seconds nor an HTTP date, means a minute.
        pause: also pause the task's "key" in a fair queue, or its whole "queue", for up to a day.

    Example:
        @Worker(client).task("export")
        def export() -> None:
            raise Snooze("120", pause="queue")
    """

    def __init__(
        self, delay: Duration | str | None, *, pause: Literal["key", "queue"] | None = None
    ) -> None:
        if pause not in (None, "key", "queue"):
            raise Invalid(f'pause is "key", "queue" or None, not {pause!r:.60}')
        if delay is None or isinstance(delay, str):
            delay = min(max(HEADER_S_MIN, _header_s(delay or "")), PAUSE_MS_MAX / 1_000)
        delay_ms = check_seconds("delay", delay)
        if delay_ms > DELAY_MS_MAX:
            raise Invalid(f"a snooze lasts at most {DELAY_MS_MAX // 1_000:,} s, not {delay}")
        super().__init__(delay_ms / 1_000)
        self._pause = pause

    @property
    def delay(self) -> float:
        """Seconds until the task runs again."""
        return float(self.args[0])

    @property
    def pause(self) -> Literal["key", "queue"] | None:
        """What is paused meanwhile."""
        return self._pause

    def __str__(self) -> str:
        return f"snoozed for {self.delay:g} s"


def _header_s(text: str) -> float:
    with suppress(ValueError):
        return float(text)
    with suppress(ValueError, OverflowError):
        moment = parsedate_to_datetime(text)
        return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() - time.time()
    return DEFAULT_S


def snooze_in(error: BaseException | None) -> Snooze | None:
    """Return the snooze that ended a task. For a `TaskGroup` with only snoozes, the longest one."""
    if isinstance(error, BaseExceptionGroup) and error.split(Snooze)[1] is None:
        return max(filter(None, map(snooze_in, error.exceptions)), key=lambda one: one.delay)
    return error if isinstance(error, Snooze) else None
