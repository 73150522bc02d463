"""Computes the run times of a cron expression in a time zone, as Unix times.

cronsim parses the expression, and treats daylight saving time as Debian's cron does.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from datetime import UTC, datetime, tzinfo
from zoneinfo import ZoneInfo

from dss.base.errors import Invalid


class Cron:
    """A cron expression in a time zone. The constructor raises Invalid if either is not valid."""

    def __init__(self, expression: str, timezone: str | tzinfo) -> None:
        from cronsim import CronSimError

        self._expression = expression
        self._zone = _zone_of(timezone)
        try:
            if not isinstance(expression, str):
                raise CronSimError("it is not a string")
            if self.after(time.time()) == math.inf:
                raise CronSimError("it matches no date")
        except CronSimError as error:
            raise Invalid(
                f"{expression!r:.100} is not a valid cron expression ({error}): give the minute, "
                'hour, day of the month, month and day of the week, as in "30 8 * * mon-fri"'
            ) from None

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
        from cronsim import CronSim

        start = datetime.fromtimestamp(start_s, self._zone)
        return (run.timestamp() for run in CronSim(self._expression, start, reverse=reverse))


def _zone_of(timezone: str | tzinfo) -> tzinfo:
    if isinstance(timezone, tzinfo):
        return timezone
    try:
        return UTC if timezone == "UTC" else ZoneInfo(timezone)
    except (KeyError, OSError, TypeError, ValueError):
        raise Invalid(
            f'the time zone {timezone!r:.60} is not known: use a name such as "Europe/Berlin". If '
            "this system has no time zone database, run: pip install tzdata"
        ) from None
