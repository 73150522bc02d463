"""Encodes a value as JSON and hints, verifies that they restore it, and decodes them."""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from copy import copy
from functools import partial
from itertools import islice
from types import GenericAlias
from typing import Any, Final, NamedTuple

import msgspec

from dss.client import pydantic_models
from dss.client.json_text import is_plain, json_text, unchecked_json
from dss.client.pydantic_models import cached_by_type, is_model
from dss.client.typed_values import versions
from dss.client.typed_values.comparison import Altered, Comparison, Unnamed
from dss.client.typed_values.conversion import (
    convert,
    from_json,
    has_serializer,
    is_plain_type,
    needs_pydantic,
)
from dss.client.typed_values.layouts import Layout, describe, rebuild
from dss.client.typed_values.outlines import outline_of
from dss.client.typed_values.reflection import (
    JSON_TYPES,
    SETS,
    declared_by,
    has_named_fields,
    is_record,
    nested_declarations,
    parts_of,
)
from dss.client.typed_values.time_zones import Zones, find_zones, with_zones
from dss.client.typed_values.unset_fields import (
    Unset,
    drop_unset,
    find_unset,
    mark_renamed_unset,
    mark_unset,
)

_QUICK_PARTS_MAX: Final = 1_000
"""Verifying this many models, lists and dates takes tens of milliseconds."""
_SHAPES_MAX: Final = 128
"""For how many shapes of its values an annotation remembers the hints."""


class Hints(msgspec.Struct, omit_defaults=True):
    """What `decode` needs besides a value's JSON and the type."""

    unset: Unset | None = None
    layout: Layout | None = None
    classes: versions.Classes = {}
    unions: versions.Unions = {}
    digest: str = ""
    """Identifies the sender's annotation. A receiver with the same one need not check the value."""
    is_typed: bool = True
    """False if the sender had no annotation, as in `cache.set`."""
    refusal: str = ""
    """Why the JSON does not restore the value, if it was stored all the same."""
    zones: Zones | None = None


_NO_HINTS: Final = Hints()


class Encoded(NamedTuple):
    """A value as decoded JSON."""

    data: Any
    hints: Hints | None = None


class Mismatch(Exception):
    """A value or its JSON is not valid for the type."""


def decode(data: Any, hints: Any, kind: Any) -> Any:
    """Return the value that `encode` was given, or raise Mismatch.

    Args:
        data: decoded JSON, or the bytes of its text.
        hints: `Hints`, their decoded JSON, or None.
    """
    try:
        return _decode(data, _NO_HINTS if hints is None else msgspec.convert(hints, Hints), kind)
    except (msgspec.MsgspecError, Altered) as error:
        raise Mismatch(str(error)) from None
    except (Exception, SystemExit) as error:  # A validator may raise anything, as may forged hints.
        raise Mismatch(f"decoding it raises {type(error).__name__}: {error}") from error


def _decode(data: Any, hints: Hints, kind: Any) -> Any:
    if hints.refusal:
        raise msgspec.ValidationError(hints.refusal)
    if hints.digest == versions.digest_of(kind) or (hints is _NO_HINTS and is_plain_type(kind)):
        return _restore(data, hints, kind)
    value = _restore(data, hints, kind)
    data = msgspec.json.decode(data if isinstance(data, bytes) else unchecked_json(data))  # a copy
    changed_class = partial(
        versions.changed_class, hints.classes, hints.unions, is_typed=hints.is_typed
    )
    problem = changed_class(value, kind)
    # A union may have the sender's class, but prefer another. Text that was not counted is a str.
    if problem or (hints.digest and hints.layout is None and _has_text_in_union(kind)):
        with suppress(Exception):  # The first copy may be right, or else `problem` explains more.
            layout = versions.layout_of(hints.classes, data)
            value = _restore(data, Hints(hints.unset, layout, zones=hints.zones), kind)
        if again := changed_class(value, kind):
            raise msgspec.ValidationError(problem or again)
    if hints.unset is not None:
        mark_renamed_unset(value, data, hints.unset)
    if has_named_fields(kind) and value != data:  # Validation ignores unknown fields.
        drop_unset(data, hints.unset or Unset())
        Comparison(data, value, kind, is_json=True)
    return value


def _has_text_in_union(kind: Any) -> bool:
    return any(each.has_union and str in each.classes for each in nested_declarations(kind))


def _restore(data: Any, hints: Hints, kind: Any) -> Any:
    if hints.layout is not None:
        value = rebuild(data, hints.layout, kind)
    else:
        value = from_json(data, kind) if isinstance(data, bytes) else convert(data, kind)
    if hints.unset is not None:
        mark_unset(value, hints.unset)
    return value if hints.zones is None else with_zones(value, hints.zones)


def encode(value: Any, kind: Any, subject: str = "value") -> Encoded:
    """Encode a value for a receiver that decodes it to `kind`.

    Raises:
        Mismatch: the value is not valid for `kind`.
        Altered: the value would arrive changed.
        TypeError, ValueError: the value has no JSON form.
    """
    is_one_model = type(value) not in JSON_TYPES and is_model(type(value))
    if is_one_model and (encoded := encode_familiar(value, kind)):
        return encoded
    encoded = _encode(value, kind, subject)
    if is_one_model:
        _remember(value, kind, encoded.hints)
    return encoded


def encode_familiar(value: Any, kind: Any) -> Encoded | None:
    """Encode a model with the hints of an earlier one that had the same shape.

    The model is still decoded, and its copy must be identical. Otherwise, return None.
    """
    if not (known := _hints_by_shape(kind)):
        return None
    try:
        outline = outline_of(value)
        if outline is None or (hints := known.get(outline.shape)) is None:
            return None
        data = msgspec.json.decode(json_text(pydantic_models.dump(value)))
        is_identical = outline_of(_restore(data, hints, kind)) == outline
    except Exception, SystemExit:  # The full verification explains the failure.
        return None
    return Encoded(data, copy(hints)) if is_identical else None


