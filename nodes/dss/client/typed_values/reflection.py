"""Lists the classes in an annotation, and the parts of a value."""

import dataclasses
import inspect
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import Enum
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NamedTuple,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

from dss.client.pydantic_models import aliases_of, cached_by_type, is_model

SCALARS: Final = frozenset((str, int, float, bool, type(None)))
SEQUENCES: Final = (list, tuple, deque)
SETS: Final = (set, frozenset)
JSON_TYPES: Final = SCALARS | {list, dict}
_BOOKKEEPING_PREFIXES: Final = ("__", "_sa_", "_AssociationProxy_")
"""The attributes that Python and SQLAlchemy keep in an instance for their own use."""


class Declared(NamedTuple):
    """What an annotation names at any depth, without the fields of its classes."""

    classes: tuple[type, ...]
    metadata: tuple[Any, ...]
    """The further arguments of `Annotated`."""
    has_any: bool
    """True if a part may have any type, as in `dict[str, Any]` or a bare `list`."""
    has_union: bool
    """True if a part may have one of several types, not counting None."""

    def covers(self, value: Any) -> bool:
        """Return True if the value is an instance of one of the classes."""
        # `isinstance` raises for a TypedDict or a Protocol.
        return any(base in self.classes for base in type(value).__mro__)


@cached_by_type
def declared_by(annotation: Any) -> Declared:
    """Return the classes and the metadata in an annotation."""
    classes: list[type] = []
    metadata: list[Any] = []
    has_any = has_union = False
    pending = [annotation]
    aliases = []
    while pending:
        part = pending.pop()
        origin = get_origin(part)
        arguments = get_args(part)
        if part is Any or part is object:
            has_any = True
        elif origin is Annotated:
            pending.append(arguments[0])
            metadata += arguments[1:]
        elif origin is Literal:
            classes += map(type, arguments)
        elif origin is not None:
            pending += arguments
            has_any |= not arguments
            has_union |= origin in (Union, UnionType) and len(arguments) > 1 + (
                NoneType in arguments
            )
            if not isinstance(origin, type):
                pending.append(origin)  # It may be a generic alias.
            elif origin is not UnionType:
                classes.append(origin)
        elif isinstance(part, TypeVar):
            pending += part.__constraints__ or [part.__bound__ or Any]
        elif isinstance(part, type) and _is_typed_container(part):
            if part not in classes:
                classes += (part, dict if issubclass(part, dict) else tuple)
                pending += field_types(part).values()
        elif isinstance(part, type):
            classes.append(part)
            has_any |= issubclass(part, Collection) and not issubclass(part, str | bytes | Enum)
        elif part not in aliases:  # A `type` statement may be recursive.
            aliases.append(part)
            pending.append(getattr(part, "__supertype__", None) or getattr(part, "__value__", None))
    return Declared(tuple(classes), tuple(metadata), has_any, has_union)


@cached_by_type
def nested_declarations(annotation: Any) -> list[Declared]:
    """Return what an annotation declares, and what the fields of its records declare."""
    found = [declared_by(annotation)]
    seen = set()
    for declared in found:  # The list grows during the loop.
        for cls in declared.classes:
            if is_record(cls) and cls not in seen:
                seen.add(cls)
                found += map(declared_by, field_types(cls).values())
    return found


@cached_by_type
def has_named_fields(annotation: Any) -> bool:
    """Return True if an annotation has a record or a TypedDict."""
    classes = declared_by(annotation).classes
    return any(is_record(cls) or hasattr(cls, "__total__") for cls in classes)


def _is_typed_container(kind: type) -> bool:
    """Return True for a TypedDict or a NamedTuple."""
    return hasattr(kind, "__total__") or (issubclass(kind, tuple) and hasattr(kind, "_fields"))


@cached_by_type
def is_record(kind: type) -> bool:
    """Return True for an application's model, dataclass, Struct or attrs class."""
    if kind.__module__.startswith("dss."):
        return False  # DSS's own formats are plain JSON, in which a reader ignores newer fields.
    markers = "__dataclass_fields__", "__struct_fields__", "__attrs_attrs__"
    return is_model(kind) or any(hasattr(kind, marker) for marker in markers)


