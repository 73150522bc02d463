"""Computes the run times of a cron expression in a time zone, as Unix times.

Workers and nodes share the rule for missed runs: a schedule sends only its `latest` run, unless
that `is_too_late`.

cronsim parses the expression, and treats daylight saving time as Debian's cron does: a fixed time
runs once on the day of a change, and other expressions follow the clock. For the latter, cronsim
gets only local times without a zone. With a zone whose clock does not change by one hour on the
hour, or changes at 23:00, its search can lose runs or never end.
"""

import math
import re
import time
from bisect import bisect_left
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final
from zoneinfo import ZoneInfo

lazy from cronsim import CronSim, CronSimError

from dss.base.cron_steps import step_problem
from dss.base.errors import Invalid

DAY_S: Final = 86_400
ON_TIME_S: Final = 60.0
"""A run is on time for this long. This is well within a queue's default `dedup_window`."""
CHANGES_MAX: Final = 100
"""How many clock changes a search crosses. An expression may match only times that are skipped."""
_NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_RANGE_TO_SUNDAY: Final = re.compile(r"\b(mon|tue|wed|thu|fri|sat|[1-6])-(?:sun|0)\b(?=\S*$)")
"""A range in the last field that ends on Sunday. cronsim accepts it only with 7 for Sunday."""


class Cron:
    """A cron expression in a time zone. The constructor raises Invalid if either is not valid."""

    def __init__(self, expression: str, timezone: str | tzinfo) -> None:
        self._zone = _zone_of(timezone)
        try:
            if not isinstance(expression, str):
                raise CronSimError("it is not a string")
            text = " ".join(expression.lower().split())
            self._expression = _NICKNAMES.get(text) or _RANGE_TO_SUNDAY.sub(r"\1-7", text)
            if self.after(time.time()) == math.inf:
                raise CronSimError("it matches no date")
        except CronSimError as error:
            raise Invalid(
                f"{expression!r:.100} is not a valid cron expression ({error}): give the minute, "
                'hour, day of the month, month and day of the week, as in "30 8 * * mon-fri", '
                f"or one of {', '.join(_NICKNAMES)}"
            ) from None
        if problem := step_problem(self._expression):
            raise Invalid(f"{expression!r:.100} is not a valid cron expression: {problem}")

    def __str__(self) -> str:
        """Return the expression and the zone's name, in a form that is equal in every process."""
        return f"{self._expression} {getattr(self._zone, 'key', '')}".strip()

    def after(self, time_s: float) -> float:
        """Return the first run time after `time_s`, or infinity if there is none."""
        # When the clock is set back, cronsim can return a time from the first pass of that hour.
        return next((run_s for run_s in self._times(time_s) if run_s > time_s), math.inf)

    def latest(self, time_s: float) -> float:
        """Return the last run time at or before `time_s`, or 0 if there is none."""
        earlier = (run_s for run_s in self._times(time_s, reverse=True) if run_s <= time_s)
        latest_s = next(earlier, 0.0)
        # The backward search omits `time_s` itself, and part of an hour that the clock repeats.
        while latest_s and (next_s := self.after(latest_s)) <= time_s:
            latest_s = next_s
        return latest_s

    def _times(self, start_s: float, *, reverse: bool = False) -> Iterator[float]:
        fields = self._expression.split()
        if len(fields) == 5 and "*" not in (fields[0][0], fields[1][0]):
            start = datetime.fromtimestamp(start_s, self._zone)
            return (run.timestamp() for run in CronSim(self._expression, start, reverse=reverse))
        return self._clock_times(math.floor(start_s), -1 if reverse else 1)

    def _clock_times(self, at_s: int, step: int) -> Iterator[float]:
        """Yield the times beyond `at_s` at which the clock shows a match. `step` is 1 or -1."""
        changes = 0
        while changes < CHANGES_MAX:
            offset = self._offset(at_s + step)
            start = datetime.fromtimestamp(at_s, UTC).replace(tzinfo=None) + offset
            run = next(CronSim(self._expression, start, reverse=step < 0), None)
            if run is None:
                return
            run_s = at_s + int((run - start).total_seconds())
            change_s = self._first_change(range(at_s + step, run_s + step, step))
            if change_s is None:
                yield run_s
                at_s = run_s
            else:  # the match assumed an offset that ends before it
                at_s, changes = change_s - step, changes + 1

    def _first_change(self, seconds: range) -> int | None:
        """Return the first of these times whose UTC offset differs from that of the first one."""
        offset = self._offset(seconds[0])

        def differs(time_s: int) -> bool:
            return self._offset(time_s) != offset

        probe_s = next(filter(differs, (*seconds[::DAY_S], seconds[-1])), None)
        if probe_s is None:
            return None
        return seconds[bisect_left(seconds, True, hi=seconds.index(probe_s), key=differs)]

    def _offset(self, time_s: int) -> timedelta:
        return datetime.fromtimestamp(time_s, self._zone).utcoffset() or timedelta()


def is_too_late(run_s: float, now_s: float, catch_up_s: float) -> bool:
    """Return True if a missed run is to be skipped."""
    return now_s - run_s > max(catch_up_s, ON_TIME_S)


def zone_name(timezone: str | tzinfo) -> str:
    """Return the name by which another machine finds a time zone. Raise Invalid if it has none."""
    name = getattr(timezone, "zone", None) or getattr(timezone, "key", None) or timezone
    if name == UTC:
        return "UTC"
    if not isinstance(name, str):
        raise Invalid(f'the time zone {name!r:.60} has no name: use one such as "Europe/Berlin"')
    return name


def _zone_of(timezone: str | tzinfo) -> tzinfo:
    # A pytz zone keeps its UTC offset in date arithmetic, so only its name is used.
    timezone = getattr(timezone, "zone", None) or timezone
    if isinstance(timezone, tzinfo):
        return timezone
    try:
        return UTC if timezone == "UTC" else ZoneInfo(timezone)
    except KeyError, OSError, TypeError, ValueError:
        raise Invalid(
            f'the time zone {timezone!r:.60} is not known: use a name such as "Europe/Berlin". If '
            "this system has no time zone database, run: pip install tzdata"
        ) from None
