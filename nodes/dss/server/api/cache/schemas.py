"""Request and response schemas of the cache API, and their validation.

Over HTTP, a single value is the raw body and everything else is JSON. On the WebSocket stream,
everything is msgpack and values are bytes. Each schema applies to both transports, unless its
docstring says otherwise.
"""

import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Annotated, Any, Final, Literal

import msgspec

from dss.base import limits
from dss.base.errors import Invalid, TooLarge
from dss.server.api.cache.keys import check_key
from dss.server.core.mesi.messages import TAGS, WRITE_LOG
from dss.server.services.cache.prefixes import PASS_CURSOR_CHARS

DEFAULT_CONTENT_TYPE: Final = "application/octet-stream"
CONTENT_TYPE_MAX: Final = 256
CURSOR_DIGEST_CHARS: Final = 16
"""The length of the part that listing.py puts in front of a cursor for a scoped token."""
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")

Key = Annotated[str, msgspec.Meta(min_length=1, max_length=limits.NAME_BYTES_MAX)]
Prefix = Annotated[str, msgspec.Meta(max_length=limits.NAME_BYTES_MAX)]
Ttl = Annotated[int, msgspec.Meta(ge=0, le=limits.CACHE_TTL_MS_MAX)]
"""A TTL in ms: 0 to expire immediately, or at least CACHE_TTL_MS_MIN (see `check_ttl`)."""
Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
Tag = Annotated[str, msgspec.Meta(min_length=1, max_length=limits.CACHE_TAG_BYTES_MAX)]
Tags = Annotated[list[Tag], msgspec.Meta(max_length=limits.CACHE_TAGS_MAX)]
TagStates = Annotated[
    list[Annotated[str, msgspec.Meta(max_length=2 * limits.CACHE_TAG_BYTES_MAX)]],
    msgspec.Meta(max_length=2 * limits.CACHE_TAGS_MAX),
]
"""A write may need the states of both the old and the new value's tags."""
LoadMs = Annotated[int, msgspec.Meta(ge=limits.CACHE_LOAD_MS_MIN, le=limits.CACHE_LOAD_MS_MAX)]
ContentType = Annotated[str, msgspec.Meta(max_length=CONTENT_TYPE_MAX)]
LeaseToken = Annotated[str, msgspec.Meta(max_length=4_096)]
"""The token of a load lease (one client's exclusive right to load a missing value), or "" for none.
The token embeds the value's tags, and has up to 2,300 characters.
"""
_UUID_7: Final = "^[0-9a-f]{8}-?[0-9a-f]{4}-?7[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}$"
Uuid7 = Annotated[str, msgspec.Meta(pattern=_UUID_7)]
BATCH: Final = msgspec.Meta(min_length=1, max_length=limits.BATCH_ITEMS_MAX)
Condition = (
    Literal["*"]
    | Annotated[
        list[Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]],
        msgspec.Meta(max_length=limits.BATCH_ITEMS_MAX),
    ]
    | None
)
"""The type of an `if_match` or `if_none_match` precondition: `"*"` for any version of the value, a
list of versions, or None for no precondition.
"""


# --- requests -----------------------------------------------------------------------------


class DeleteArgs(msgspec.Struct, forbid_unknown_fields=True):
    """The key to delete, with optional preconditions."""

    key: str
    if_match: Condition = None
    if_none_match: Condition = None


class GetArgs(DeleteArgs, forbid_unknown_fields=True):
    """The key to read, with optional preconditions."""

    tag_states: TagStates = []


class Put(msgspec.Struct, forbid_unknown_fields=True):
    """A cache value to store. `check_put` enforces the limits that field types cannot express."""

    key: str
    value: bytes
    content_type: ContentType = ""
    ttl_ms: Ttl | None = None
    tags: Tags = []


class SetArgs(Put, forbid_unknown_fields=True):
    """A value to store, with optional preconditions.

    With single-flight loading, one client gets a token that lets it load a missing value. That
    client passes the token in `claim` when it stores the value.
    """

    if_match: Condition = None
    if_none_match: Condition = None
    claim: LeaseToken = ""
    request_id: Uuid7 | None = None
    """As in `Increment`. It requires that `if_none_match` is "*" and the only condition."""
    tag_states: TagStates = []


class SetManyArgs(msgspec.Struct, forbid_unknown_fields=True):
    """A batch of values to store, as sent over the WebSocket stream. HTTP uses `SetMany`."""

    items: Annotated[list[Put], BATCH]


