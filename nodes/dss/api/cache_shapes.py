"""What cache requests and answers look like, over HTTP and the stream: shapes and checks.

Over HTTP one value is the body itself and a batch is JSON; over the stream values are msgpack
bytes. What must not live here: routes, ops, decisions.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Annotated, Any, Final, Literal

import msgspec

from dss.api.cache_keys import check_key
from dss.api.problem import ErrorReply
from dss.base import limits
from dss.base.errors import DssError, Invalid, NotFound, TooLarge
from dss.core.mesi.effects import CacheResult
from dss.core.mesi.messages import ANY_VERSION, TAGS

DEFAULT_TYPE: Final = "application/octet-stream"
CONTENT_TYPE_MAX: Final = 256
_control = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=limits.NAME_BYTES_MAX)]
Ttl = Annotated[int, msgspec.Meta(ge=0, le=limits.CACHE_TTL_MS_MAX)]
"""0, or at least CACHE_TTL_MS_MIN: `check_ttl`. None where it is optional: no end."""
Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
Tag = Annotated[str, msgspec.Meta(min_length=1, max_length=limits.CACHE_TAG_BYTES_MAX)]
Tags = Annotated[list[Tag], msgspec.Meta(max_length=limits.CACHE_TAGS_MAX)]
LoadMs = Annotated[int, msgspec.Meta(ge=limits.CACHE_LOAD_MS_MIN, le=limits.CACHE_LOAD_MS_MAX)]
ContentType = Annotated[str, msgspec.Meta(max_length=CONTENT_TYPE_MAX)]
ClaimText = Annotated[str, msgspec.Meta(max_length=4_096)]
"""As a claim was answered; empty: none. (With the longest tags it has 2,300 characters.)"""
BATCH: Final = msgspec.Meta(min_length=1, max_length=limits.BATCH_ITEMS_MAX)

Versions = tuple[int, ...] | None
"""What a condition names; ANY_VERSION: whatever there is. None: no condition."""


class Version(msgspec.Struct):
    """A write's new version; also its ETag."""

    version: int


class Put(msgspec.Struct, forbid_unknown_fields=True):
    """A value to write; `check_put` has the rest of its limits."""

    key: str
    value: bytes
    content_type: ContentType = ""
    ttl_ms: Ttl | None = None
    tags: Tags = []


class GetMany(msgspec.Struct, forbid_unknown_fields=True):
    keys: Annotated[list[Name], BATCH]


class Increment(msgspec.Struct, forbid_unknown_fields=True):
    """Add `delta` to the integer at `key` (0 when there is none)."""

    key: Name
    delta: Int64 = 1
    ttl_ms: Ttl | None = None
    ttl_from: Literal["now", "created"] = "now"
    """`created`: the end that a counter has stays, and `ttl_ms` is for one that begins."""
    create: bool = True
    """False: a missing counter is 404 `not_found`, and is not created."""


class Touch(msgspec.Struct, forbid_unknown_fields=True):
    """Give the value at `key` a new life, from now on; without `ttl_ms`, one without an end."""

    key: Name
    ttl_ms: Ttl | None = None


class Forget(msgspec.Struct, forbid_unknown_fields=True):
    """All values that have one of these tags count as missing from now on."""

    tags: Annotated[list[Tag], msgspec.Meta(min_length=1, max_length=limits.CACHE_TAGS_MAX)]


class ClaimValue(msgspec.Struct, forbid_unknown_fields=True):
    """Read the value at `key`. Where there is none, one client of the cluster is to load it."""

    key: Name
    load_ms: LoadMs = 10_000
    """For so long it has the claim; then the next one gets it."""
    wait_ms: Annotated[int, msgspec.Meta(ge=0, le=limits.WAIT_MS_MAX)] = 10_000
    """For so long the others wait for the value."""
    stale_ms: Annotated[int, msgspec.Meta(ge=0, le=limits.CACHE_TTL_MS_MAX)] = 0
    """A value with no longer to live is to be loaded, too: by one client, while all get it."""
    tags: Tags = []
    """Of the value that is to be loaded."""


class Counted(msgspec.Struct):
    value: int
    version: int


