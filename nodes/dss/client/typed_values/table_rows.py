"""Converts the fields of SQLModel's table classes, which accept any JSON without validation."""

import sys
from typing import Any

from dss.client.pydantic_models import cached_by_type, is_model, validate_objects
from dss.client.typed_values.reflection import field_infos, fields_of, nested_declarations, parts_of


def with_typed_rows(value: Any, kind: Any) -> Any:
    """Convert the rows in a value that was just decoded, or raise msgspec.ValidationError."""
    if "sqlmodel" in sys.modules and _has_tables(kind):
        parts = [value]
        for part in parts:  # The list grows during the loop.
            if is_table(type(part)):
                vars(part).update(validate_objects(fields_of(part), _schema_of(type(part))))
            parts += (inner for _, inner in parts_of(part))
    return value


def has_unloaded_relationships(value: Any) -> bool:
    """Return True for a row that would load a relationship from its database on access."""
    state = getattr(value, "_sa_instance_state", None) if is_table(type(value)) else None
    return bool(state and state.has_identity and state.unloaded)


def detach(row: Any) -> None:
    """Make a row's relationships raise on access. Those of a new row would be empty."""
    if is_table(type(row)):
        sys.modules["sqlalchemy.orm"].make_transient_to_detached(row)


def is_table(kind: type) -> bool:
    """Return True for a class with `table=True`."""
    return is_model(kind) and hasattr(kind, "__table__")


@cached_by_type
def _has_tables(kind: Any) -> bool:
    return any(is_table(cls) for each in nested_declarations(kind) for cls in each.classes)


@cached_by_type
def _schema_of(table: Any) -> Any:
    """Return a model with a table's fields, but without validators, which a row never runs."""
    fields = {
        # An `id: int` with the default None stays None until the row is inserted.
        name: (info.annotation | None if info.default is None else info.annotation, ...)
        for name, info in field_infos(table).items()
    }
    config = {"arbitrary_types_allowed": True}
    return sys.modules["pydantic"].create_model(table.__name__, __config__=config, **fields)