class SetItem(msgspec.Struct, forbid_unknown_fields=True):
    """A value to store, given either as text in `value` or as bytes in `value_base64`."""

    key: Key
    """The key, as any text of up to 256 bytes in UTF-8."""
    value: str | None = None
    """The value as text, which is stored in UTF-8. Null if `value_base64` is set."""
    value_base64: str | None = None
    """The value as bytes in standard base64. Null if `value` is set."""
    ttl_ms: Ttl | None = None
    """The TTL in ms: at least 100, or 0 to expire immediately. If null, the value never expires."""
    tags: Tags = []
    """The tags by which `POST /v1/cache:forget` can invalidate the value."""
    content_type: ContentType = ""
    """The media type that reads return. If empty, it is `text/plain; charset=utf-8` for `value`,
    and `application/octet-stream` for `value_base64`.
    """


class SetMany(msgspec.Struct, forbid_unknown_fields=True):
    """A batch of values to store."""

    items: Annotated[list[SetItem], BATCH]
    """The values. Each write succeeds or fails on its own."""


class GetMany(msgspec.Struct, forbid_unknown_fields=True):
    """A batch of keys to read or delete."""

    keys: Annotated[list[Key], BATCH]
    """The keys, each as any text of up to 256 bytes in UTF-8."""


class ExportKeys(GetMany):
    """A batch of keys to export."""

    tag_states: TagStates = []
    """The results of `POST /v1/cache:check-tag` for this request, if a 503 has asked for any."""


class ChangeHolds(msgspec.Struct, forbid_unknown_fields=True):
    """Change a backup's hold on Celery's chords and large messages."""

    delta: Annotated[int, msgspec.Meta(ge=-1, le=1)]
    """1 adds a hold, 0 renews it, and -1 removes it."""
    free_after: Annotated[int, msgspec.Meta(ge=0)] | None = None
    """If no hold remains, delete the copies whose numbers are above this one."""


class ExportCopies(msgspec.Struct, forbid_unknown_fields=True):
    """A range of the copies that the cache has kept for backups."""

    after: Annotated[int, msgspec.Meta(ge=0)]
    """The number after which the range starts."""
    through: Annotated[int, msgspec.Meta(ge=0)]
    """The last number of the range."""


class Increment(msgspec.Struct, forbid_unknown_fields=True):
    """Add `delta` to the integer at `key`. A missing counter starts at 0."""

    key: Key
    """The key of the counter."""
    delta: Int64 = 1
    """The amount to add. A negative amount subtracts."""
    ttl_ms: Ttl | None = None
    """The counter's TTL in ms: at least 100, or 0 to expire immediately. If null, a new counter
    never expires and an existing one keeps its expiry.
    """
    ttl_from: Literal["now", "created"] = "now"
    """With `now`, every increment restarts the TTL. With `created`, `ttl_ms` applies only to a new
    counter, and an existing one keeps its expiry.
    """
    create: bool = True
    """Whether to create a missing counter. If false, the response for a missing counter is 404
    `not_found`.
    """
    request_id: Uuid7 | None = None
    """A new UUID of version 7, in lowercase, that makes the request safe to retry: all attempts
    with one id add `delta` at most once. If an attempt cannot be checked, it has no effect and gets
    409 `request_id_expired`.
    """
    tag_states: TagStates = []
    """The results of `POST /v1/cache:check-tag` for this request, if a 503 has asked for any."""


class Touch(msgspec.Struct, forbid_unknown_fields=True):
    """Set a new TTL for the value at `key`. Without `ttl_ms`, the value never expires."""

    key: Key
    """The key of an existing value."""
    ttl_ms: Ttl | None = None
    """The new TTL in ms, counted from now: at least 100, or 0 to expire immediately. If null, the
    value never expires.
    """
    tag_states: TagStates = []
    """The results of `POST /v1/cache:check-tag` for this request, if a 503 has asked for any."""


class CheckTag(msgspec.Struct, forbid_unknown_fields=True):
    """The `tag_check` of a 503 from a node that cannot reach the tag's home."""

    tag: Tag
    """The tag to read."""
    generation: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
    """The version of the tag that a stored value has, or 0 to create the tag if it is missing."""


class Forget(msgspec.Struct, forbid_unknown_fields=True):
    """Invalidate every value that has any of these tags."""

    tags: Annotated[list[Tag], msgspec.Meta(min_length=1, max_length=limits.CACHE_TAGS_MAX)]
    """The tags to invalidate. A tag that no value has is not an error."""


