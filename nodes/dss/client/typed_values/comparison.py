"""Decides whether a value has arrived as it was sent.

A part that has its annotated type must arrive equal, and with the same class. Any other part is
input for the annotation, such as a dict for a model or an int for a float, and may be *converted*.
`Any` requests no conversion, so there only a tuple may become a list, and a record a dict.
Outside a record, no validator has seen a part yet, so one may still change it.
"""

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, time
from typing import Any, Final, NamedTuple

from dss.client.pydantic_models import is_model, is_secret
from dss.client.typed_values.reflection import (
    JSON_TYPES,
    SCALARS,
    SEQUENCES,
    SETS,
    declared_by,
    field_types,
    fields_of,
    generic_origin,
    is_excluded,
    is_record,
    is_root_model,
    is_validated,
    keys_by_field,
    state_outside_fields,
)
from dss.client.typed_values.subclasses import unnamed_base
from dss.client.typed_values.table_rows import is_table
from dss.client.typed_values.time_zones import zone_name

_SETTINGS: Final[Mapping[type, str]] = {defaultdict: "default_factory", deque: "maxlen"}
_COLLECTIONS: Final = SEQUENCES + SETS
_BYTES: Final = (bytes, bytearray, memoryview)


class Altered(TypeError):
    """A value would arrive changed. The message names the part, and never quotes its value."""


class Unusable(Altered):
    """The sender cannot use the value in place of its copy either."""


