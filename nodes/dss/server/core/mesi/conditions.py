"""Checks on a cache write: its preconditions, and whether it would overflow a counter."""

from typing import Final

from dss.server.core.mesi.messages import ANY_VERSION, TAGS, GetExclusive, Record

INTEGER_MAX: Final = 2**63 - 1


def conditions_hold(message: GetExclusive, version: int) -> bool:
    """Evaluate If-Match and If-None-Match as in RFC 9110 §13.2.2. Version 0 is a missing key."""
    if_match, if_none_match = message.if_match, message.if_none_match
    if if_match is not None and not (version and (ANY_VERSION in if_match or version in if_match)):
        return False
    return not (
        if_none_match is not None
        and version
        and (ANY_VERSION in if_none_match or version in if_none_match)
    )


def condition_text(version: int) -> str:
    state = f"its version is {version}" if version else "it does not exist"
    return f"the condition does not hold: {state}"


def increment_error(record: Record | None, delta: int) -> str:
    """Return the reason that `delta` cannot be added to the value, or "" if it can."""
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
    """Return the content type of a counter after an increment.

    A counter stored as JSON stays JSON, and any other becomes plain text. A value's cache tags are
    stored as a suffix of its content type, and the result keeps that suffix.
    """
    plain, mark, tags = stored_type.partition(TAGS)
    is_json = plain.partition(";")[0].strip() == "application/json"
    return (plain if is_json else "text/plain; charset=utf-8") + mark + tags