class ClaimValue(msgspec.Struct, forbid_unknown_fields=True):
    """Read the value at `key`. On a miss, request a lease for single-flight loading.

    Only the client that gets the lease loads the value from its source. Other clients wait until
    the value is stored.
    """

    key: Key
    """The key to read."""
    load_ms: LoadMs = 10_000
    """How long the client that gets the lease has to load and store the value, in ms. When the
    lease expires, the next waiting client gets it.
    """
    wait_ms: Annotated[int, msgspec.Meta(ge=0, le=limits.WAIT_MS_MAX)] = 10_000
    """How long to wait for a value that another client is loading, in ms."""
    stale_ms: Annotated[int, msgspec.Meta(ge=0, le=limits.CACHE_TTL_MS_MAX)] = 0
    """Refresh-ahead: if the value expires within this many ms, one client gets a lease to reload
    it, while all clients still receive the current value. 0 disables this.
    """
    tags: Tags = []
    """The tags that the loaded value will have."""
    tag_states: TagStates = []
    """The results of `POST /v1/cache:check-tag` for this request, if a 503 has asked for any."""


class WaitForKeys(msgspec.Struct, forbid_unknown_fields=True):
    """Wait until at least one key has a value that the caller does not know yet."""

    keys: Annotated[dict[str, Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]], BATCH]
    """Maps each key to the version that the caller knows, or to 0 to wait for any value."""
    wait_ms: Annotated[int, msgspec.Meta(ge=1, le=limits.WAIT_MS_MAX)] = 10_000
    """How long to wait, in ms."""


class ClaimBackArgs(msgspec.Struct, forbid_unknown_fields=True):
    """Release the caller's exclusive right to load the value at `key`, without storing a value."""

    key: str
    claim: LeaseToken
    failed: bool = False
    """True if the client failed to load the value. All clients that wait for it then stop
    waiting.
    """


class ListKeys(msgspec.Struct, forbid_unknown_fields=True):
    """List one page of the keys that start with `prefix`."""

    prefix: Prefix = ""
    after: Annotated[str, msgspec.Meta(max_length=CURSOR_DIGEST_CHARS + limits.NAME_BYTES_MAX)] = ""
    """The `next` cursor of the previous page, or "" for the first page."""
    limit: Annotated[int, msgspec.Meta(ge=1, le=limits.BATCH_ITEMS_MAX)] = limits.BATCH_ITEMS_MAX


class DeletePrefix(msgspec.Struct, forbid_unknown_fields=True):
    """Delete one page of the keys that start with `prefix`. An empty prefix matches every key."""

    prefix: Prefix
    """The text that the keys start with."""
    after: Annotated[str, msgspec.Meta(max_length=2 * PASS_CURSOR_CHARS)] = ""
    """The `next` cursor of the previous page, or "" for the first page."""
    keep_control_state: bool | None = None
    """Whether to spare task state: control state, results, the bodies of large tasks and rate
    limiters. By default it is spared unless `prefix` names it, as `celery/revoked` does.
    """


# --- responses ----------------------------------------------------------------------------


class Version(msgspec.Struct):
    """The version that a write created."""

    version: int
    """The value's version, which is also its ETag. 0 if the key has no value after the write."""


class CachedValue(msgspec.Struct, gc=False, omit_defaults=True):
    """The response to a cache `get` over the WebSocket stream."""

    value: bytes
    version: int
    content_type: str
    ttl_ms: int | None = None


class ClaimedValue(msgspec.Struct, gc=False):
    """The WebSocket response to `claim`, a cache read with single-flight loading on a miss.

    `value` is None if the key is missing.
    """

    value: bytes | None
    version: int
    content_type: str
    ttl_ms: int | None
    claim: str
    """A lease token if the caller was chosen to load the value, or else "". The caller must then
    store the value with this token.
    """


class Claimed(msgspec.Struct):
    """The cached value or, on a miss, a lease: the exclusive right to load and store the value.

    If the value is about to expire, one caller gets both the value and a lease to reload it.
    """

    version: int
    """The value's version, or 0 on a miss."""
    content_type: str
    """The value's media type, or "" on a miss."""
    ttl_ms: int | None
    """The remaining TTL in ms. Null on a miss, or if the value never expires."""
    claim: str
    """A lease token if the caller was chosen to load the value, or else "". The caller must then
    store the value with this token in `?claim=`.
    """
    value: str | None = None
    """The value as text. Null on a miss, or if the value is not valid UTF-8."""
    value_base64: str | None = None
    """The value in base64 if it is not valid UTF-8, or else null."""


