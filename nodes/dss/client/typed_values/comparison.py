"""Decides whether a value has arrived as it was sent.

A part that has its annotated type must arrive equal, and with the same class. Any other part is
input for the annotation, such as a dict for a model or an int for a float, and may be *converted*.
Outside a record, no validator has seen a part yet, so one may still change it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any, Final, NamedTuple

from dss.client.pydantic_models import is_model, is_secret
from dss.client.typed_values.reflection import (
    SCALARS,
    SEQUENCES,
    SETS,
    declared_by,
    field_infos,
    field_types,
    fields_of,
    generic_origin,
    is_excluded,
    is_record,
    is_validated,
)

_JSON_TYPES: Final = SCALARS | {list, dict}
_OBJECT_DEPTH_MAX: Final = 3
"""How many levels of objects without `__eq__` are compared. They may refer to each other."""
_COLLECTIONS: Final = SEQUENCES + SETS
_BYTES: Final = (bytes, bytearray, memoryview)


class Altered(TypeError):
    """A value would arrive changed. The message names the part, and never quotes its value."""


class UsedUp(Altered):
    """Encoding has consumed an iterator, so even the sender's value has changed."""


class _Place(NamedTuple):
    """The position of a part within the compared value."""

    path: str
    annotation: Any
    """The annotation of the nearest field, or of the whole value."""
    is_final: bool
    """True if validators must not change the part."""
    in_model: bool = False

    def at(self, step: str) -> _Place:
        return _Place(self.path + step, self.annotation, self.is_final, self.in_model)


class Comparison:
    """Compares a value with its decoded copy.

    Args:
        is_final: even a part outside any record must arrive equal.

    Raises:
        Altered: the copy differs.
    """

    def __init__(self, sent: Any, received: Any, kind: Any, *, is_final: bool = False) -> None:
        self.conversions = 0
        """How many parts have arrived with another type."""
        self.lost_private: set[str] = set()
        """The private attributes, which are never sent, that have other values in the copy."""
        self._compare(sent, received, _Place("$", kind, is_final))

    def _compare(self, sent: Any, received: Any, place: _Place) -> None:
        kind = type(sent)
        if isinstance(sent, Iterator):
            raise UsedUp(f"`{place.path}` is an iterator, which encoding uses up: use a list")
        if kind is not type(received) and not _is_same_generic(kind, type(received)):
            self._check_conversion(sent, received, place)
            self.conversions += 1
            if is_record(kind) or is_record(type(received)):
                return
        if is_record(kind):
            self._compare_records(sent, received, place)
        elif isinstance(sent, Mapping) and isinstance(received, Mapping):
            self._compare_items(list(sent), list(received), place)
            self._compare_items(list(sent.values()), list(received.values()), place)
        elif isinstance(sent, SEQUENCES) and isinstance(received, SEQUENCES):
            self._compare_items(sent, received, place)
        elif isinstance(sent, SETS) and isinstance(received, SETS):
            self._compare_items(*_aligned(sent, received), place)
        elif kind is type(received) and place.is_final and not is_equal(sent, received):
            raise _masked(place) if is_secret(sent) else _changed(place)

    def _check_conversion(self, sent: Any, received: Any, place: _Place) -> None:
        """Raise Altered if a part that has its annotated type has arrived with another one."""
        declared = declared_by(place.annotation)
        if is_secret(sent):
            raise _masked(place)
        # Base64 text has no use unless it is converted back.
        is_binary = isinstance(sent, _BYTES) and not place.in_model
        if type(sent) in _JSON_TYPES or (not is_record(type(sent)) and is_equal(sent, received)):
            return
        if isinstance(sent, Mapping) and is_record(type(received)):
            return
        # Outside a model, a part that is annotated with `Any` arrives as JSON.
        is_untyped = declared.has_any and not place.in_model
        if is_untyped and type(received) in _JSON_TYPES and not is_binary:
            return
        accepts_all = declared.has_any and place.in_model
        are_collections = isinstance(sent, _COLLECTIONS) and isinstance(received, _COLLECTIONS)
        if are_collections and declared.covers(received) and not accepts_all:
            return
        if declared.covers(sent) or accepts_all or is_binary:
            raise Altered(
                f"`{place.path}` is a {type(sent).__name__}, and would arrive as a "
                f"{type(received).__name__}: name its class in the annotation"
            )

    def _compare_items(self, sent: Any, received: Any, place: _Place) -> None:
        if len(sent) != len(received):
            if place.is_final:
                raise _changed(place)
            return
        for index, (item, copy) in enumerate(zip(sent, received, strict=True)):
            if not _is_same_scalar(item, copy):
                self._compare(item, copy, place.at(f"[{index}]"))

    def _compare_records(self, sent: Any, received: Any, place: _Place) -> None:
        kind = type(received)
        copies = fields_of(received)
        types: Mapping[str, Any] = {}
        for name, part in fields_of(sent).items():
            if name in copies and _is_same_scalar(part, copies[name]):
                continue
            types = types or field_types(kind)
            inner = _Place(f"{place.path}.{name}", types.get(name, Any), True, is_validated(kind))
            if is_excluded(kind, name) and not is_equal(part, copies.get(name)):
                raise Altered(
                    f"`{inner.path}` has exclude=True, so its value would be lost: use a model "
                    "without that field"
                )
            if name not in copies:
                raise _changed(inner)
            self._compare(part, copies[name], inner)
        if is_model(kind):
            self._compare_model_state(sent, received, place)

    def _compare_model_state(self, sent: Any, received: Any, place: _Place) -> None:
        kind = type(sent)
        fields = fields_of(sent)
        for name in field_infos(kind).keys() - fields.keys():
            if hasattr(kind, name):  # An ORM's descriptor would load it from the database.
                raise Altered(f"`{place.path}.{name}` is not loaded: refresh the row first")
        # `model_construct` may list names that are not fields.
        if names := (sent.model_fields_set ^ received.model_fields_set) & fields.keys():
            raise Altered(f"`{place.path}.{min(names)}` would not keep its set or unset state")
        copies = getattr(received, "__pydantic_private__", None) or {}
        for name, part in (getattr(sent, "__pydantic_private__", None) or {}).items():
            if not is_equal(part, copies.get(name)):
                self.lost_private.add(f"{type(sent).__name__}.{name}")


