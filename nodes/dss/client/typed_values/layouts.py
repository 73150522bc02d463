"""Describes the classes of a value's parts, and rebuilds the value from that description.

An annotation alone cannot restore a subclass, or the right member of `date | str`. With a layout,
the receiver builds the parts first, and passes them to pydantic as objects. All validators run.

A message is not trusted to choose a class. A name is only looked up among the classes of the
annotation, their loaded subclasses, and `_STANDARD`. Nothing is imported.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import Path
from typing import Annotated, Any, Final
from uuid import UUID

import msgspec

from dss.client import pydantic_models
from dss.client.json_text import unchecked_json
from dss.client.pydantic_models import cached_by_type, is_model
from dss.client.typed_values.comparison import Comparison, is_equal
from dss.client.typed_values.conversion import convert, needs_pydantic
from dss.client.typed_values.reflection import (
    SCALARS,
    SEQUENCES,
    SETS,
    declared_by,
    field_infos,
    field_types,
    fields_of,
    generic_origin,
    has_serializer,
    is_excluded,
    is_record,
    is_validated,
)
from dss.client.typed_values.unset_fields import find_unset, mark_unset

_COLLECTIONS: Final = (tuple, set, frozenset, deque)
_STANDARD: Final = (
    *_COLLECTIONS, bytes, date, datetime, time, timedelta, Decimal, UUID, Path,
    IPv4Address, IPv4Network, IPv6Address, IPv6Network,
)  # fmt: skip
"""The classes that are restored although the annotation does not name them, as for `Any`."""
_UNNAMED_PACKAGES: Final = ("pydantic.main", "pydantic.root_model", "typing", "abc")
_ABSENT: Final = object()
_LINEAGE_MAX: Final = 32
_LOOKUPS_MAX: Final = 1_024
"""Each lookup searches all subclasses, so a forged layout may name only this many classes."""


class Layout(msgspec.Struct, omit_defaults=True):
    """How to build one part from the JSON at its position. An empty layout keeps that JSON."""

    classes: Annotated[list[str], msgspec.Meta(max_length=_LINEAGE_MAX)] = []
    """The part's class and then its bases, each as `module:name`."""
    json: Any = msgspec.UNSET
    """The part's JSON, if the JSON at its position is different or missing."""
    fields: dict[str, Layout] | None = None
    items: list[Layout] | None = None
    entries: list[tuple[str, Layout, Layout]] | None = None
    """For each entry of a dict: its key in the JSON, the key's layout and the value's layout."""


_KEEP: Final = Layout()


def describe(value: Any, data: Any) -> Layout:
    """Return the layout that rebuilds `value` from `data`, the JSON at the value's position."""
    kind = type(value)
    if isinstance(value, str) and isinstance(data, str) and not str.__eq__(value, data):
        return _KEEP  # The serializer of its class has masked the text.
    if kind in SCALARS:
        return _KEEP if kind is type(data) and value == data else Layout(json=value)
    if is_record(kind):
        return _describe_record(value, data)
    if isinstance(value, Mapping):
        return _describe_mapping(value, data)
    if isinstance(value, SEQUENCES + SETS):
        is_parallel = isinstance(data, list) and len(data) == len(value)
        parts = data if is_parallel else [_ABSENT] * len(value)
        items = [describe(item, part) for item, part in zip(value, parts, strict=True)]
        if kind is list and is_parallel and all(item is _KEEP for item in items):
            return _KEEP
        return Layout([] if kind is list else _lineage(kind), items=items)
    try:
        own = pydantic_models.dump_as(value, Any)
    except TypeError:  # Only the serializer of its field knows this class.
        if data is _ABSENT:
            raise
        return _KEEP
    return _with_json(_lineage(kind), own, data)


