"""Encodes and decodes cached values, and validates TTLs, keys and versions."""

from __future__ import annotations

import re
from collections.abc import Collection
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, NamedTuple, Protocol
from uuid import UUID

import msgspec

from dss.base.errors import Invalid
from dss.base.limits import CACHE_TTL_MS_MAX, CACHE_TTL_MS_MIN
from dss.client.cache.trailers import hints_in, with_trailer
from dss.client.checks import Duration, seconds_of
from dss.client.json_text import is_plain, unchecked_json
from dss.client.pydantic_models import mentions_model, validate_plain
from dss.client.transport.http_codecs import BYTES_TYPE, TEXT_TYPE
from dss.client.typed_values import codec
from dss.client.typed_values.conversion import needs_pydantic
from dss.client_common.charsets import decode_text

if TYPE_CHECKING:  # With a default, a bare `Entry` is valid under strict checking.
    from typing_extensions import TypeVar

    V = TypeVar("V", default=Any, covariant=True)
else:  # Before Python 3.13, a type variable cannot have a default.
    from typing import TypeVar

    V = TypeVar("V", covariant=True)

_JSON: Final = "application/json"
_BINARY: Final = (bytes, bytearray, memoryview)
_TTL_S_MIN: Final = CACHE_TTL_MS_MIN / 1_000
_TTL_S_MAX: Final = CACHE_TTL_MS_MAX / 1_000
_VERSION: Final = re.compile(r'"(\d{1,19})"')


class _Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


class _PydanticModel(Protocol):
    def model_dump_json(self) -> str: ...


_Scalar = int | float | Decimal | date | time | timedelta | UUID | Enum
NotNone = _Scalar | Collection[Any] | _Dataclass | _PydanticModel | msgspec.Struct
"""The values that the cache stores, except None. Python's types have no negation."""


class Entry(NamedTuple, Generic[V]):
    """A cached value with its metadata.

    Example:
        await client.cache.set("cart", ["tea"], ttl=60)
        entry = await client.cache.entry("cart")
        await client.cache.set("cart", [*entry.value, "milk"], ttl=60, if_version=entry.version)
    """

    value: V
    version: str
    """The value's version, which `set(if_version=…)` takes for compare-and-swap."""
    ttl: float | None = None
    """Seconds until the value expires, or None if it has no TTL."""
    claim: str = ""
    """A load lease (the exclusive right to load the missing value), if `Cache.claim` granted one.
    The caller then loads the value and passes this string to `set`.
    """


class TypeMismatch(Exception):
    """The cached value does not match the requested type."""


def stored(value: Any, type: Any = None) -> tuple[bytes, str]:
    """Encode a value for the cache, and return its bytes and content type.

    Args:
        type: the type to which readers will decode the value, if that is known.

    Raises:
        TypeError, ValueError: JSON cannot represent the value, or it would be read back changed.
        TypeMismatch: the value does not match `type`.
    """
    if isinstance(value, _BINARY):
        return bytes(value), BYTES_TYPE
    # Text has no hints, which a member of `Size | str` needs.
    if isinstance(value, str) and not (isinstance(value, Enum) and type and needs_pydantic(type)):
        return value.encode(), TEXT_TYPE
    if is_plain(value) and (type is None or not needs_pydantic(type)):
        return unchecked_json(value), _JSON
    if type is None:
        text, hints = codec.encode_untyped(value)
        if (complete := with_trailer(text, hints)) is None:
            codec.warn_once("a cached value is too large to record its models' unset fields")
        return complete or text, _JSON
    try:
        data, hints = codec.encode(value, type)
    except codec.Mismatch as mismatch:
        raise TypeMismatch(str(mismatch)) from None
    if (complete := with_trailer(unchecked_json(data), hints)) is None:
        raise codec.Lossy("it is too large together with its type hints")
    return complete, _JSON


def value_of(data: bytes, content_type: str, type: Any = None) -> Any:
    """Decode a stored value, to `type` if that is given, or raise TypeMismatch."""
    if type is None:  # the common cases first
        if content_type == _JSON:
            return msgspec.json.decode(data)
        if content_type == BYTES_TYPE:
            return data
    kind = content_type.partition(";")[0].strip()
    if kind == _JSON and type is None:
        return msgspec.json.decode(data)
    if kind != _JSON and type is bytes:
        return data
    text = decode_text(data, content_type) if kind == "text/plain" else None
    plain = data if text is None else text
    if type is None:
        return plain
    try:
        if kind == _JSON:
            return codec.decode_json(data, hints_in(data), type)
        # Not strict: a counter that `incr` created is text, and may be read as an int.
        strict = isinstance(plain, bytes)
        if needs_pydantic(type):
            return validate_plain(plain, type, strict=strict or mentions_model(type))
        return msgspec.convert(plain, type, strict=strict)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise TypeMismatch(str(error)) from None


def is_none(body: dict[str, Any]) -> bool:
    """Return True if a response holds the stored form of None."""
    return bool(body["value"] == b"null" and body["content_type"].startswith(_JSON))


def entry_of(body: dict[str, Any], type: Any = None) -> Entry:
    """Decode a response that has a value into an Entry, or raise TypeMismatch."""
    ttl_ms = body.get("ttl_ms")
    return Entry(
        value_of(body["value"], body["content_type"], type),
        f'"{body["version"]}"',
        None if ttl_ms is None else ttl_ms / 1_000,
        body.get("claim", ""),
    )


def check_ttl(ttl: Duration | None, option: str = "ttl") -> int | None:
    """Validate a TTL and return it in milliseconds. 0 and None pass unchanged."""
    if ttl is None:
        return None
    ttl = seconds_of(option, ttl)
    if ttl != 0 and not _TTL_S_MIN <= ttl <= _TTL_S_MAX:
        raise Invalid(
            f"{option} is {_TTL_S_MIN:g} to {_TTL_S_MAX:,.0f} seconds, 0 or None; not {ttl:g}"
        )
    return round(1_000 * ttl)


def version_number(version: str | int, option: str = "if_version") -> int:
    """Convert a cache entry's version, as `Cache.set` returns it, to an int, or raise Invalid."""
    if isinstance(version, int) and not isinstance(version, bool):
        return version
    found = _VERSION.fullmatch(version) if isinstance(version, str) else None
    if found is None:
        advice = (
            ". To store only if the key is missing, use add()" if option == "if_version" else ""
        )
        raise Invalid(
            f"{option} is what set() returned, or an entry's version; not {version!r:.60}{advice}"
        )
    return int(found[1])
