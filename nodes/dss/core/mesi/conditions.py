"""Whether a write may happen: its conditions, whether a sum exists, and what older homes know.

What must not live here: when that is asked (directory.py).
"""

from __future__ import annotations

from typing import Final

from dss.core.mesi.effects import Write
from dss.core.mesi.messages import ANY_VERSION, TAGS, TOUCH, GetExclusive, Record

INTEGER_MAX: Final = 2**63 - 1


def conditions_hold(message: GetExclusive, version: int) -> bool:
    """RFC 9110 §13.2.2, on strong validators; `version` 0: the key does not exist."""
    wanted, unwanted = message.if_match, message.if_none_match
    if wanted is not None and not (version and (ANY_VERSION in wanted or version in wanted)):
        return False
    return not (
        unwanted is not None and version and (ANY_VERSION in unwanted or version in unwanted)
    )


def condition_text(version: int) -> str:
    state = f"its version is {version}" if version else "it does not exist"
    return f"the condition does not hold: {state}"


def why_no_sum(record: Record | None, delta: int) -> str:
    """Why `delta` cannot be added to the value; empty: it can."""
    if record is None:
        return ""
    text = record.value
    if not 0 < len(text) <= 20 or not text.removeprefix(b"-").isdigit():
        return "its value is not a 64-bit integer"
    number = int(text)
    if abs(number) > INTEGER_MAX:
        return "its value is not a 64-bit integer"
    fits = abs(number + delta) <= INTEGER_MAX
    return "" if fits else f"the sum of {number} and {delta} does not fit in 64 bits"


def counter_type(stored_type: str) -> str:
    """Return the content type of a sum. A JSON number stays JSON, and the tags are kept."""
    plain, mark, tags = stored_type.partition(TAGS)
    is_json = plain.partition(";")[0].strip() == "application/json"
    return (plain if is_json else "text/plain; charset=utf-8") + mark + tags


def unknown_to_older(op: Write) -> str:
    """What a home below feature level 3 does not know of it; empty: it knows all."""
    if op.op == TOUCH:
        return "how to give a value another end"
    return "counters that keep their end" if op.keep_end else ""