def _describe_record(record: Any, data: Any) -> Layout:
    kind = type(record)
    if is_model(kind):
        with suppress(Exception):  # A validator may raise anything. The fields may still work.
            text = unchecked_json(record)
            copy = pydantic_models.validate(text, kind)
            if unset := find_unset(record):
                mark_unset(copy, unset)
            if not Comparison(record, copy, kind).conversions:
                return _with_json(_lineage(kind), msgspec.json.decode(text), data)
    parts = _field_data(kind, data)
    fields = {}
    serialized = None
    for name, part in fields_of(record).items():
        if not _is_sent(record, name, part):
            continue
        given = parts.get(name, _ABSENT)
        if has_serializer(kind, name):
            serialized = serialized or _serialized_fields(record)
            if name not in serialized:
                continue
            # A serializer may hide a value on purpose, so the hints must not reveal it.
            if not _is_only_rounded(part, serialized[name]):
                fields[name] = _with_json([], serialized[name], given)
                continue
        fields[name] = describe(part, given)
    return Layout(_lineage(kind), fields=fields)


def _serialized_fields(record: Any) -> Mapping[str, Any]:
    """Return the JSON of each field, as the record's own class writes it."""
    data = pydantic_models.dump_as(record, type(record))
    if getattr(record, "__pydantic_root_model__", False):
        return {"root": data}
    return data if isinstance(data, dict) else {}


def _is_only_rounded(value: Any, data: Any) -> bool:
    """Return True if a serializer's output lacks at most the precision of numbers and times."""
    if isinstance(value, SEQUENCES + SETS):
        is_parallel = isinstance(data, list) and len(data) == len(value)
        return is_parallel and all(map(_is_only_rounded, value, data))
    if isinstance(value, Mapping):
        is_parallel = isinstance(data, dict) and len(data) == len(value)
        return is_parallel and all(map(_is_only_rounded, value.values(), data.values()))
    if isinstance(value, datetime | time | timedelta):
        return data is not None
    with suppress(TypeError, ValueError):
        if isinstance(value, float | Decimal):
            return abs(float(value) - float(data)) < 1
        return bool(pydantic_models.dump_as(value, Any) == data)
    return False


def _is_sent(record: Any, name: str, part: Any) -> bool:
    """Return False for an excluded field, and for a default, which pydantic does not validate."""
    info = field_infos(type(record)).get(name)
    if info is None:
        return True
    if type(part) is type(info.default) and is_equal(part, info.default):
        return name in getattr(record, "model_fields_set", ())
    return not is_excluded(type(record), name)


def _describe_mapping(mapping: Mapping[Any, Any], data: Any) -> Layout:
    if not isinstance(data, dict) or len(data) != len(mapping):
        pairs = mapping.items()
        return Layout(entries=[("", describe(k, _ABSENT), describe(v, _ABSENT)) for k, v in pairs])
    entries = [
        (text, describe(key, text), describe(part, data[text]))
        for (key, part), text in zip(mapping.items(), data, strict=True)
    ]
    if all(key is _KEEP and part is _KEEP for _, key, part in entries):
        return _KEEP
    return Layout(entries=entries)


def _with_json(classes: list[str], own: Any, data: Any) -> Layout:
    # `==` would not distinguish 1, 1.0 and True.
    is_same = data is not _ABSENT and unchecked_json(own) == unchecked_json(data)
    return Layout(classes) if is_same else Layout(classes, own)


def _field_data(kind: type, data: Any) -> Mapping[str, Any]:
    if getattr(kind, "__pydantic_root_model__", False):
        return {}
    return data if isinstance(data, dict) else {}


@cached_by_type
def _lineage(kind: type) -> list[str]:
    bases = (base for base in kind.__mro__[:-1] if base.__module__ not in _UNNAMED_PACKAGES)
    return [_name(kind), *(_name(base) for base in bases if base is not kind)][:_LINEAGE_MAX]


def _name(kind: type) -> str:
    module = kind.__module__.removesuffix("._local")  # `pathlib._local` in Python 3.13 only
    return f"{module}:{kind.__qualname__}"


def rebuild(data: Any, layout: Layout, kind: Any) -> Any:
    """Return the value that a layout describes, or raise msgspec.ValidationError."""
    scope = _Scope(kind, {}, in_model=False)
    value = scope.build(data, layout)
    # A reader of the cache may decode a model to an unrelated type, such as a dataclass.
    applies = any(scope.known_records) if scope.known_records else needs_pydantic(kind)
    if not applies or not pydantic_models.supports(kind):
        return convert(data, kind)
    if is_model(kind) and isinstance(value, kind):
        return value
    return pydantic_models.validate_objects(value, kind)


