"""Encodes a value as JSON and hints, verifies that they restore it, and decodes them."""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from itertools import islice
from typing import Any, Final, NamedTuple

import msgspec

from dss.client import pydantic_models
from dss.client.json_text import is_plain, json_text, unchecked_json
from dss.client.typed_values.comparison import Altered, Comparison, UsedUp, is_equal
from dss.client.typed_values.conversion import contains_model, convert, from_json, needs_pydantic
from dss.client.typed_values.layouts import Layout, describe, rebuild
from dss.client.typed_values.losses import Incomplete, conversion_losses, dropped_fields
from dss.client.typed_values.reflection import declared_by, parts_of
from dss.client.typed_values.unset_fields import Unset, find_unset, mark_unset

_QUICK_PARTS_MAX: Final = 1_000
"""Verifying this many models, lists and dates takes tens of milliseconds."""

_log = logging.getLogger("dss.client")


class _Hints(msgspec.Struct, omit_defaults=True):
    unset: Unset | None = None
    layout: Layout | None = None


class Encoded(NamedTuple):
    """A value as decoded JSON."""

    data: Any
    hints: Any = None
    """What `decode` needs besides `data` and the type. None if it needs nothing."""


class Mismatch(Exception):
    """A value or its JSON is not valid for the type."""


class Lossy(Altered):
    """A value has a JSON form, which would not restore it. The value itself is intact."""


class _Verified(NamedTuple):
    encoded: Encoded
    comparison: Comparison
    losses: set[str]


def decode(data: Any, hints: Any, kind: Any) -> Any:
    """Return the value that `encode` was given, or raise msgspec.ValidationError."""
    if hints is None:
        return convert(data, kind)
    parsed = _parse(hints)
    value = convert(data, kind) if parsed.layout is None else _rebuild(data, parsed.layout, kind)
    return _with_unset(value, parsed.unset)


def ignored_fields(data: Any, hints: Any, kind: Any, value: Any) -> set[str]:
    """Describe the set fields that `decode` has ignored when it returned `value`."""
    unset = None if hints is None else _parse(hints).unset
    try:
        return set(dropped_fields(data, value, kind, unset))
    except RecursionError:  # The search for a warning must not fail a task.
        return set()


def decode_json(text: bytes, hints: Any, kind: Any) -> Any:
    """Do as `decode` for JSON text, or raise msgspec.DecodeError."""
    if hints is None:
        return from_json(text, kind)
    parsed = _parse(hints)
    if parsed.layout is None:
        return _with_unset(from_json(text, kind), parsed.unset)
    return _with_unset(_rebuild(msgspec.json.decode(text), parsed.layout, kind), parsed.unset)


@contextmanager
def _following_hints() -> Iterator[None]:
    """Report the errors that forged or outdated hints cause as a value that does not match."""
    try:
        yield
    except (TypeError, KeyError, RecursionError) as error:
        raise msgspec.ValidationError(f"its type hints do not apply: {error}") from None


@_following_hints()
def _parse(hints: Any) -> _Hints:
    return msgspec.convert(hints, _Hints)


@_following_hints()
def _rebuild(data: Any, layout: Layout, kind: Any) -> Any:
    return rebuild(data, layout, kind)


@_following_hints()
def _with_unset(value: Any, unset: Unset | None) -> Any:
    if unset is not None:
        mark_unset(value, unset)
    return value


def encode(value: Any, kind: Any, subject: str = "value") -> Encoded:
    """Encode a value for a receiver that decodes it to `kind`.

    Raises:
        Mismatch: the value is not valid for `kind`.
        Altered: the value would arrive changed. `Lossy` if its JSON may still be of use.
        TypeError, ValueError: the value has no JSON form.
    """
    try:
        data = msgspec.json.decode(json_text(value, subject))
    except TypeError as error:
        return _encode_by_type(value, kind, error)
    try:
        return _with_hints(value, data, kind)
    except Mismatch as error:
        if not needs_pydantic(kind):
            raise
        return _encode_by_type(value, kind, error)
    except RecursionError:  # A serializer has left the cycle out of the JSON.
        raise Lossy("it contains itself") from None
    except UsedUp:
        raise
    except Altered as error:
        if contains_model(kind) or pydantic_models.supports(kind):
            raise Lossy(str(error)) from None
        # Only pydantic can follow a layout, and a program need not have it.
        warn_once(f"{subject} arrives changed: {error}")
        return Encoded(data)


