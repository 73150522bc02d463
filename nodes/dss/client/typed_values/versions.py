"""Checks the classes of a value that a sender with another annotation has encoded.

Validation chooses any member of a union whose fields fit. So the hints count the value's classes by
*path*, such as `$.lines[].price`, and the receiver's copy must have the same ones.
"""

import re
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from enum import Enum
from hashlib import blake2b
from typing import Any, Final

from dss.client.pydantic_models import cached_by_type
from dss.client.typed_values.layouts import Layout
from dss.client.typed_values.reflection import (
    JSON_TYPES,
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
_KEYS: Final = ".keys()"
_ADDRESS: Final = re.compile("0x[0-9a-f]+")


@cached_by_type
def digest_of(kind: Any) -> str:
    """Return a digest of an annotation, and of the fields and members of its classes."""
    parts = [
        (_name(cls), field_types(cls), is_record(cls) and keys_by_field(cls))
        if not issubclass(cls, Enum)
        else list(cls)
        for declared in nested_declarations(kind)
        for cls in declared.classes
    ]
    return blake2b(_ADDRESS.sub("", repr((kind, parts))).encode(), digest_size=6).hexdigest()


def classes_in(value: Any, kind: Any) -> tuple[Classes, Unions]:
    """Return the sender's hints about the classes of a value."""
    counted, unions = _count(value, kind)
    for counts in counted.values():
        counts.pop(_JSON, None)
    classes = {path: counts for path, counts in counted.items() if counts}
    return classes, {path: unions[path] for path in classes if unions[path]}


def _count(value: Any, kind: Any, sent: Sequence[str] = ()) -> tuple[Classes, Unions]:
    """Count a value's classes. A receiver passes the sender's paths, in sorted order."""
    classes: Classes = {}
    unions: Unions = {}
    pending = [("$", value, declared_by(kind))]
    for path, part, declared in pending:  # The list grows during the loop.
        cls: Any = type(part)
        if path not in classes:
            classes[path] = {}
            unions[path] = _members(declared.classes) if declared.has_union else []
        # JSON does not show that a key is a number, or that text is no other member of a union.
        is_ambiguous = cls is int if path.endswith(_KEYS) else declared.has_union or bool(sent)
        name = name_of(cls) if is_ambiguous and cls in (int, str) else _name(cls)
        classes[path][name] = classes[path].get(name, 0) + 1
        if is_record(cls):
            types = field_types(cls)
            pending += (
                (
                    _sent_path(path, cls, field, sent) if sent else f"{path}.{field}",
                    inner,
                    declared_by(types.get(field, Any)),
                )
                for field, inner in fields_of(part).items()
                if not is_excluded(cls, field)
            )
        elif isinstance(part, Enum) and isinstance(part.value, int):  # `auto` renumbers members.
            classes.setdefault(f"{path}.name", {})[part.name or ""] = 1
            unions[f"{path}.name"] = []
        elif isinstance(part, Mapping):
            pending += ((path + _KEYS, key, declared) for key in part)
            pending += ((f"{path}.*", item, declared) for item in part.values())
        elif isinstance(part, SEQUENCES + SETS):
            pending += ((f"{path}[]", item, declared) for item in part)
    return classes, unions


def _sent_path(parent: str, cls: type, field: str, sent: Sequence[str]) -> str:
    """Return a field's path among the sender's, where one of its aliases may be its name."""
    fields = keys_by_field(cls)
    aliases = [key for key in fields.get(field, ()) if key not in fields]
    for key in (field, *aliases) if aliases else ():
        path = f"{parent}.{key}"
        for start in (path, f"{path}.", f"{path}["):
            index = bisect_left(sent, start)
            following = sent[index] if index < len(sent) else ""
            if following == path or following.startswith((f"{path}.", f"{path}[")):
                return path
    return f"{parent}.{field}"


@cached_by_type
def _name(cls: Any) -> str:
    config = getattr(cls, "__struct_config__", None)
    if hasattr(cls, "_fields") or (config and (config.array_like or config.omit_defaults)):
        # The JSON means something else if the order of the fields or a default changes.
        defaults = getattr(cls, "__struct_defaults__", "")
        return _ADDRESS.sub("", f"{cls.__name__}{list(cls.__match_args__)}{defaults}")
    if cls in JSON_TYPES or cls is tuple:
        return _JSON
    prefix = _RECORD if is_record(cls) else _ENUM if issubclass(cls, Enum) else ""
    return prefix + name_of(generic_origin(cls))


def _members(classes: tuple[type, ...]) -> list[str]:
    own = sorted(name for name in set(map(_name, classes)) if name.startswith((_RECORD, _ENUM)))
    return own if len(own) > 1 else []


def changed_class(
    sent: Classes, sent_unions: Unions, value: Any, kind: Any, *, is_typed: bool
) -> str | None:
    """Describe a part of a decoded value whose class is not the sender's, if there is one.

    Args:
        is_typed: False after `cache.set`. The reader's type then applies, except among unions.
    """
    found, unions = _count(value, kind, sorted(sent)) if sent else ({}, {})
    for path in sent.keys() & found.keys():  # `Comparison` decides about the other paths.
        counts = found[path]
        for name, count in sent[path].items():
            if not (is_typed or unions[path]):
                continue
            theirs = sent_unions.get(path, [])
            if not any(
                number == count and _is_same_class(name, other, theirs, unions[path])
                for other, number in counts.items()
            ):
                return f"`{path:.200}` is a {_short(name):.200}, which the annotation lacks there"
    return None


def _is_same_class(sent: str, found: str, theirs: list[str], ours: list[str]) -> bool:
    """Compare two names, given the members of the sender's and the receiver's union."""
    if sent == found or not (sent.startswith((_RECORD, _ENUM)) and found.startswith(sent[0])):
        return sent == found
    if _short(sent) == _short(found):  # The module may differ: a script's is `__main__`.
        return found not in theirs and sent not in ours
    return not (theirs or ours)  # Neither side has a choice, so the class has been renamed.


def _short(name: str) -> str:
    return name.rpartition(":")[2].rpartition(".")[2]


def layout_of(classes: Classes, data: Any, path: str = "$") -> Layout:
    """Return a layout that names the sender's class at each path that has only one."""
    counts = classes.get(path, {})
    name = next(iter(counts)) if len(counts) == 1 and data is not None else ""
    own = [name.lstrip(_RECORD + _ENUM)] if name else []
    if isinstance(data, list):
        return Layout(own, items=[layout_of(classes, item, f"{path}[]") for item in data])
    if not isinstance(data, dict):
        return Layout(own)
    if name.startswith(_RECORD):
        return Layout(own, fields={k: layout_of(classes, data[k], f"{path}.{k}") for k in data})
    return Layout(entries=[(k, Layout(), layout_of(classes, data[k], f"{path}.*")) for k in data])
