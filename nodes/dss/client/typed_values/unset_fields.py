"""Records which fields of a value's models are unset, and marks them as unset again.

The JSON has every field, so that a generated default arrives unchanged. Validation therefore
counts every field as set.
"""

from __future__ import annotations

from typing import Any

import msgspec

from dss.client.pydantic_models import is_model
from dss.client.typed_values.reflection import field_infos, parts_of


class Unset(msgspec.Struct, omit_defaults=True):
    """The unset fields of a value and of its parts."""

    fields: list[str] = []
    parts: dict[str, Unset] = {}
    """By field name, index or key."""


def find_unset(value: Any) -> Unset | None:
    """Return the unset fields of all models in a value, or None if there are none."""
    fields = []
    if is_model(type(value)):
        given = value.model_fields_set
        fields = [name for name in field_infos(type(value)) if name not in given]
    parts = {name: unset for name, part in parts_of(value) if (unset := find_unset(part))}
    return Unset(fields, parts) if fields or parts else None


def mark_unset(value: Any, unset: Unset) -> None:
    """Mark the fields as unset in a value that was just decoded."""
    if is_model(type(value)):
        value.model_fields_set.difference_update(unset.fields)
    if unset.parts:
        for name, part in parts_of(value):
            if name in unset.parts:
                mark_unset(part, unset.parts[name])
