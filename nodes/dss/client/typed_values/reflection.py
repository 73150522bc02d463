"""Lists the classes in an annotation, and the parts of a value."""

from __future__ import annotations

import dataclasses
import inspect
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from hashlib import blake2b
from types import UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NamedTuple,
    TypeVar,
    get_args,
    get_origin,
    get_type_hints,
)

from dss.client.pydantic_models import cached_by_type, is_model

SCALARS: Final = frozenset((str, int, float, bool, type(None)))
SEQUENCES: Final = (list, tuple, deque)
SETS: Final = (set, frozenset)
_SERIALIZERS: Final = ("PlainSerializer", "WrapSerializer")
_BOOKKEEPING_PREFIXES: Final = ("__", "_sa_", "_AssociationProxy_")
"""The attributes that Python and SQLAlchemy keep in an instance for their own use."""


class Declared(NamedTuple):
    """What an annotation names at any depth, without the fields of its classes."""

    classes: tuple[type, ...]
    metadata: tuple[Any, ...]
    """The further arguments of `Annotated`."""
    has_any: bool
    """True if a part may have any type, as in `dict[str, Any]` or a bare `list`."""

    def covers(self, value: Any) -> bool:
        """Return True if the value is an instance of one of the classes."""
        # `isinstance` raises for a TypedDict or a Protocol.
        return any(base in self.classes for base in type(value).__mro__)


@cached_by_type
def declared_by(annotation: Any) -> Declared:
    """Return the classes and the metadata in an annotation."""
    classes: list[type] = []
    metadata: list[Any] = []
    has_any = False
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
            has_any |= issubclass(part, Collection) and not issubclass(part, str | bytes)
        elif part not in aliases:  # A `type` statement may be recursive.
            aliases.append(part)
            pending.append(getattr(part, "__supertype__", None) or getattr(part, "__value__", None))
    return Declared(tuple(classes), tuple(metadata), has_any)


def _is_typed_container(kind: type) -> bool:
    """Return True for a TypedDict or a NamedTuple."""
    return hasattr(kind, "__total__") or (issubclass(kind, tuple) and hasattr(kind, "_fields"))


@cached_by_type
def is_record(kind: type) -> bool:
    """Return True for a class with named fields: a model, a dataclass, a Struct or an attrs one."""
    markers = "__dataclass_fields__", "__struct_fields__", "__attrs_attrs__"
    return is_model(kind) or any(hasattr(kind, marker) for marker in markers)


def is_validated(kind: type) -> bool:
    """Return True for a pydantic model or a pydantic dataclass."""
    return hasattr(kind, "__pydantic_validator__")


def field_types(kind: Any) -> Mapping[str, Any]:
    """Return the annotations of a class's fields, or none if they do not resolve."""
    if is_validated(kind):
        return {name: field.annotation for name, field in field_infos(kind).items()}
    return _type_hints(kind)


@cached_by_type
def _type_hints(kind: type) -> Mapping[str, Any]:
    try:
        return get_type_hints(kind, include_extras=True)
    except (NameError, TypeError):
        return {}


def field_infos(kind: Any) -> Mapping[str, Any]:
    """Return pydantic's descriptions of a class's fields. Other classes have none."""
    infos: Mapping[str, Any] | None = getattr(kind, "__pydantic_fields__", None)
    return getattr(kind, "model_fields", {}) if infos is None else infos


def is_excluded(kind: type, name: str) -> bool:
    """Return True for a field with `exclude=True`, whose value must not leave the process."""
    return getattr(field_infos(kind).get(name), "exclude", None) is True


def has_serializer(kind: Any, name: str) -> bool:
    """Return True if the application's own code decides what a field's JSON is."""
    if not is_validated(kind):
        return False
    decorators = kind.__pydantic_decorators__
    if decorators.model_serializers:
        return True
    for serializer in decorators.field_serializers.values():
        if name in serializer.info.fields or "*" in serializer.info.fields:
            return True
    info = field_infos(kind).get(name)
    if info is None:
        return False
    declared = declared_by(info.annotation)
    encoders = getattr(kind, "model_config", {}).get("json_encoders") or {}
    return (
        getattr(info, "exclude_if", None) is not None
        or any(type(item).__name__ in _SERIALIZERS for item in (*info.metadata, *declared.metadata))
        or any(base in encoders for cls in declared.classes for base in cls.__mro__)
    )


def fields_of(record: Any) -> dict[str, Any]:
    """Return the values of a record's fields, including a model's extra fields."""
    kind = type(record)
    if is_model(kind):
        values = vars(record)
        fields = {name: values[name] for name in field_infos(kind) if name in values}
        return fields | (getattr(record, "__pydantic_extra__", None) or {})
    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
    elif hasattr(kind, "__struct_fields__"):
        names = kind.__struct_fields__
    else:
        names = [field.name for field in kind.__attrs_attrs__]
    public = (name for name in names if not name.startswith("_"))
    return {name: getattr(record, name) for name in public if hasattr(record, name)}


def state_outside_fields(record: Any) -> dict[str, Any]:
    """Return a record's other attributes, such as loaded relationships, without loading any.

    Attributes that are empty, or that their class computes again, are omitted.
    """
    kind = type(record)
    infos = field_infos(kind)
    return {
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
    """Yield a value's parts that are not JSON scalars, each with a name that every process uses."""
    parts: Iterable[tuple[Any, Any]] = ()
    if isinstance(value, SEQUENCES):
        parts = enumerate(value)
    elif is_record(type(value)):
        fields = fields_of(value).items()
        parts = (
            (name, part)
            for name, part in fields
            if type(part) not in SCALARS and not is_excluded(type(value), name)
        )
    elif isinstance(value, Mapping):
        parts = value.items()
    elif isinstance(value, SETS):  # The order of a set differs between processes.
        parts = ((_digest(item), item) for item in value if type(item) not in SCALARS)
    return ((str(name), part) for name, part in parts if type(part) not in SCALARS)


def _digest(item: Any) -> str:
    """Return a name for an item of a set. Its text may have fields that a serializer hides."""
    return blake2b(_stable_text(item).encode(), digest_size=8).hexdigest()


def _stable_text(item: Any) -> str:
    """Return a text that identifies a hashable value. Its `str` depends on the order of sets."""
    kind = type(item)
    if is_record(kind):
        fields = [part for name, part in fields_of(item).items() if not is_excluded(kind, name)]
        return f"{kind.__name__}({','.join(map(_stable_text, fields))})"
    if isinstance(item, SETS):
        return f"{{{','.join(sorted(map(_stable_text, item)))}}}"
    if isinstance(item, tuple):
        return f"({','.join(map(_stable_text, item))})"
    return repr(item) if kind in SCALARS else str(item)


def generic_origin(kind: type) -> type:
    """Return `Page` for the generic model `Page[Item]`, and any other class unchanged."""
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind
