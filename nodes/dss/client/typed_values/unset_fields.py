"""Records which fields of a value's models are unset, and marks them as unset again.

The JSON has every field, so that a generated default arrives unchanged. Validation therefore
counts every field as set.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from dss.client.pydantic_models import is_model
from dss.client.typed_values.reflection import SEQUENCES, field_infos, parts_of


class Unset(msgspec.Struct, omit_defaults=True):
    """The unset fields of a value and of its parts."""

    fields: list[str] = []
    parts: dict[str, Unset] = {}
    """By field name, index or key."""
    repeats: int = 0
    """For an item of a sequence: how many of the following items have the same unset fields."""


def find_unset(value: Any) -> Unset | None:
    """Return the unset fields of all models in a value, or None if there are none."""
    fields = []
    if is_model(type(value)):
        given = value.model_fields_set
        fields = [name for name in field_infos(type(value)) if name not in given]
    parts = {name: unset for name, part in parts_of(value) if (unset := find_unset(part))}
    if isinstance(value, SEQUENCES):
        parts = _run_length_encoded(parts)
    return Unset(fields, parts) if fields or parts else None


def _run_length_encoded(items: dict[str, Unset]) -> dict[str, Unset]:
    """Merge neighbours that are equal. The rows of a long list usually are."""
    runs: dict[str, Unset] = {}
    run = None
    next_index = 0
    for name, unset in items.items():
        is_adjacent = int(name) == next_index
        if run and is_adjacent and run.fields == unset.fields and run.parts == unset.parts:
            run.repeats += 1
        else:
            run = runs[name] = unset
        next_index = int(name) + 1
    return runs


def mark_unset(value: Any, unset: Unset) -> None:
    """Mark the fields as unset in a value that was just decoded."""
    if is_model(type(value)):
        value.model_fields_set.difference_update(unset.fields)
    if not unset.parts:
        return
    for _, part, run in parts_with_unset(value, unset):
        if run is not None:
            mark_unset(part, run)


def parts_with_unset(value: Any, unset: Unset | None) -> Iterator[tuple[str, Any, Unset | None]]:
    """Yield the name, the value and the unset fields of each part that `parts_of` yields."""
    run = None
    repeats = 0
    for name, part in parts_of(value):
        if unset is not None and name in unset.parts:
            run = unset.parts[name]
            repeats = run.repeats
        elif repeats > 0:
            repeats -= 1
        else:
            run = None
        yield name, part, run