def is_equal(sent: Any, received: Any, depth: int = _OBJECT_DEPTH_MAX) -> bool:
    """Compare like `==`, but also handle NaN, arrays, and classes without `__eq__`."""
    with suppress(Exception):  # The comparison of two arrays has no truth value.
        if sent == received:
            return True
    if type(sent) is not type(received) or is_secret(sent) or is_record(type(sent)):
        return False
    if isinstance(sent, datetime):  # In the hour that repeats, `==` is False across time zones.
        return bool(sent.isoformat() == received.isoformat())
    if not any("__eq__" in vars(base) for base in type(sent).__mro__[:-1]):
        state = getattr(sent, "__dict__", {})
        copies = getattr(received, "__dict__", {})
        pairs = ((part, copies.get(name)) for name, part in state.items())
        return not depth or all(is_equal(*pair, depth - 1) for pair in pairs)
    return not isinstance(sent, (*_COLLECTIONS, dict)) and repr(sent) == repr(received)


def _is_same_scalar(sent: Any, received: Any) -> bool:
    return type(sent) in SCALARS and type(sent) is type(received) and sent == received


def _is_same_generic(sent: type, received: type) -> bool:
    """Return True for `Page` and `Page[Item]`: a caller may leave out the type's arguments."""
    return sent is generic_origin(received)


def _aligned(sent: Any, received: Any) -> tuple[list[Any], list[Any]]:
    """Return the items of two sets, so that equal items have the same index."""
    copies = {item: item for item in received}
    shared = [item for item in sent if item in copies]
    return (
        shared + sorted(sent - received, key=str),
        [copies[item] for item in shared] + sorted(received - sent, key=str),
    )


def _masked(place: _Place) -> Altered:
    return Altered(
        f"`{place.path}` is a secret, which would arrive as asterisks: pass a reference to it"
    )


def _changed(place: _Place) -> Altered:
    return Altered(
        f"`{place.path}` would arrive with another value: a serializer hides it, or a validator "
        "changes it each time. Use a model without that function"
    )