class Unnamed(Altered):
    """A subclass has fields that the annotation does not name."""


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
        is_json: `sent` is a message's JSON, so only check that no key was dropped.

    Raises:
        Altered: the copy differs.
    """

    def __init__(
        self, sent: Any, received: Any, kind: Any, *, is_final: bool = False, is_json: bool = False
    ) -> None:
        self._is_json = is_json
        self.received = received
        self.has_dropped = False
        """True if the copy has rightly omitted a field, which must then not be sent."""
        self.conversions = 0
        """How many parts have arrived with another type or length."""
        self.zones: dict[int, str] = {}
        """The time zones that the copy's datetimes lack, by their `id`."""
        self._compare(sent, received, _Place("$", kind, is_final))

    def _compare(self, sent: Any, received: Any, place: _Place) -> None:
        kind = type(sent)
        if kind in SCALARS and kind is type(received) and sent == received:
            return
        if isinstance(sent, Iterator):
            raise Unusable(f"`{place.path}` is an iterator, which encoding uses up: use a list")
        if is_record(kind) and (base := unnamed_base(sent, place.annotation, type(received))):
            raise Unnamed(
                f"`{place.path}` is a {kind.__name__}, which has fields that {base.__name__} "
                f"lacks: annotate it with {base.__name__} | {kind.__name__}, or with "
                f"pydantic.SerializeAsAny[{base.__name__}]"
            )
        is_converted = kind is not type(received) and kind is not generic_origin(type(received))
        if is_converted and not self._is_json:
            _check_conversion(sent, received, place)
            self.conversions += 1
        if is_converted and (is_record(kind) or is_record(type(received))):
            try:
                self._compare_fields(sent, received, place, is_input=True)
            except Altered as error:  # The callers of a cached function expect the other class.
                raise Unusable(str(error)) from None
        elif is_record(kind):
            self._compare_fields(sent, received, place, is_input=False)
        elif isinstance(sent, Mapping) and isinstance(received, Mapping):
            self._compare_mappings(sent, received, place)
        elif isinstance(sent, SEQUENCES) and isinstance(received, SEQUENCES):
            self._compare_items(sent, received, place)
        elif isinstance(sent, SETS) and isinstance(received, SETS):
            self._compare_items(*_aligned(sent, received), place)
        elif self._is_json and kind is list and isinstance(received, SETS) and received:
            self._compare_items(sent, [next(iter(received))] * len(sent), place)  # It has no order.
        elif not is_converted and place.is_final and not is_equal(sent, received):
            raise _masked(place) if is_secret(sent) else _changed(place)
        if type(received) is datetime and isinstance(sent, datetime) and zone_name(sent):
            # Decoding with pydantic never gives the object `UTC`, so a validator has chosen it.
            is_normalized = not place.is_final and received.tzinfo is UTC
            if not is_normalized:
                self.zones[id(received)] = zone_name(sent)
        setting = None if is_converted else _SETTINGS.get(kind)
        if setting and getattr(sent, setting) not in (None, getattr(received, setting)):
            raise Altered(f"`{place.path}` would lose its {setting}: use a list or a dict")

    def _compare_items(self, sent: Any, received: Any, place: _Place) -> None:
        if len(sent) != len(received):
            self._count_changed_length(place)
            return
        for index, (item, copy) in enumerate(zip(sent, received, strict=True)):
            self._compare(item, copy, place.at(f"[{index}]"))

    def _compare_mappings(self, sent: Any, received: Any, place: _Place) -> None:
        if type(received) is dict and received.keys() < sent.keys():
            raise _unknown(place, "its TypedDict", min(sent.keys() - received.keys(), key=str))
        if len(sent) != len(received):
            self._count_changed_length(place)
            return
        # A TypedDict's keys may arrive in another order.
        keys = sent if sent.keys() == received.keys() else received
        for (key, part), received_key in zip(sent.items(), keys, strict=True):
            self._compare(part, received[received_key], place.at(f"[{key!r:.60}]"))
        self._compare_items(*_aligned(sent.keys(), received.keys()), place.at(".keys()"))

    def _count_changed_length(self, place: _Place) -> None:
        if place.is_final:
            raise _changed(place)
        self.conversions += 1

    def _compare_fields(self, sent: Any, received: Any, place: _Place, *, is_input: bool) -> None:
        """Compare a record's fields. Validators may change those of a dict or of another class."""
        kind = type(received)
        parts = _by_name(sent, kind)
        copies = _by_name(received, type(sent))
        types = field_types(kind) if is_record(kind) else dict.fromkeys(parts, place.annotation)
        for name, part in parts.items():
            inner = _Place(
                f"{place.path}.{name}", types.get(name, Any), not is_input, is_validated(kind)
            )
            if is_excluded(type(sent), name) and not is_equal(part, copies.get(name, part)):
                raise Altered(
                    f"`{inner.path}` has exclude=True, so its value would be lost: use a model "
                    "without that field"
                )
            if name in copies:
                self._compare(part, copies[name], inner)
            elif not is_input:
                raise _changed(inner)
            elif name in _given(sent, parts) and not _ignores(received, name):
                raise _unknown(place, kind.__name__, name)
            else:
                self.has_dropped = True
        if is_record(type(sent)) and is_record(kind):
            _compare_other_state(sent, received, place, is_input)


def _given(sent: Any, parts: Mapping[str, Any]) -> Any:
    """Return the fields that another class must have. A row may be narrowed, as in FastAPI."""
    return () if is_table(type(sent)) else getattr(sent, "model_fields_set", parts)


def _by_name(value: Any, other: type) -> Mapping[str, Any]:
    """Return the fields of a record, or of a dict that stands for a record of the other class."""
    if is_record(type(value)):
        return fields_of(value)
    if is_root_model(other) or not isinstance(value, Mapping):
        return {"root": value} if is_root_model(other) else {}
    fields = keys_by_field(other)
    names = {key: name for name in fields for key in fields[name]} | {name: name for name in fields}
    return {names.get(key) or key: part for key, part in value.items()}


def _ignores(record: Any, key: str) -> bool:
    """Return True if a record explicitly ignores unknown keys, or writes this key itself."""
    if is_model(type(record)):  # The default configuration lacks "extra".
        return record.model_config.get("extra") == "ignore" or key in record.model_dump(
            warnings=False
        )
    return key == getattr(getattr(record, "__struct_config__", None), "tag_field", None)