def is_validated(kind: type) -> bool:
    """Return True for a pydantic model or a pydantic dataclass."""
    return hasattr(kind, "__pydantic_validator__")


@cached_by_type
def field_types(kind: Any) -> Mapping[str, Any]:
    """Return the annotations of a class's fields, or none if they do not resolve."""
    if is_validated(kind):
        return {name: field.rebuild_annotation() for name, field in field_infos(kind).items()}
    try:
        return get_type_hints(kind, include_extras=True)
    except NameError, TypeError, AttributeError:
        return {}


def field_infos(kind: Any) -> Mapping[str, Any]:
    """Return pydantic's descriptions of a class's fields. Other classes have none."""
    return getattr(kind, "__pydantic_fields__", {})


def is_root_model(kind: type) -> bool:
    """Return True for a `RootModel`, whose JSON is that of its only field."""
    return bool(getattr(kind, "__pydantic_root_model__", False))


def is_excluded(kind: type, name: str) -> bool:
    """Return True for a field with `exclude=True`, whose value must not leave the process."""
    return getattr(field_infos(kind).get(name), "exclude", None) is True


@cached_by_type
def keys_by_field(kind: Any) -> Mapping[str, tuple[str, ...]]:
    """Return the keys from which each field of a record is read."""
    if is_validated(kind):
        return {name: (name, *aliases_of(info)) for name, info in field_infos(kind).items()}
    if issubclass(kind, msgspec.Struct):
        return {field.name: (field.encode_name,) for field in msgspec.structs.fields(kind)}
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else kind.__attrs_attrs__
    return {field.name: (field.name,) for field in fields}


def renamed_fields(kind: Any, data: Any) -> dict[str, str]:
    """Map each key of a record's JSON that is an alias, as after a renaming, to its field."""
    if not (is_validated(kind) and isinstance(data, dict)):
        return {}
    fields = keys_by_field(kind)
    renamed = {}
    for name, keys in fields.items():
        key = next((key for key in keys if key in data), name)
        if key not in fields:
            renamed[key] = name
    return renamed


def fields_of(record: Any) -> dict[str, Any]:
    """Return the values of a record's fields, including a model's extra fields."""
    names = keys_by_field(type(record))
    if not is_model(type(record)):
        return {name: getattr(record, name) for name in names if hasattr(record, name)}
    values = vars(record)  # `getattr` would load a row's expired field from the database.
    extra = getattr(record, "__pydantic_extra__", None) or {}
    return {name: values[name] for name in names if name in values} | extra


def state_outside_fields(record: Any) -> dict[str, Any]:
    """Return a record's other attributes, such as private ones and loaded relationships.

    Attributes that are empty, or that their class computes again, are omitted.
    """
    kind = type(record)
    infos = keys_by_field(kind)
    private = getattr(record, "__pydantic_private__", None) or {}
    return private | {
        name: part
        for name, part in getattr(record, "__dict__", {}).items()
        if name not in infos
        and not name.startswith(_BOOKKEEPING_PREFIXES)
        and not (part is None or (isinstance(part, list | set | dict) and not part))
        and not _is_computed(inspect.getattr_static(kind, name, None))
    }


def _is_computed(attribute: Any) -> bool:
    """Return True for a descriptor such as `cached_property`. An ORM's descriptor has `__set__`."""
    kind = type(attribute)
    return issubclass(kind, property) or (hasattr(kind, "__get__") and not hasattr(kind, "__set__"))


def parts_of(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield a value's parts that are not JSON scalars, by name. A set's items have no names."""
    parts: Iterable[tuple[Any, Any]] = ()
    if isinstance(value, SEQUENCES):
        parts = enumerate(value)
    elif is_record(type(value)):
        parts = (item for item in fields_of(value).items() if not is_excluded(type(value), item[0]))
    elif isinstance(value, Mapping):
        parts = value.items()
    return ((str(name), part) for name, part in parts if type(part) not in SCALARS)


def generic_origin(kind: type) -> type:
    """Return `Page` for the generic model `Page[Item]`, and any other class unchanged."""
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind


def name_of(kind: type) -> str:
    """Return the name by which hints refer to a class."""
    return f"{kind.__module__}:{kind.__qualname__}"
