"""Parses and formats rate limits, such as `10/s` and `100/15min`."""

import argparse
import re
from typing import Any, Final

from dss.base.limits import FLOW_LIMIT_MAX, RATE_PERIOD_MS_MAX
from dss.cli.common.output import duration
from dss.cli.queues.times import UNIT_MS

_RATE: Final = re.compile(rf"([0-9]{{1,10}})/([0-9]{{0,10}})({'|'.join(UNIT_MS)})")


def rate_or_empty(text: str) -> dict[str, int] | str:
    """Parse a rate argument into the fields of the API. "" stands for no limit."""
    if not text:
        return text
    if found := _RATE.fullmatch(text):
        count, per_ms = int(found[1]), int(found[2] or 1) * UNIT_MS[found[3]]
        if 1 <= count <= FLOW_LIMIT_MAX and 1 <= per_ms <= RATE_PERIOD_MS_MAX:
            return {"count": count, "per_ms": per_ms}
    raise argparse.ArgumentTypeError(
        f"expected a rate such as 10/s, 600/min or 1/2h, with 1 to {FLOW_LIMIT_MAX} messages in up "
        f"to {RATE_PERIOD_MS_MAX // UNIT_MS['d']}d, or '' for no limit; got {text}"
    )


def format_setting(name: str, value: Any) -> Any:
    """Format a rate as the command line takes it. Return any other setting unchanged."""
    if name not in ("rate", "key_rate") or value is None:
        return value
    unit = next(unit for unit, ms in UNIT_MS.items() if value["per_ms"] % ms == 0)
    units = value["per_ms"] // UNIT_MS[unit]
    burst = f", burst {value['burst']}" if value.get("burst") else ""
    return f"{value['count']}/{units if units > 1 else ''}{unit}{burst}"


def with_timed_pause(fields: dict[str, Any], left_ms: int | None) -> dict[str, Any]:
    """Return a queue's or key's fields for display, with a timed pause as the value of `paused`."""
    if left_ms and not fields.get("paused"):
        return fields | {"paused": f"for {duration(left_ms)} more"}
    return fields