def _compare_other_state(sent: Any, received: Any, place: _Place, is_input: bool) -> None:
    copies = state_outside_fields(received)
    for name, part in state_outside_fields(sent).items():
        # Another class misses an attribute only if it has that field, which gets its default.
        if name in fields_of(received) if is_input else not is_equal(part, copies.get(name)):
            raise Altered(
                f"`{place.path}.{name}` is not a field, so its value would be lost: use a model "
                "that has such a field, or an object without this attribute"
            )
    if is_model(type(sent)) and not is_input:
        changed = sent.model_fields_set ^ received.model_fields_set
        for name in fields_of(sent):  # `model_construct` may list names that are not fields.
            if name in changed and not is_excluded(type(sent), name):
                raise Altered(f"`{place.path}.{name}` would not keep its set or unset state")


def _check_conversion(sent: Any, received: Any, place: _Place) -> None:
    """Raise Altered unless the annotation has requested the class with which a part arrives."""
    declared = declared_by(place.annotation)
    kind = type(sent)
    if is_secret(sent):
        raise _masked(place)
    is_decoded = isinstance(sent, str) and isinstance(received, _BYTES)
    expects_base64 = any(hasattr(item, "encoder") for item in declared.metadata)
    if is_decoded and received != sent.encode() and not expects_base64:
        raise Unusable(f"`{place.path}` is a str, and must be bytes: pass text.encode()")
    is_tuple_member = hasattr(kind, "_fields") and kind in declared.classes  # All look alike.
    if is_record(kind):
        if type(received) is dict and not place.in_model and not declared.covers(sent):
            return
    elif isinstance(sent, Mapping) or (is_equal(sent, received) and not is_tuple_member):
        return
    is_requested = isinstance(sent, tuple) or (declared.covers(received) and not declared.has_any)
    if isinstance(received, _COLLECTIONS) and is_requested and not is_tuple_member:
        return
    is_untyped = declared.has_any and type(received) in JSON_TYPES
    is_rounded = kind is int and type(received) is float
    # Base64 text has no use unless it is converted back.
    is_binary = isinstance(sent, _BYTES) and not place.in_model
    is_input = kind in JSON_TYPES and type(received) is not str
    if is_untyped or is_binary or is_rounded or (declared.covers(sent) and not is_input):
        raise Altered(
            f"`{place.path}` is a {kind.__name__}, and would arrive as a "
            f"{type(received).__name__}: name its class in the annotation"
        )


def is_equal(sent: Any, received: Any) -> bool:
    """Compare like `==`, but also handle NaN, arrays and time zones."""
    if isinstance(sent, time | datetime) and type(sent) is type(received):
        # `==` is False in the hour that repeats, and True for a time that has lost its zone.
        is_same_text = sent.isoformat() == received.isoformat()
        return is_same_text and (sent.tzinfo is None) == (received.tzinfo is None)
    with suppress(Exception):  # The comparison of two arrays has no truth value.
        if sent == received:
            return True
    is_opaque = is_secret(sent) or is_record(type(sent)) or isinstance(sent, (*_COLLECTIONS, dict))
    return type(sent) is type(received) and not is_opaque and repr(sent) == repr(received)


def _aligned(sent: Any, received: Any) -> tuple[list[Any], list[Any]]:
    """Return the items of two sets or key views, so that equal items have the same index."""
    copies = {item: item for item in received}
    shared = [item for item in sent if item in copies]
    return (
        shared + sorted(sent - received, key=str),
        [copies[item] for item in shared] + sorted(received - sent, key=str),
    )


def _unknown(place: _Place, owner: str, key: Any) -> Altered:
    advice = 'If that value may be dropped, use a model with extra="ignore"'
    return Unusable(f"`{place.path}`: {owner} has no field {key!r:.60}. {advice}")


def _masked(place: _Place) -> Altered:
    return Altered(
        f"`{place.path}` is a secret, which would arrive as asterisks: pass a reference to it"
    )


def _changed(place: _Place) -> Altered:
    return Altered(
        f"`{place.path}` would arrive with another value: a serializer hides it, or a validator "
        "changes it each time. Use a model without that function"
    )
