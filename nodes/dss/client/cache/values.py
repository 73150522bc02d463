"""Encodes and decodes cached values, and validates TTLs, keys and versions."""

import logging
import re
from collections.abc import Callable, Collection
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from typing import Any, ClassVar, Final, NamedTuple, Protocol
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
from dss.client.typed_values.comparison import Altered
from dss.client.typed_values.conversion import is_plain_type, needs_pydantic
from dss.client.typed_values.reflection import declared_by, has_named_fields
from dss.client.user_code import run_user_code
from dss.client_common.charsets import decode_text

_JSON: Final = "application/json"
_BINARY: Final = (bytes, bytearray, memoryview)
_TTL_S_MIN: Final = CACHE_TTL_MS_MIN / 1_000
_TTL_S_MAX: Final = CACHE_TTL_MS_MAX / 1_000
_VERSION: Final = re.compile(r'"(\d{1,19})"')
_log = logging.getLogger("dss.client")


class _Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


class _PydanticModel(Protocol):
    def model_dump_json(self) -> str: ...


_Scalar = int | float | Decimal | date | time | timedelta | UUID | Enum
NotNone = _Scalar | Collection[Any] | _Dataclass | _PydanticModel | msgspec.Struct
"""The values that the cache stores, except None. Python's types have no negation."""


class Entry[V = Any](NamedTuple):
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
    """Seconds until the value expires, less up to 0.1% for clock drift. None if it has no TTL."""
    claim: str = ""
    """A load lease (the exclusive right to load the missing value), if `Cache.claim` granted one.
    The caller then loads the value and passes this string to `set`.
    """


class TypeMismatch(Exception):
    """The cached value does not match the requested type."""


class Stored(NamedTuple):
    """A value that is already encoded."""

    data: bytes
    content_type: str


def stored_plain(value: Any) -> tuple[bytes, str] | None:
    """Do as `stored` without a type, unless the value may need the application's serializers."""
    if isinstance(value, _BINARY):
        return bytes(value), BYTES_TYPE
    if isinstance(value, str):
        return value.encode(), TEXT_TYPE
    if type(value) is Stored:
        return value
    return (unchecked_json(value), _JSON) if is_plain(value) else None


async def stored_by_caller(value: Any) -> tuple[bytes, str]:
    """Do as `stored` without a type, in the thread in which the value's serializers may run."""
    return await run_user_code(stored, value, is_slow=codec.is_slow_to_encode(value))


def stored(value: Any, type: Any = None) -> tuple[bytes, str]:
    """Encode a value for the cache, and return its bytes and content type.

    Args:
        type: the type to which readers will decode the value, if that is known.

    Raises:
        Altered: the value would be read back changed.
        TypeError, ValueError: JSON cannot represent the value.
        TypeMismatch: the value does not match `type`.
    """
    # Text has no hints, which a member of `Size | str` needs, and is no valid input for bytes.
    is_text = isinstance(value, str) and not isinstance(value, Enum)
    is_raw = isinstance(value, _BINARY) or (is_text and bytes not in declared_by(type).classes)
    if (type is None or is_raw) and (plain := stored_plain(value)):
        return plain
    if type is None:
        text, hints = codec.encode_untyped(value)
        if (complete := with_trailer(text, hints)) is None:
            hints = codec.Hints(refusal="it is too large together with its type hints")
        if hints is not None and hints.refusal:
            warn_once(f"reads of a cached value as a model are misses: {hints.refusal}")
        return complete or with_trailer(text, hints) or text, _JSON
    try:
        data, hints = codec.encode(value, type)
    except codec.Mismatch as mismatch:
        # An instance of the annotated class is valid, even if the class cannot read its own JSON.
        is_instance = has_named_fields(type) and declared_by(type).covers(value)
        error = Altered if is_instance and not is_plain(value) else TypeMismatch
        raise error(str(mismatch)) from None
    if (complete := with_trailer(unchecked_json(data), hints)) is None:
        raise Altered("it is too large together with its type hints")
    return complete, _JSON


def warn_once(message: str) -> None:
    """Log a warning, unless this process has logged it recently, even for another index or key."""
    _warn(re.sub(r"\[(\d+|'.*?')\]", "[…]", message))


@lru_cache(maxsize=1_024)
def _warn(message: str) -> None:
    _log.warning("%s", message)


def value_of(data: bytes, content_type: str, type: Any = None, *, is_load: bool = False) -> Any:
    """Decode a stored value, to `type` if that is given, or raise TypeMismatch.

    Args:
        is_load: the value stands for a function's result. Otherwise `dict` requests its JSON.
    """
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
            wants_json = not is_load and declared_by(type).has_any and is_plain_type(type)
            return codec.decode(data, None if wants_json else hints_in(data), type)
        # Not strict: a counter that `incr` created is text, and may be read as an int.
        strict = isinstance(plain, bytes)
        if needs_pydantic(type):
            return validate_plain(plain, type, strict=strict or mentions_model(type))
        return msgspec.convert(plain, type, strict=strict)
    except (codec.Mismatch, msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise TypeMismatch(str(error)) from None


async def decoded[T](decode: Callable[..., T], type: Any, *source: Any) -> T:
    """Return `decode(*source, type)`, from the thread in which the type's validators may run."""
    if type is None or is_plain_type(type):
        return decode(*source, type)
    return await run_user_code(decode, *source, type)


def is_none(body: dict[str, Any]) -> bool:
    """Return True if a response holds the stored form of None."""
    return bool(body["value"] == b"null" and body["content_type"].startswith(_JSON))


def entry_of(body: dict[str, Any], type: Any = None, *, is_load: bool = False) -> Entry:
    """Decode a response that has a value into an Entry, or raise TypeMismatch."""
    ttl_ms = body.get("ttl_ms")
    return Entry(
        value_of(body["value"], body["content_type"], type, is_load=is_load),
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
