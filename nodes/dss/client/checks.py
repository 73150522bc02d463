"""Validates arguments before a request is sent, so that errors use the SDK's names and units.

The nodes validate every request again.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Final

from dss.base.errors import Invalid
from dss.base.limits import (
    LABEL_CHARS_MAX,
    LOCKS_PER_ACQUIRE_MAX,
    NAME_BYTES_MAX,
    PRIORITY_MAX,
    SEMAPHORE_PERMITS_MAX,
    SESSION_TTL_MS_MAX,
    SESSION_TTL_MS_MIN,
)
from dss.base.names import has_dot_segment

type Duration = float | timedelta
"""A length of time: a number of seconds, or a timedelta."""

_TTL_S_MIN: Final = SESSION_TTL_MS_MIN / 1_000
_TTL_S_MAX: Final = SESSION_TTL_MS_MAX / 1_000


def check_name(name: str) -> None:
    """Raise Invalid unless a lock name has 1 to 256 UTF-8 bytes and valid path segments.

    A segment between slashes must not be empty, `.` or `..`.
    """
    if not isinstance(name, str):
        raise Invalid(f"a lock's name is a str, not {type(name).__name__}: {name!r:.60}")
    try:
        size = len(name) if name.isascii() else len(name.encode())
    except UnicodeEncodeError:
        raise Invalid(f"a lock's name must be valid Unicode, not {name!r:.60}") from None
    if not 1 <= size <= NAME_BYTES_MAX:
        raise Invalid(f"a lock's name has 1 to {NAME_BYTES_MAX} bytes of UTF-8, not {size}")
    if has_dot_segment(name):
        raise Invalid(
            f"a lock's name has no empty, '.' or '..' part between slashes, as {name!r:.60} has"
        )


def check_names(names: Sequence[str]) -> tuple[str, ...]:
    """Validate the names of locks that are acquired together, and return them as a tuple."""
    if isinstance(names, str):
        raise Invalid(f"locks takes a list of names, not one str: [{names!r:.60}]")
    for name in names:
        check_name(name)
    if len(names) == 1:
        return tuple(names)
    if not 1 <= len(names) <= LOCKS_PER_ACQUIRE_MAX:
        raise Invalid(f"1 to {LOCKS_PER_ACQUIRE_MAX} locks are taken at once, not {len(names)}")
    duplicates = {name for name in names if list(names).count(name) > 1}
    if duplicates:
        raise Invalid(f"a lock is named twice: {min(duplicates)!r:.60}")
    return tuple(names)


def seconds_of(option: str, duration: Duration) -> float:
    """Return a duration in seconds, or raise Invalid. The caller checks the range."""
    if type(duration) is float or type(duration) is int:
        return duration
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    return _number(option, duration, "a number of seconds or a timedelta")


def check_ttl(ttl: Duration) -> int:
    """Validate a session TTL, and return it in milliseconds."""
    ttl = seconds_of("ttl", ttl)
    if not _TTL_S_MIN <= ttl <= _TTL_S_MAX:
        raise Invalid(f"ttl is {_TTL_S_MIN:g} to {_TTL_S_MAX:g} seconds, not {ttl:g}")
    return round(ttl * 1_000)


def check_wait(wait: Duration | None) -> float:
    """Validate a wait and return it in seconds. None becomes infinity."""
    if wait is None:
        return float("inf")
    wait = seconds_of("wait", wait)
    if not wait >= 0:
        raise Invalid(f"wait is a number of seconds, 0 or more, or None; not {wait:g}")
    return wait


def check_seconds(option: str, duration: Duration) -> int:
    """Validate a duration and return it in milliseconds. The nodes check the maximum."""
    seconds = seconds_of(option, duration)
    if not 0 <= seconds < float("inf"):
        raise Invalid(f"{option} is a number of seconds, 0 or more, not {seconds:g}")
    return round(seconds * 1_000)


def check_priority(priority: int) -> int:
    """Validate a priority, and convert it to a plain int so that it can be encoded in a request."""
    if not 0 <= _number("priority", priority) <= PRIORITY_MAX:
        raise Invalid(f"priority is 0 to {PRIORITY_MAX}, not {priority}")
    return _integer("priority", priority)


def check_permits(permits: int, limit: int) -> tuple[int, int]:
    """Validate a semaphore's permits and limit, and return both as ints."""
    if not 1 <= _number("limit", limit) <= SEMAPHORE_PERMITS_MAX:
        raise Invalid(f"limit is 1 to {SEMAPHORE_PERMITS_MAX}, not {limit}")
    if not 1 <= _number("permits", permits) <= limit:
        raise Invalid(f"permits is 1 to the limit of {limit}, not {permits}")
    return _integer("permits", permits), _integer("limit", limit)


def check_owner(owner: str) -> str:
    """Validate the `owner` option: at most 128 characters, or "" to let the SDK choose a name."""
    if not isinstance(owner, str):
        raise Invalid(f"owner is a str, not {type(owner).__name__}: {owner!r:.60}")
    if len(owner) > LABEL_CHARS_MAX:
        raise Invalid(f"owner has at most {LABEL_CHARS_MAX} characters, not {len(owner)}")
    if not owner.isascii():
        try:
            owner.encode()
        except UnicodeEncodeError:
            raise Invalid(f"owner must be valid Unicode, not {owner!r:.60}") from None
    return owner


def _integer(option: str, value: float) -> int:
    if value != int(value):
        raise Invalid(f"{option} is a whole number, not {value}")
    return int(value)


def _number(option: str, value: float, expected: str = "a number") -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise Invalid(f"{option} is {expected}, not {type(value).__name__}: {value!r:.60}")
    return value
