"""Checks the classes of a value that a sender with another annotation has encoded.

Validation chooses any member of a union whose fields fit. So the hints count the value's classes by
*path*, such as `$.lines[].price`, and the receiver's copy must have the same ones.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import Enum
from hashlib import blake2b
from typing import Any, Final

from dss.client.pydantic_models import cached_by_type
from dss.client.typed_values.layouts import Layout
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
    keys_by_field,
    name_of,
    nested_declarations,
)

Classes = dict[str, dict[str, int]]
"""By path and class name, the number of parts that are not JSON."""
Unions = dict[str, list[str]]
"""By path, the classes of the application that are allowed there, if there are several."""

_RECORD: Final = "+"
_ENUM: Final = "#"
"""These start the names of the application's own classes, which it can rename."""
_JSON: Final = ""
_ADDRESS: Final = re.compile("0x[0-9a-f]+")


@cached_by_type
def digest_of(kind: Any) -> str:
    """Return a digest of an annotation and the fields of its classes."""
    parts: list[tuple[type, Any]] = [
        (cls, [*field_types(cls).items(), *keys_by_field(cls).values()] if is_record(cls) else ())
        for declared in nested_declarations(kind)
        for cls in declared.classes
    ]
    parts += [(cls, [*field_types(cls)]) for cls, _ in parts if hasattr(cls, "__total__")]
    return blake2b(_ADDRESS.sub("", repr((kind, parts))).encode(), digest_size=6).hexdigest()


def classes_in(value: Any, kind: Any, *, only_records: bool = False) -> tuple[Classes, Unions]:
    """Return the sender's hints about the classes of a value."""
    counted, unions = _count(value, kind)
    classes: Classes = {}
    for path, counts in counted.items():
        for name, count in counts.items():
            if name.startswith(_RECORD) if only_records else name != _JSON:
                classes.setdefault(path, {})[name] = count
    return classes, {path: unions[path] for path in classes if unions[path]}


def _count(value: Any, kind: Any) -> tuple[Classes, Unions]:
    classes: Classes = {}
    unions: Unions = {}
    pending = [("$", value, kind)]
    for path, part, annotation in pending:  # The list grows during the loop.
        cls: Any = type(part)
        if path not in classes:
            classes[path] = {}
            unions[path] = _members(annotation)
        name = name_of(cls) if cls is int and path.endswith(".keys()") else _name(cls)
        classes[path][name] = classes[path].get(name, 0) + 1
        if cls in SCALARS:
            continue
        if is_record(cls):
            types = field_types(cls)
            pending += (
                (f"{path}.{field}", inner, types.get(field, Any))
                for field, inner in fields_of(part).items()
                if not is_excluded(cls, field)
            )
        elif isinstance(part, Mapping):
            pending += ((f"{path}.keys()", key, annotation) for key in part)
            pending += ((f"{path}.*", item, annotation) for item in part.values())
        elif isinstance(part, SEQUENCES + SETS):
            pending += ((f"{path}[]", item, annotation) for item in part)
    return classes, unions


@cached_by_type
def _name(cls: type) -> str:
    if cls in JSON_TYPES or issubclass(cls, tuple):
        return _JSON
    prefix = _RECORD if is_record(cls) else _ENUM if issubclass(cls, Enum) else ""
    return prefix + name_of(generic_origin(cls))


@cached_by_type
def _members(annotation: Any) -> list[str]:
    names = set(map(_name, declared_by(annotation).classes))
    own = sorted(name for name in names if name.startswith((_RECORD, _ENUM)))
    return own if len(own) > 1 else []


def changed_class(sent: Classes, sent_unions: Unions, value: Any, kind: Any) -> str | None:
    """Describe a part of a decoded value whose class is not the sender's, if there is one."""
    found, unions = _count(value, kind) if sent else ({}, {})
    plain_paths: tuple[str, ...] = ()
    """The records that the receiver reads as JSON."""
    for path, sent_counts in sent.items():
        counts = found.get(path, {})
        theirs = sent_unions.get(path, [])
        if not counts and not path.startswith(plain_paths):
            continue  # The receiver lacks a field. `Comparison` decides whether it may.
        for name, count in sent_counts.items():
            if name.startswith(_RECORD) and not theirs and counts.keys() <= {_JSON}:
                plain_paths += (f"{path}.",)
            elif not any(
                number == count and _is_same_class(name, other, theirs, unions[path])
                for other, number in counts.items()
            ):
                return f"`{path:.200}` is a {_short(name):.200}, which the annotation lacks there"
    return None


def _is_same_class(sent: str, found: str, theirs: list[str], ours: list[str]) -> bool:
    """Compare two names, given the members of the sender's and the receiver's union."""
    if sent == found or not (sent.startswith((_RECORD, _ENUM)) and found.startswith(sent[0])):
        return sent == found
    if not theirs and not ours:
        return True  # Neither side has a choice, so the class has been renamed.
    # The module may differ: a script's classes are in `__main__`.
    return _short(sent) == _short(found) and found not in theirs and sent not in ours


def _short(name: str) -> str:
    return name.rpartition(":")[2].rpartition(".")[2]


def layout_of(classes: Classes, data: Any, path: str = "$") -> Layout:
    """Return a layout that names the sender's class at each path that has only one."""
    names = [name.lstrip(_RECORD + _ENUM) for name in classes.get(path, ())]
    own = names if len(names) == 1 and data is not None else []
    if not any(other.startswith((f"{path}.", f"{path}[")) for other in classes):
        return Layout(own)
    if isinstance(data, list):
        return Layout(own, items=[layout_of(classes, item, f"{path}[]") for item in data])
    if not isinstance(data, dict):
        return Layout(own)
    if own and next(iter(classes[path])).startswith(_RECORD):
        return Layout(own, fields={k: layout_of(classes, data[k], f"{path}.{k}") for k in data})
    return Layout(entries=[(k, Layout(), layout_of(classes, data[k], f"{path}.*")) for k in data])