class Results(msgspec.Struct):
    """One per item, in order: `{ok: true, …}` or `{ok: false, code, message}`."""

    results: list[dict[str, Any]]


def failure(answer: CacheResult) -> DssError:
    """The error of a refused request; 412 and 404 name the version if there is one."""
    if answer.status == 404:
        return NotFound(answer.message)
    body: dict[str, Any] = {"code": answer.code, "message": answer.message}
    if answer.retry_after_ms:
        body["retry_after_ms"] = answer.retry_after_ms
    if answer.status == 412:
        body["version"] = answer.version
    return ErrorReply(answer.status, body)


def is_unchanged(key: str, version: int, wanted: Versions, unwanted: Versions) -> bool:
    """Whether the reader has this version already: 304.

    Raises:
        ErrorReply: 412 `precondition_failed`, it is not one that the reader wants.
    """
    if wanted is not None and not _matches(wanted, version):
        message = f"cache key {key!r}: the condition does not hold: its version is {version}"
        code = "precondition_failed"
        raise ErrorReply(412, {"code": code, "message": message, "version": version})
    return unwanted is not None and _matches(unwanted, version)


def _matches(versions: tuple[int, ...], version: int) -> bool:
    return ANY_VERSION in versions or version in versions


def check_ttl(ttl_ms: int | None, said: str = "") -> None:
    """Raises Invalid, which shows what was `said`."""
    low, high = limits.CACHE_TTL_MS_MIN, limits.CACHE_TTL_MS_MAX
    if ttl_ms is not None and ttl_ms != 0 and not low <= ttl_ms <= high:
        raise Invalid(
            f"ttl_ms={said or ttl_ms}: expected whole ms, {low} to {high}, or 0 for gone at once; "
            "left out, the value has no end",
            field="ttl_ms",
        )


def check_put(put: Put) -> None:
    """Raises Invalid, TooLarge."""
    check_key(put.key)
    if len(put.value) > limits.VALUE_BYTES_MAX:
        raise TooLarge(
            f"{put.key!r}: the value is larger than {limits.VALUE_BYTES_MAX} bytes",
            limit=limits.VALUE_BYTES_MAX,
        )
    check_ttl(put.ttl_ms)
    if len(put.content_type) > CONTENT_TYPE_MAX:
        raise Invalid(f"Content-Type is longer than {CONTENT_TYPE_MAX} characters")
    if _control.search(put.content_type):
        raise Invalid(
            "Content-Type has a control character: no header can carry it", field="content_type"
        )
    if TAGS in put.content_type:
        raise Invalid(f"Content-Type: {TAGS[2:]}… is for nodes alone: name the tags themselves")
    check_tags(put.tags)


def check_increment(wanted: Increment) -> None:
    """Raises Invalid."""
    check_key(wanted.key)
    check_ttl(wanted.ttl_ms)
    if wanted.ttl_ms == 0 and wanted.ttl_from == "created":
        raise Invalid("ttl_ms 0 ends a counter at once, which ttl_from rules out", field="ttl_ms")


def check_tags(tags: Sequence[str]) -> None:
    """Raises Invalid."""
    high = limits.CACHE_TAG_BYTES_MAX
    for tag in tags:
        if (size := len(tag.encode())) > high:
            raise Invalid(
                f"the tag {tag[:20]!r}… has {size} bytes; at most {high} of UTF-8 are allowed",
                limit=high,
            )


def check_together(answers: Sequence[CacheResult]) -> None:
    """Raises TooLarge when a batch's values do not fit one answer."""
    if sum(len(answer.value) for answer in answers) > limits.STREAM_MESSAGE_BYTES_MAX:
        raise TooLarge(
            f"the values are larger than {limits.STREAM_MESSAGE_BYTES_MAX} bytes "
            "together: ask for fewer keys",
            limit=limits.STREAM_MESSAGE_BYTES_MAX,
        )


def result_of(key: str, answer: CacheResult) -> dict[str, Any]:
    """One item of a batch's answer, without its value."""
    if answer.status >= 400:
        return {"ok": False, "key": key, "code": answer.code, "message": answer.message}
    return {"ok": True, "key": key, "version": answer.version}
