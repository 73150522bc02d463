"""Converts JSON to a type. msgspec does that, unless the type needs pydantic."""

import inspect
from collections import Counter, OrderedDict, defaultdict
from typing import Any, Final

import msgspec
import msgspec.inspect

from dss.client import pydantic_models
from dss.client.json_text import unchecked_json
from dss.client.pydantic_models import cached_by_type, is_model, mentions_model
from dss.client.typed_values.reflection import (
    Declared,
    declared_by,
    has_named_fields,
    is_record,
    is_validated,
    nested_declarations,
)
from dss.client.typed_values.table_rows import with_typed_rows

_CONSTRAINT_PACKAGES: Final = ("pydantic", "annotated_types")


def from_json(text: bytes, kind: Any) -> Any:
    """Decode JSON text to a type, or raise msgspec.DecodeError."""
    if needs_pydantic(kind):
        return with_typed_rows(pydantic_models.validate(text, kind), kind)
    return msgspec.json.decode(text, type=kind, dec_hook=_decode_model)


def convert(data: Any, kind: Any) -> Any:
    """Convert a decoded JSON value to a type, or raise msgspec.ValidationError."""
    if needs_pydantic(kind):
        return from_json(unchecked_json(data), kind)
    return msgspec.convert(data, kind, str_keys=True, dec_hook=_decode_model)


def check_type(kind: Any) -> None:
    """Raise TypeError unless JSON can be decoded to this type."""
    if needs_pydantic(kind):
        pydantic_models.validator_of(kind)
    else:
        msgspec.json.schema(kind, schema_hook=_model_schema)


@cached_by_type
def needs_pydantic(kind: Any) -> bool:
    """Return True if msgspec would refuse the type or ignore its constraints, unlike pydantic."""
    if mentions_model(kind):
        return True
    parts = nested_declarations(kind)
    if any(isinstance(item, msgspec.Meta) for part in parts for item in part.metadata):
        return False  # pydantic would ignore those constraints.
    if not any(map(_is_beyond_msgspec, parts)) and _msgspec_accepts(kind):
        return False
    return pydantic_models.supports(kind)


@cached_by_type
def is_plain_type(kind: Any) -> bool:
    """Return True for a type such as `dict[str, date]`, whose values run no application's code."""
    bases = (base for cls in declared_by(kind).classes for base in cls.__mro__)
    has_hook = any("_missing_" in vars(base) and base.__module__ != "enum" for base in bases)
    return not (has_hook or has_named_fields(kind) or needs_pydantic(kind))


@cached_by_type
def has_serializer(kind: Any) -> bool:
    """Return True if a type has serializers that msgspec would ignore, unlike those of a model."""
    return not is_model(kind) and any(
        any(type(item).__name__.endswith("Serializer") for item in declared.metadata)
        or any(is_validated(cls) and not is_model(cls) for cls in declared.classes)
        for declared in nested_declarations(kind)
    )


def _is_beyond_msgspec(declared: Declared) -> bool:
    for item in declared.metadata:
        packages = {base.__module__.partition(".")[0] for base in type(item).__mro__}
        if packages.intersection(_CONSTRAINT_PACKAGES) or _has_schema(item):
            return True
    return any(map(_needs_validator, declared.classes))


def _needs_validator(cls: type) -> bool:
    if is_validated(cls) or _has_schema(cls) or cls in (Counter, OrderedDict, defaultdict):
        return True
    if "NoExtraItems" not in repr(getattr(cls, "__extra_items__", "NoExtraItems")):
        return True  # msgspec would drop the extra items of this TypedDict.
    # For an abstract class such as `Iterable`, msgspec passes on a JSON value that is an instance.
    if is_record(cls) or inspect.isabstract(cls) or issubclass(cls, dict | tuple):
        return False
    return isinstance(msgspec.inspect.type_info(cls), msgspec.inspect.CustomType)


def _has_schema(item: Any) -> bool:
    return hasattr(item, "__get_pydantic_core_schema__")


def _msgspec_accepts(kind: Any) -> bool:
    """Return False for a type such as `date | str`, whose members look alike in JSON."""
    try:
        msgspec.json.Decoder(kind)
    except TypeError, RecursionError:  # msgspec cannot follow a recursive `type` alias.
        return False
    return True


def _decode_model(kind: Any, data: Any) -> Any:
    """Decode a class that msgspec does not know. msgspec refuses a result of another class."""
    return convert(data, kind) if needs_pydantic(kind) else data


def _model_schema(kind: type) -> dict[str, Any]:
    if kind is not object and not needs_pydantic(kind):
        raise NotImplementedError
    return {"type": "object"}
