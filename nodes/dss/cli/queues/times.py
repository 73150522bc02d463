"""Parses and formats durations with units, such as `7d`, and points in time."""

import argparse
import re
import time
from datetime import datetime
from typing import Final

from dss.base.limits import DELAY_MS_MAX

UNIT_MS: Final = {
    **dict.fromkeys(("d", "day"), 86_400_000),
    **dict.fromkeys(("h", "hour"), 3_600_000),
    **dict.fromkeys(("min", "m", "minute"), 60_000),
    **dict.fromkeys(("s", "sec", "second"), 1_000),
    "ms": 1,
}
_DURATION: Final = re.compile(rf"([0-9]{{1,10}}(?:\.[0-9]{{1,9}})?) ?({'|'.join(UNIT_MS)})")


def _duration_ms(text: str) -> int | None:
    found = _DURATION.fullmatch(text)
    return round(float(found[1]) * UNIT_MS[found[2]]) if found else None


def retention_or_empty(text: str) -> int | str:
    """Parse how long a history keeps its entries, into ms. A plain number means seconds."""
    if not text:
        return text
    value_ms = _duration_ms(text) or _duration_ms(f"{text}s" if text[-1].isdigit() else "")
    if value_ms is None or not 1_000 <= value_ms <= DELAY_MS_MAX:
        raise argparse.ArgumentTypeError(
            f"expected a duration from 1s to {DELAY_MS_MAX // UNIT_MS['d']}d, such as 12h or 7d, "
            f"or '' for no history; got {text}"
        )
    return value_ms


def unix_ms(text: str) -> int:
    """Parse an age or an ISO 8601 time into a Unix time."""
    if (age_ms := _duration_ms(text)) is not None:
        return max(0, round(1_000 * time.time()) - age_ms)
    try:
        # Without this check, some Unix times would pass for a date without separators.
        if not text.isdigit():
            return max(0, round(1_000 * datetime.fromisoformat(text).timestamp()))
    except ValueError, OverflowError, OSError:
        pass
    raise argparse.ArgumentTypeError(
        f"expected an age such as 30min, 2h or 7d, or a time such as 2026-03-01T14:00; got {text}"
    )


def local_time(time_s: float | None) -> str | None:
    """Format a Unix time in the local time zone."""
    return None if time_s is None else time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(time_s))
