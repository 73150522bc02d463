"""Validation of lock names, queue names and cache keys.

A name has 1 to NAME_BYTES_MAX bytes of UTF-8, and none of its slash-separated segments is empty,
`.` or `..`. A check only reports a problem; each caller raises its own error.
"""

import hashlib
from typing import Final

from dss.base.limits import NAME_BYTES_MAX

RECORDS_QUEUE: Final = "dss.bindings"
"""The queue in each Celery namespace whose messages record the durable bindings."""

_DOT_SEGMENTS: Final = frozenset(("", ".", ".."))
NAME_CHARACTERS_SAFE: Final = NAME_BYTES_MAX // 4
"""A name this short cannot be longer than NAME_BYTES_MAX in UTF-8."""


def fitting_key(key: str) -> str:
    """Return a cache key, with its end replaced by a hash of the whole key if it is too long."""
    data = key.encode()
    if len(data) <= NAME_BYTES_MAX:
        return key
    digest = hashlib.sha256(data).hexdigest()
    return f"{data[: NAME_BYTES_MAX - 1 - len(digest)].decode(errors='ignore')}#{digest}"


def size_if_too_long(name: str) -> int:
    """Return the name's size in UTF-8 bytes if it exceeds NAME_BYTES_MAX, and 0 otherwise."""
    if len(name) <= NAME_CHARACTERS_SAFE:
        return 0
    size = len(name.encode("utf-8", "surrogatepass"))
    return size if size > NAME_BYTES_MAX else 0


def has_dot_segment(name: str) -> bool:
    """Return True if any slash-separated segment of `name` is empty, `.` or `..`.

    Proxies and HTTP clients normalize such segments away, so the name cannot be used in a URL path.
    """
    may_have = not name or name[0] in "./" or name[-1] == "/" or "//" in name or "/." in name
    return may_have and not _DOT_SEGMENTS.isdisjoint(name.split("/"))


def is_internal_queue(name: str) -> bool:
    """Return True for a queue whose messages are records of DSS, which a purge must keep."""
    return name.endswith(RECORDS_QUEUE) and "/" in name


def is_direct_queue(name: str) -> bool:
    """Return True for a queue that Celery's `worker_direct` names after one worker."""
    return name.endswith(".dq2") and "@" in name
