"""`Snooze`: a task's request to run again later, and to hold back its key or queue meanwhile."""

import math
import time
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Final, Literal

from dss.base.errors import Invalid
from dss.base.limits import DELAY_MS_MAX, PAUSE_MS_MAX
from dss.client.checks import Duration, seconds_of
from dss.client.queues.error_groups import ORDINARY, leaves_of

DEFAULT_S: Final = 60.0
"""The delay for a missing or malformed `Retry-After` header."""
PAST_S: Final = 1.0
"""The delay for a moment that has passed, and the shortest one from a header. Snoozes are
unlimited, so without a delay they would cause a busy loop.
"""
_UNIX_S_MIN: Final = 10**9
"""The smallest number that is a Unix time: a moment in 2001, or 31 years as a delay."""
_UNITS_PER_S: Final = (10**9, 10**6, 10**3, 1)
"""The units of a Unix time, from nanoseconds to seconds. Its magnitude tells them apart."""

type Delay = Duration | datetime | str | None
"""How long or until when to snooze."""


class Snooze(BaseException):
    """Raise this in a task to run it again after `delay`, without using up an attempt.

    It works in `Worker`, Django, Celery and Dramatiq tasks. It is not an `Exception`, so that error
    handlers and Celery's `autoretry_for` do not treat it as a failure.

    Args:
        delay: seconds, a timedelta, a datetime, or a Unix time in seconds or milliseconds, up to a
            year ahead. A negative delay or a past moment means one second. The text of a header
            such as `Retry-After` counts as one second to a day. None, or a text that is neither a
            number nor an HTTP date, means a minute.
        pause: also pause the task's "key" in a fair queue, or its whole "queue", for up to a day.

    Example:
        @Worker(client).task("export")
        def export() -> None:
            raise Snooze("120", pause="queue")
    """

    _precedence = ORDINARY + 2

    def __init__(self, delay: Delay, *, pause: Literal["key", "queue"] | None = None) -> None:
        if pause not in (None, "key", "queue"):
            raise Invalid(f'pause is "key", "queue" or None, not {pause!r:.60}')
        super().__init__(snooze_seconds(delay))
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


def snooze_seconds(delay: Delay) -> float:
    """Return the seconds from now for which `delay` snoozes, or raise Invalid."""
    if delay is None or isinstance(delay, str):
        seconds = min(max(PAST_S, _header_s(delay or "")), PAUSE_MS_MAX / 1_000)
    elif isinstance(delay, datetime):
        seconds = _datetime_s(delay)
    else:
        seconds = seconds_of("delay", delay)
        if isinstance(delay, int | float):
            seconds = _number_s(seconds)
    if not -math.inf < seconds <= DELAY_MS_MAX / 1_000:
        raise Invalid(
            f"a snooze lasts at most {DELAY_MS_MAX // 1_000:,} s: pass a finite number of seconds, "
            f"or a Unix time or datetime within that limit, not {delay!s:.60}"
        )
    return PAST_S if seconds < 0 else round(seconds * 1_000) / 1_000


def _number_s(number: float) -> float:
    """Return the seconds until `number` if it is a Unix time, or else the number itself."""
    for units in _UNITS_PER_S:
        if _UNIX_S_MIN * units <= number < 1_000 * _UNIX_S_MIN * units:
            return number / units - time.time()
    return number


def _datetime_s(moment: datetime) -> float:
    """Return the seconds until `moment`. A naive datetime is local time, as for `Queue.send`."""
    try:
        return moment.timestamp() - time.time()
    except ValueError, OverflowError, OSError:  # The platform has no local time for that year.
        return moment.replace(tzinfo=UTC).timestamp() - time.time()


def _header_s(text: str) -> float:
    with suppress(ValueError):
        return _number_s(float(text))
    with suppress(ValueError, OverflowError):
        moment = parsedate_to_datetime(text)
        return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() - time.time()
    return DEFAULT_S


def snooze_in(error: BaseException | None) -> Snooze | None:
    """Return the snooze that ended a task. For a `TaskGroup` with only snoozes, the longest one."""
    if error is None:
        return None
    leaves = leaves_of(error)
    snoozes = [leaf for leaf in leaves if isinstance(leaf, Snooze)]
    if len(snoozes) < len(leaves):
        return None
    return max(snoozes, key=lambda snooze: (snooze.delay, bool(snooze.pause)), default=None)


def pauses_in(error: BaseException) -> list[Snooze]:
    """Return the longest snooze in a group that pauses the key, and that which pauses the queue."""
    pausing = [leaf for leaf in leaves_of(error) if isinstance(leaf, Snooze) and leaf.pause]
    pausing.sort(key=lambda snooze: snooze.delay)
    return list({snooze.pause: snooze for snooze in pausing}.values())
