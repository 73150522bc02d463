"""Describes the classes of a value's parts, and rebuilds the value from that description.

An annotation alone cannot restore the right member of `date | str`, or a subclass. With a layout,
the receiver builds the parts first, and passes them to pydantic as objects. All validators run.

A message is not trusted to choose a class. A name is only looked up among the classes of the
annotation, their loaded subclasses, and `_STANDARD`. Nothing is imported.
"""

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
from dss.client.typed_values.comparison import Comparison
from dss.client.typed_values.conversion import convert, is_plain_type
from dss.client.typed_values.reflection import (
    SCALARS,
    SEQUENCES,
    SETS,
    declared_by,
    field_infos,
    field_types,
    fields_of,
    generic_origin,
    is_record,
    is_root_model,
    is_validated,
    name_of,
    renamed_fields,
)
from dss.client.typed_values.table_rows import with_typed_rows
from dss.client.typed_values.unset_fields import Unset, find_unset, mark_unset

_COLLECTIONS: Final = (tuple, set, frozenset, deque)
_STANDARD: Final = (
    *_COLLECTIONS, bytes, date, datetime, time, timedelta, Decimal, UUID, Path,
    IPv4Address, IPv4Network, IPv6Address, IPv6Network,
)  # fmt: skip
"""The classes that are restored although the annotation does not name them, as for `Any`."""
_UNNAMED_PACKAGES: Final = ("pydantic.main", "pydantic.root_model", "typing", "abc")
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
    """Return the layout that rebuilds `value` from `data`, the JSON at the value's position.

    A serializer may hide a value on purpose, so the layout adds at most microseconds to `data`.
    """
    kind = type(value)
    if is_record(kind):
        return _describe_record(value, data)
    if isinstance(value, Mapping):
        if not isinstance(data, dict) or len(data) != len(value):
            return _KEEP
        entries = [
            (text, describe(key, text), describe(part, data[text]))
            for (key, part), text in zip(value.items(), data, strict=True)
        ]
        return Layout(entries=entries)
    if isinstance(value, SEQUENCES + SETS):
        if not isinstance(data, list) or len(data) != len(value):
            return _KEEP
        return Layout(
            [] if kind is list else _lineage(kind),
            items=[*map(describe, value, data, strict=False)],
        )
    own = msgspec.to_builtins(value) if _is_spelled_by(value, data) else msgspec.UNSET
    return Layout([] if kind in SCALARS else _lineage(kind), own)


def _is_spelled_by(value: Any, data: Any) -> bool:
    """Return True if `data` is not a value's usual JSON, but lacks at most part of a second.

    A dict's key is text, a model writes bytes as UTF-8, and a serializer may omit microseconds.
    """
    if isinstance(value, bytes):
        return bool(data == value.decode(errors="replace"))
    if type(value) in (int, float, Decimal, datetime) and data != msgspec.to_builtins(value):
        with suppress(msgspec.ValidationError, TypeError):
            gap = abs(value - msgspec.convert(data, type(value), strict=False))
            return bool(gap < timedelta(seconds=1) if type(value) is datetime else gap == 0)
    return False


def _describe_record(record: Any, data: Any) -> Layout:
    kind = type(record)
    unset = find_unset(record) or Unset()
    with suppress(Exception):  # A validator may raise anything. The fields may still work.
        copy = convert(data, kind)
        mark_unset(copy, unset)
        if not Comparison(record, copy, kind).conversions:
            return Layout(_lineage(kind))
    if is_root_model(kind):
        data = {"root": data}
    # pydantic allows a default to be invalid, so the receiver must not validate it.
    defaults = [
        name
        for name in unset.fields
        if name not in unset.filled and not field_infos(kind)[name].default_factory
    ]
    fields = {
        name: describe(part, data[name])
        for name, part in fields_of(record).items()
        if isinstance(data, dict) and name in data and name not in defaults
    }
    return Layout(_lineage(kind), fields=fields)


@cached_by_type
def _lineage(kind: type) -> list[str]:
    bases = (base for base in kind.__mro__[1:-1] if base.__module__ not in _UNNAMED_PACKAGES)
    return [name_of(kind), *map(name_of, bases)][:_LINEAGE_MAX]


def rebuild(data: Any, layout: Layout, kind: Any) -> Any:
    """Return the value that a layout describes, or raise msgspec.ValidationError."""
    if isinstance(data, bytes):
        data = msgspec.json.decode(data)
    if is_plain_type(kind) or not pydantic_models.supports(kind):
        return convert(data, kind)
    value = _Scope(kind, {}, in_model=False).build(data, layout)
    if is_model(kind) and isinstance(value, kind):
        return value
    return with_typed_rows(pydantic_models.validate_objects(value, kind), kind)


class _Scope:
    """Builds the parts under one annotation: that of the whole value, or of a record's field."""

    def __init__(
        self, annotation: Any, found: dict[object, type | None], *, in_model: bool
    ) -> None:
        declared = declared_by(annotation)
        self._declared = declared.classes
        # Outside a model, a part that is annotated with `Any` arrives as JSON.
        self._standard = _STANDARD if in_model or not declared.has_any else ()
        self._has_records = any(map(is_record, declared.classes))
        self._found = found
        """The results of the lookups, which all scopes of one value share."""

    def build(self, data: Any, layout: Layout) -> Any:
        if layout.json is not msgspec.UNSET:
            data = layout.json
        kind = self._class_named(tuple(layout.classes))
        if not kind and layout.classes and isinstance(data, dict) and self._has_records:
            raise msgspec.ValidationError(
                f"the annotation has no class {layout.classes[0]:.200}, or has not imported it"
            )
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
            items = list(map(self.build, values, layout.items, strict=False))
            return kind(items) if kind in _COLLECTIONS else items
        return data if kind is None else pydantic_models.validate(unchecked_json(data), kind)

    def _build_record(self, kind: type | None, data: Any, fields: dict[str, Layout]) -> Any:
        if kind is None:
            return data
        parts = {"root": data} if is_root_model(kind) else data if isinstance(data, dict) else {}
        types = field_types(kind)
        renamed = renamed_fields(kind, parts)
        values = {}
        for key, field in fields.items():
            name = renamed.get(key, key)  # `validate_objects` would ignore an alias.
            scope = _Scope(types.get(name, Any), self._found, in_model=is_validated(kind))
            values[name] = scope.build(parts.get(key), field)
        if is_root_model(kind):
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
        # A class such as `PosixPath` is annotated with its base class.
        bases = (_match(name, [*self._declared, *self._standard]) for name in names[1:])
        base = next(filter(None, bases), None)
        return None if base in SCALARS or base in records else base


def _subclasses(cls: type) -> Iterator[type]:
    subclass: type
    for subclass in reversed(cls.__subclasses__()):  # A class that was defined again comes first.
        yield subclass
        yield from _subclasses(subclass)


def _match(name: str, classes: list[type]) -> type | None:
    """Find a class by its name. The module may differ: a script's classes are in `__main__`."""
    for cls in classes:
        if name_of(cls) == name:
            return cls
    qualname = name.partition(":")[2]
    similar = {cls for cls in classes if is_record(cls) and cls.__qualname__ == qualname}
    if not similar:
        similar = {cls for cls in classes if name_of(generic_origin(cls)) == name}
    return similar.pop() if len(similar) == 1 else None