def _remember(value: Any, kind: Any, hints: Hints | None) -> None:
    """Keep the hints of a model that has passed the full verification, for `encode_familiar`."""
    if hints is None or hints.layout or has_serializer(kind):
        return
    outline = None
    with suppress(Exception):  # A default factory may raise anything.
        outline = outline_of(value)
    # The hints describe the copy. If that was converted, they do not follow from the shape.
    if outline and (hints.classes, hints.unions) == versions.classes_in(value, kind):
        known = _hints_by_shape(kind)
        if len(known) >= _SHAPES_MAX:
            known.clear()
        known[outline.shape] = copy(hints)


@cached_by_type
def _hints_by_shape(_kind: Any) -> dict[object, Hints]:
    return {}


def _encode(value: Any, kind: Any, subject: str) -> Encoded:
    if has_serializer(kind) and needs_pydantic(kind) and not is_plain(value):
        return _encode_by_type(value, kind, TypeError(f"{subject} has no JSON form"))
    try:
        data = msgspec.json.decode(json_text(value, subject))
    except TypeError as error:
        return _encode_by_type(value, kind, error)
    checked = Hints(digest=versions.digest_of(kind)) if has_named_fields(kind) else None
    if (
        not needs_pydantic(kind)
        and is_plain(value)
        and data == value == decode(data, checked, kind)
    ):
        return Encoded(data, checked)
    try:
        return _verified(value, data, kind, is_final=not needs_pydantic(kind))
    except Mismatch as error:
        if not needs_pydantic(kind):
            raise
        return _encode_by_type(value, kind, error)
    except RecursionError:  # A serializer has left the cycle out of the JSON.
        raise Altered("it contains itself") from None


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
    except TypeError, ValueError:
        raise failure from None
    try:
        return _verified(value, data, kind, is_final=True)
    except Mismatch:
        if needs_pydantic(kind):
            raise
        raise failure from None


def _verified(value: Any, data: Any, kind: Any, *, is_final: bool = False) -> Encoded:
    """Return the JSON with hints that restore the value. They have a layout only if that helps."""
    unset = find_unset(value)
    candidates: list[tuple[Comparison, Layout | None]] = []
    failure: Exception | None = None
    for has_layout in (False, True):
        layout = describe(value, data) if has_layout else None
        try:
            received = decode(data, Hints(unset, layout, digest=versions.digest_of(kind)), kind)
            comparison = Comparison(value, received, kind, is_final=is_final)
        except Unnamed:
            raise
        except (Altered, Mismatch) as error:
            if failure is None or isinstance(error, Altered):
                failure = error
            continue
        candidates.append((comparison, layout))
        if not comparison.conversions or not needs_pydantic(kind):
            break
    if not candidates:
        assert failure is not None
        raise failure
    comparison, layout = min(candidates, key=lambda candidate: candidate[0].conversions)
    zones = None
    if comparison.zones:
        zones = find_zones(comparison.received, lambda copy: comparison.zones.get(id(copy), ""))
    if comparison.has_dropped:
        return encode(with_zones(comparison.received, zones), kind)
    classes, unions = versions.classes_in(comparison.received, kind)
    if not classes and layout is None and zones is None and not has_named_fields(kind):
        return Encoded(data)
    # A layout can name a subclass, whose fields are not part of the annotation's digest.
    digest = versions.digest_of(kind) if layout is None else ""
    return Encoded(data, Hints(unset, layout, classes, unions, digest, zones=zones))


def encode_untyped(value: Any) -> tuple[bytes, Hints | None]:
    """Return the JSON text and the hints of a value whose reader will choose the type."""
    text = json_text(value, "value", text_forms=True)
    zones = None if is_plain(value) else find_zones(value)
    records: dict[type, list[Any]] = defaultdict(list)
    for record in outermost_records(value):
        records[type(record)].append(record)
    if not records:
        return text, Hints(is_typed=False, zones=zones) if zones else None
    if any(map(has_serializer, records)):
        text = json_text(pydantic_models.dump_as(value, Any), "value")
    hints = None
    try:
        for kind, instances in records.items():
            with suppress(Mismatch):  # Each reader's type decides whether the JSON is valid.
                if instances[0] is value:
                    hints = encode(value, kind).hints
                elif type(value) is list and all(type(item) is kind for item in value):
                    hints = encode(value, GenericAlias(list, kind)).hints
                elif (encode(instances, GenericAlias(list, kind)).hints or _NO_HINTS).layout:
                    raise Altered(f"the JSON of a {kind.__name__} omits the classes of its parts")
    except Altered as error:
        return text, Hints(refusal=str(error))  # The JSON is still right for a reader of JSON.
    hints = hints or Hints(find_unset(value))
    hints.classes, hints.unions = versions.classes_in(value, Any)
    hints.is_typed = False
    hints.zones = zones
    return text, hints


def outermost_records(value: Any) -> Iterator[Any]:
    """Yield the records in a value that are not part of another one."""
    if is_record(type(value)):
        yield value
    else:
        for part in value if isinstance(value, SETS) else dict(parts_of(value)).values():
            yield from outermost_records(part)


def is_slow_to_encode(value: Any) -> bool:
    """Return True if a value has so many parts that verifying it should not block an event loop."""
    parts = [value]
    for part in parts:  # The list grows during the loop.
        parts += (inner for _, inner in islice(parts_of(part), _QUICK_PARTS_MAX))
        if len(parts) > _QUICK_PARTS_MAX:
            return not is_plain(value)
    return False