class _Scope:
    """Builds the parts under one annotation: that of the whole value, or of a record's field."""

    def __init__(
        self, annotation: Any, found: dict[object, type | None], *, in_model: bool
    ) -> None:
        declared = declared_by(annotation)
        self._declared = declared.classes
        # Outside a model, a part that is annotated with `Any` arrives as JSON.
        self._standard = _STANDARD if in_model or not declared.has_any else ()
        self.known_records: set[bool] = set()
        """For the records that were built, whether the annotation has their class."""
        self._found = found
        """The results of the lookups, which all scopes of one value share."""

    def build(self, data: Any, layout: Layout) -> Any:
        if layout.json is not msgspec.UNSET:
            data = layout.json
        kind = self._class_named(tuple(layout.classes))
        if (kind and is_record(kind)) or (not kind and layout.classes and isinstance(data, dict)):
            self.known_records.add(kind is not None)
        if layout.fields is not None:
            return self._build_record(kind, data, layout.fields)
        if layout.entries is not None:
            # Each part is used once, or a layout that repeats a key would multiply the work.
            parts = dict(data) if isinstance(data, dict) else {}
            return {
                self.build(text, key): self.build(parts.pop(text, None), part)
                for text, key, part in layout.entries
            }
        if layout.items is not None:
            is_parallel = isinstance(data, list) and len(data) == len(layout.items)
            values = data if is_parallel else [None] * len(layout.items)
            items = list(map(self.build, values, layout.items))
            return kind(items) if kind in _COLLECTIONS else items
        return data if kind is None else pydantic_models.validate(unchecked_json(data), kind)

    def _build_record(self, kind: type | None, data: Any, fields: dict[str, Layout]) -> Any:
        if kind is None:
            return data
        parts = data if isinstance(data, dict) else {}
        types = field_types(kind)
        values = {
            name: _Scope(types.get(name, Any), self._found, in_model=is_validated(kind)).build(
                parts.get(name), field
            )
            for name, field in fields.items()
        }
        if getattr(kind, "__pydantic_root_model__", False):
            return pydantic_models.validate_objects(values["root"], kind) if values else kind()
        return pydantic_models.validate_objects(values, kind)

    def _class_named(self, names: tuple[str, ...]) -> type | None:
        if not names:
            return None
        key = (names, self._declared, bool(self._standard))
        if key not in self._found:
            if len(self._found) >= _LOOKUPS_MAX:
                raise msgspec.ValidationError("its type hints name too many classes")
            self._found[key] = self._look_up(names)
        return self._found[key]

    def _look_up(self, names: tuple[str, ...]) -> type | None:
        """Return the named class. Return None if the annotation has to convert the part instead."""
        records = [cls for cls in self._declared if is_record(cls)]
        subclasses = [subclass for cls in records for subclass in _subclasses(cls)]
        if found := _match(names[0], [*self._declared, *subclasses, *self._standard]):
            return found
        for name in names[1:]:
            if base := _match(name, records):
                raise msgspec.ValidationError(
                    f"{names[0]:.200} is not a known subclass of {base.__name__}: import the "
                    "module that defines it"
                )
            if base := _match(name, [*self._declared, *self._standard]):
                return None if base in SCALARS else base
        return None


def _subclasses(cls: type) -> Iterator[type]:
    subclass: type
    for subclass in reversed(cls.__subclasses__()):  # A class that was defined again comes first.
        yield subclass
        yield from _subclasses(subclass)


def _match(name: str, classes: list[type]) -> type | None:
    """Find a class by its name. The module may differ: a script's classes are in `__main__`."""
    for cls in classes:
        if _name(cls) == name:
            return cls
    qualname = name.partition(":")[2]
    similar = {cls for cls in classes if is_record(cls) and cls.__qualname__ == qualname}
    if not similar:
        similar = {cls for cls in classes if _name(generic_origin(cls)) == name}
    return similar.pop() if len(similar) == 1 else None
