"""Flattens a small model, so that one `==` shows whether a copy is identical to it.

This is stricter than `Comparison`, which decides about every value that has no outline, and about
every copy that is not identical.
"""

from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final, NamedTuple
from uuid import UUID

from dss.client.pydantic_models import cached_by_type, is_model
from dss.client.typed_values.reflection import SCALARS, field_infos, is_record
from dss.client.typed_values.table_rows import is_table
from dss.client.typed_values.time_zones import zone_name
from dss.client.typed_values.unset_fields import has_default

PARTS_MAX: Final = 256
"""A larger value has no outline, because its shape is unlikely to occur again."""
_LEAVES: Final = SCALARS | {date, timedelta, Decimal, UUID}
"""The classes whose instances are interchangeable if they are equal."""


class Outline(NamedTuple):
    """The parts of a value, in breadth-first order."""

    shape: tuple[object, ...]
    """All that a value's hints depend on: classes, lengths, enum members, zones, unset fields."""
    leaves: list[object]


def outline_of(value: Any) -> Outline | None:
    """Return a value's outline, or None if it has a part whose state an outline would miss."""
    shape: list[object] = []
    leaves: list[object] = []
    parts = [value]
    for part in parts:  # The list grows during the loop.
        kind = type(part)
        if kind in _LEAVES:
            leaves.append(part)
            continue
        if kind is list or kind is tuple:
            shape.append(len(part))
            parts += part[:PARTS_MAX]
        elif kind is dict:
            # The hints would name the key of a model, and a shape has no keys.
            if len(part) > PARTS_MAX or not _LEAVES.issuperset(map(type, part.values())):
                return None
            shape.append(len(part))
            parts += (*part, *part.values())
        elif kind is datetime or kind is time:
            leaves.append((part.isoformat(), part.tzinfo is None))  # As in `is_equal`.
            shape.append(zone_name(part))
        elif (names := _field_names(kind)) is not None:
            fields = vars(part)
            if tuple(fields) != names or part.__pydantic_private__ or part.__pydantic_extra__:
                return None
            given = part.__pydantic_fields_set__
            unset = [(name, has_default(part, name)) for name in names if name not in given]
            shape.append(tuple(unset))
            parts += fields.values()
        elif isinstance(part, Enum):
            shape.append(part.name)
            leaves.append(part)
        else:
            return None
        if len(parts) > PARTS_MAX:
            return None
    return Outline((*map(type, parts), *shape), leaves)


@cached_by_type
def _field_names(kind: type) -> tuple[str, ...] | None:
    """Return the fields of a model class, or None for a table and for any other class."""
    is_ordinary = is_model(kind) and is_record(kind) and not is_table(kind)
    return tuple(field_infos(kind)) if is_ordinary else None
