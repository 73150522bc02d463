"""Keeps the further fields of a subclass in the process, unless the annotation names them."""

from typing import Any

from dss.client.pydantic_models import is_model
from dss.client.typed_values.reflection import (
    declared_by,
    field_types,
    fields_of,
    is_record,
    keys_by_field,
)


def unnamed_base(record: Any, annotation: Any, received: type | None = None) -> type | None:
    """Return the base class of a record that the annotation has, if it lacks some of its fields.

    Args:
        received: the class to which the record's JSON was converted. An annotation such as
            `tuple[Base, Subclass]` allows only that one at the record's position.
    """
    declared = declared_by(annotation)
    kind = type(record)
    named = (received,) if received in kind.__mro__[1:] else declared.classes
    base = next((cls for cls in kind.__mro__ if cls in named and is_record(cls)), kind)
    if base is kind or fields_of(record).keys() <= keys_by_field(base).keys():
        return None
    if any(type(item).__name__ == "SerializeAsAny" for item in declared.metadata):
        return None
    return None if getattr(base, "model_config", {}).get("polymorphic_serialization") else base


def narrowed(value: Any, annotation: Any) -> Any:
    """Return a value in which the annotated classes replace their unnamed subclasses."""
    kind = type(value)
    if kind is dict:
        return {key: narrowed(part, annotation) for key, part in value.items()}
    if kind in (list, tuple, set, frozenset):
        return kind(narrowed(item, annotation) for item in value)
    if not is_record(kind):
        return value
    base = unnamed_base(value, annotation) or kind
    types = field_types(base)
    fields = fields_of(value)
    kept = {
        name: narrowed(fields[name], types.get(name))
        for name in fields
        if base is kind or name in types
    }
    if not kept or (base is kind and kept == fields):
        return value  # An instance of a base class without fields would say nothing.
    if is_model(base):
        return base.model_construct(value.model_fields_set & kept.keys(), **kept)  # type: ignore[attr-defined]
    return base(**kept)