def is_slow_to_encode(value: Any, kind: Any) -> bool:
    """Return True if `encode` would verify so many parts that it should not block an event loop."""
    if kind is None or not contains_model(kind):
        return False
    parts = [value]
    for part in parts:  # The list grows during the loop.
        parts += (inner for _, inner in islice(parts_of(part), _QUICK_PARTS_MAX))
        if len(parts) > _QUICK_PARTS_MAX:
            return True
    return False


def _encode_by_type(value: Any, kind: Any, failure: Exception) -> Encoded:
    """Encode a value whose JSON form depends on its annotation, such as a URL or bytes."""
    try:
        if needs_pydantic(kind):
            data = pydantic_models.dump_as(value, kind)
        elif declared_by(kind).has_any:
            raise failure
        else:
            data = msgspec.json.decode(unchecked_json(value))
        json_text(data)
    except (TypeError, ValueError):
        raise failure from None
    try:
        return _with_hints(value, data, kind, is_final=True)
    except Incomplete as error:
        raise Lossy(str(error)) from None
    except Mismatch:
        if needs_pydantic(kind):
            raise
        raise failure from None


def _with_hints(value: Any, data: Any, kind: Any, *, is_final: bool = False) -> Encoded:
    """Return the JSON with the fewest hints that restore the value."""
    uses_pydantic = _or_mismatch(needs_pydantic, kind) or contains_model(kind)
    if not uses_pydantic:
        received = _or_mismatch(convert, data, kind)
        if is_plain(value) or is_equal(value, received):
            for loss in set(conversion_losses(value, received, kind, None)):
                warn_once(loss)
            return Encoded(data)
    unset = find_unset(value) if uses_pydantic else None
    simple: _Verified | Altered | Mismatch
    try:
        simple = _verify(value, data, _Hints(unset), kind, is_final)
        if not simple.comparison.conversions or not uses_pydantic:
            return _accept(simple)
    except (Altered, Mismatch) as error:
        if isinstance(error, Mismatch) and is_plain(value):
            raise
        simple = error
    try:
        detailed = _verify(value, data, _Hints(unset, describe(value, data)), kind, is_final)
    except (TypeError, Mismatch) as error:
        if isinstance(simple, _Verified):
            return _accept(simple)
        raise (error if isinstance(error, Altered) else simple) from None
    candidates = [simple, detailed] if isinstance(simple, _Verified) else [detailed]
    return _accept(min(candidates, key=lambda verified: verified.comparison.conversions))


def _or_mismatch(function: Any, *arguments: Any) -> Any:
    try:
        return function(*arguments)
    except Exception as error:  # A validator or `__post_init__` may raise anything.
        raise Mismatch(str(error)) from error


def _verify(value: Any, data: Any, hints: _Hints, kind: Any, is_final: bool) -> _Verified:
    is_empty = hints.unset is None and hints.layout is None
    encoded = Encoded(data, None if is_empty else _as_json(hints))
    received = _or_mismatch(decode, *encoded, kind)
    comparison = Comparison(value, received, kind, is_final=is_final)
    return _Verified(
        encoded, comparison, set(conversion_losses(value, received, kind, hints.unset))
    )


def _as_json(hints: _Hints) -> Any:
    return msgspec.json.decode(msgspec.json.encode(hints))


def _accept(verified: _Verified) -> Encoded:
    for name in verified.comparison.lost_private:
        warn_once(f"{name} is a private attribute, so its value is not sent or cached")
    for loss in verified.losses:
        warn_once(loss)
    return verified.encoded


def encode_untyped(value: Any) -> tuple[bytes, Any]:
    """Return the JSON text and the hints of a value whose reader will choose the type.

    The hints list only unset fields. A reader that names a base class must not get a subclass's
    fields, and a reader without a type needs no classes.
    """
    text = json_text(value, "value", text_forms=True)
    if "pydantic" in sys.modules:
        with suppress(RecursionError):  # A serializer has left a cycle out of the JSON.
            if unset := find_unset(value):
                return text, _as_json(_Hints(unset))
    return text, None


def warn_once(message: str) -> None:
    """Log a warning, unless this process has logged it recently, even for another index."""
    _warn(re.sub(r"\[\d+\]", "[…]", message))


@lru_cache(maxsize=1_024)
def _warn(message: str) -> None:
    _log.warning("%s", message)
