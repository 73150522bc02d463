"""Records which fields of a value's models are unset, and marks them as unset again.

The JSON has every field, so that a generated default arrives unchanged. Validation therefore
counts every field as set.
"""

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from dss.client.pydantic_models import is_model
from dss.client.typed_values.reflection import (
    SEQUENCES,
    field_infos,
    is_record,
    is_root_model,
    parts_of,
    renamed_fields,
)
from dss.client.typed_values.table_rows import detach, has_unloaded_relationships, is_table


class Unset(msgspec.Struct, omit_defaults=True):
    """The unset fields of a value and of its parts."""

    fields: list[str] = []
    parts: dict[str, Unset] = {}
    """By field name, index or key."""
    repeats: int = 0
    """For an item of a sequence: how many of the following items have the same unset fields."""
    filled: list[str] = []
    """The unset fields that a receiver must not drop: an `append` or an ORM has filled them."""
    is_stored_row: bool = False
    """True for a database's row, whose relationships are not loaded rather than empty."""


def find_unset(value: Any) -> Unset | None:
    """Return the unset fields of all models in a value, or None if there are none."""
    parts = {name: unset for name, part in parts_of(value) if (unset := find_unset(part))}
    if not is_model(type(value)):
        parts = _run_length_encoded(parts) if isinstance(value, SEQUENCES) else parts
        return Unset(parts=parts) if parts else None
    fields = [name for name in field_infos(type(value)) if name not in value.model_fields_set]
    filled = [name for name in fields if not has_default(value, name)]
    is_row = has_unloaded_relationships(value)
    return Unset(fields, parts, 0, filled, is_row) if fields or parts or is_row else None


def has_default(model: Any, name: str) -> bool:
    """Return True if a model's field has its default, or a value that its factory has generated."""
    info = field_infos(type(model))[name]
    part = vars(model).get(name)
    if info.default_factory is None:
        return type(part) is type(info.default) and part == info.default
    if isinstance(part, list | dict | set) or is_record(type(part)):
        return bool(part == info.get_default(call_default_factory=True, validated_data=vars(model)))
    return not is_table(type(model))  # A row's value comes from its database.


def _run_length_encoded(items: dict[str, Unset]) -> dict[str, Unset]:
    """Merge neighbours that are equal. The rows of a long list usually are."""
    runs: dict[str, Unset] = {}
    run = None
    for name, unset in items.items():
        if run and str(int(name) - 1) in items and msgspec.structs.replace(run, repeats=0) == unset:
            run.repeats += 1
        else:
            run = runs[name] = unset
    return runs


def mark_unset(value: Any, unset: Unset) -> None:
    """Mark the fields as unset in a value that was just decoded."""
    if is_model(type(value)):
        value.model_fields_set.difference_update(unset.fields)
    if unset.is_stored_row:
        detach(value)
    for part, run in _with_runs(parts_of(value) if unset.parts else (), unset):
        mark_unset(part, run)


def mark_renamed_unset(value: Any, data: Any, unset: Unset) -> None:
    """Mark the fields as unset that the sender knows under another name, and their parts."""
    kind = type(value)
    if is_root_model(kind):
        data = {"root": data}
    renamed = renamed_fields(kind, data)
    if is_model(kind):
        value.model_fields_set.difference_update(renamed.get(key, key) for key in unset.fields)
    parts = dict(parts_of(value))
    pairs = ((key, (parts.get(renamed.get(key, key)), part)) for key, part in parts_of(data))
    for (part, part_data), run in _with_runs(pairs, unset):
        mark_renamed_unset(part, part_data, run)


def drop_unset(data: Any, unset: Unset) -> None:
    """Remove from a value's JSON the fields that a receiver need not know."""
    if "root" in unset.parts and not (isinstance(data, dict) and "root" in data):
        drop_unset(data, unset.parts["root"])
        return
    if isinstance(data, dict):
        for name in set(unset.fields).difference(unset.filled):
            data.pop(name, None)
    for part, run in _with_runs(parts_of(data), unset):
        drop_unset(part, run)


def _with_runs(parts: Iterable[tuple[str, Any]], unset: Unset) -> Iterator[tuple[Any, Unset]]:
    """Yield each part that has unset fields, together with those."""
    repeats = 0
    for name, part in parts:
        if name in unset.parts:
            run = unset.parts[name]
            repeats = run.repeats + 1
        if repeats > 0:
            repeats -= 1
            yield part, run