class ReadyKeys(msgspec.Struct):
    """The result of a wait."""

    ready: list[str]
    """The keys that had a new value during the wait. Empty if the wait ended without one."""


class Counted(msgspec.Struct):
    """A counter's value and version after an increment."""

    value: int
    """The counter's new value."""
    version: int
    """The counter's new version, which is also its ETag."""


class CheckedTag(msgspec.Struct):
    """A tag's state, for one repetition of the request that needed it."""

    state: str
    """The text to add to that request's `tag_states`, or to pass in `?tag_state=`."""


class Forgotten(msgspec.Struct):
    """An empty object, which confirms that all values with the given tags have been invalidated."""


class Results(msgspec.Struct):
    """`KeyResults` as the handlers build it for both transports."""

    results: list[dict[str, Any]]
    """Each has the fields of `KeyResult`. On a stream, `value` is bytes."""


class KeyResult(msgspec.Struct):
    """The result for one key of a batch."""

    ok: bool
    """True if the operation succeeded for this key."""
    key: str
    """The key."""
    version: int | msgspec.UnsetType = msgspec.UNSET
    """The value's version, or 0 if the key now has no value. Absent after a failure."""
    value: str | msgspec.UnsetType = msgspec.UNSET
    """The value that was read, if it is valid UTF-8."""
    value_base64: str | msgspec.UnsetType = msgspec.UNSET
    """The value that was read, in base64, if it is not valid UTF-8."""
    content_type: str | msgspec.UnsetType = msgspec.UNSET
    """The media type of the value that was read."""
    code: str | msgspec.UnsetType = msgspec.UNSET
    """The error code of a failure, such as `not_found` for a missing key."""
    message: str | msgspec.UnsetType = msgspec.UNSET
    """A human-readable description of the failure."""
    home: str | msgspec.UnsetType = msgspec.UNSET
    """With `home_unavailable`, the id of the node at which to retry this key, if it is known."""


class KeyResults(msgspec.Struct):
    """The results of a batch, whose items succeed or fail independently."""

    results: list[KeyResult]
    """One result per item, in request order."""


# --- validation ---------------------------------------------------------------------------


def check_ttl(ttl_ms: int | None, original_text: str = "") -> None:
    """Raise Invalid if the TTL is out of range.

    `original_text` is the TTL as the client wrote it, for the error message.
    """
    low, high = limits.CACHE_TTL_MS_MIN, limits.CACHE_TTL_MS_MAX
    if ttl_ms is not None and ttl_ms != 0 and not low <= ttl_ms <= high:
        raise Invalid(
            f"ttl_ms={original_text or ttl_ms}: expected whole ms, {low} to {high}, or 0 to expire "
            "immediately; omit it for a value that never expires",
            field="ttl_ms",
        )


def check_put(put: Put) -> None:
    """Raise Invalid or TooLarge if the key, value, TTL, content type or tags break a limit."""
    check_key(put.key)
    if len(put.value) > limits.VALUE_BYTES_MAX:
        raise TooLarge(
            f"{put.key!r}: the value is larger than {limits.VALUE_BYTES_MAX} bytes",
            limit=limits.VALUE_BYTES_MAX,
        )
    check_ttl(put.ttl_ms)
    _check_content_type(put.content_type)
    if put.tags:
        check_tags(put.tags)


@lru_cache(64)
def _check_content_type(content_type: str) -> None:
    if len(content_type) > CONTENT_TYPE_MAX:
        raise Invalid(f"Content-Type is longer than {CONTENT_TYPE_MAX} characters")
    if _CONTROL_CHARACTER.search(content_type):
        raise Invalid(
            "Content-Type has a control character, which is not allowed in an HTTP header",
            field="content_type",
        )
    if TAGS in content_type:
        raise Invalid(f"Content-Type: {TAGS[2:]}… is reserved; pass tags as `tags` or ?tag=…")
    if WRITE_LOG in content_type:
        raise Invalid(f"Content-Type: {WRITE_LOG[2:]}… is reserved; use another parameter name")


def check_tags(tags: Sequence[str]) -> None:
    """Raise Invalid if a tag is too long in UTF-8 bytes. The schema only counts characters."""
    high = limits.CACHE_TAG_BYTES_MAX
    for tag in tags:
        if (size := len(tag.encode())) > high:
            raise Invalid(
                f"the tag {tag[:20]!r}… has {size} bytes; at most {high} of UTF-8 are allowed",
                limit=high,
            )
