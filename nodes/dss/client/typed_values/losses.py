"""Finds what a valid conversion loses or reinterprets, such as a key for which there is no field.

A caller may intend most of these, so they are warnings. Only lost public state is an error.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from dss.client.pydantic_models import cached_by_type, is_model
from dss.client.typed_values.comparison import Altered
from dss.client.typed_values.conversion import nested_declarations
from dss.client.typed_values.reflection import (
    SEQUENCES,
    SETS,
    declared_by,
    field_infos,
    fields_of,
    generic_origin,
    is_record,
    is_validated,
    parts_of,
    state_outside_fields,
)
from dss.client.typed_values.unset_fields import Unset, parts_with_unset

_NAMES_SHOWN_MAX: Final = 10
_SETTINGS: Final[Mapping[type, str]] = {defaultdict: "default_factory", deque: "maxlen"}
_BYTES: Final = (bytes, bytearray)


class Incomplete(Altered):
    """A model has state outside its fields, such as a loaded relationship."""


class _Pair(NamedTuple):
    """A part of a value, before and after its conversion."""

    path: str
    sent: Any
    received: Any
    unset: Unset | None


def conversion_losses(value: Any, received: Any, kind: Any, unset: Unset | None) -> Iterator[str]:
    """Describe what a sender's value loses on its way to `received`, or raise Incomplete."""
    if not _can_lose(kind):
        return
    expects_base64 = any(hasattr(item, "encoder") for item in declared_by(kind).metadata)
    for path, part, copy, part_unset in _pairs("$", value, received, unset):
        yield from _lost_state(path, part, copy)
        yield from _dropped(part, copy, part_unset)
        is_decoded = isinstance(part, str) and isinstance(copy, _BYTES) and copy != part.encode()
        if is_decoded and not expects_base64:
            yield (
                f"a str that is passed for bytes in {_name(kind)} is decoded as Base64: pass "
                "bytes, such as text.encode()"
            )
        setting = _SETTINGS.get(type(copy))
        if setting and type(part) is type(copy):
            given = getattr(part, setting)
            if given is not None and given != getattr(copy, setting):
                yield f"the {setting} of a {type(copy).__name__} in {_name(kind)} is not preserved"


def dropped_fields(data: Any, received: Any, kind: Any, unset: Unset | None) -> Iterator[str]:
    """Describe the set fields in a message's JSON that the receiver's classes have ignored."""
    if _can_lose(kind):
        for _, part, copy, part_unset in _pairs("$", data, received, unset):
            # A model's serializer may add keys that no field has.
            if not (is_validated(type(copy)) and copy.__pydantic_decorators__.model_serializers):
                yield from _dropped(part, copy, part_unset)


@cached_by_type
def _can_lose(kind: Any) -> bool:
    return any(
        is_record(cls) or hasattr(cls, "__total__") or cls in _SETTINGS or cls in _BYTES
        for declared in nested_declarations(kind, set())
        for cls in declared.classes
    )


def _name(kind: Any) -> str:
    return f"`{kind.__name__ if isinstance(kind, type) else kind}`"


def _pairs(path: str, sent: Any, received: Any, unset: Unset | None) -> Iterator[_Pair]:
    """Yield the value and each of its parts as sent and as received, with its unset fields."""
    if _is_root_model(received) and not _is_root_model(sent):
        sent = {"root": sent}
    yield _Pair(path, sent, received, unset)
    sources = _by_name(sent)
    for index, (name, copy, part_unset) in enumerate(parts_with_unset(received, unset)):
        keys = _keys_by_field(type(received)).get(name, (name,))
        key = next((key for key in keys if key in sources), None)
        if key is not None:
            step = f".{name}" if is_record(type(received)) else f"[{index}]"
            yield from _pairs(path + step, sources[key], copy, part_unset)


def _is_root_model(value: Any) -> bool:
    return bool(getattr(type(value), "__pydantic_root_model__", False))


def _by_name(value: Any) -> Mapping[str, Any]:
    if is_record(type(value)):
        return fields_of(value)
    if isinstance(value, Mapping):
        return {str(key): part for key, part in value.items()}
    if isinstance(value, SEQUENCES):
        return {str(index): part for index, part in enumerate(value)}
    return dict(parts_of(value)) if isinstance(value, SETS) else {}


def _lost_state(path: str, sent: Any, received: Any) -> Iterator[str]:
    """Describe the private attributes that the copy lacks. Raise Incomplete for a public one."""
    if not is_validated(type(sent)) or not is_record(type(received)):
        return
    names = state_outside_fields(sent).keys() - state_outside_fields(received).keys()
    if not issubclass(generic_origin(type(received)), generic_origin(type(sent))):
        # Another class misses a relationship only if it has that field, which gets its default.
        names &= fields_of(received).keys()
    for name in sorted(names):
        if not name.startswith("_"):
            raise Incomplete(
                f"`{path}.{name}` is not a field, so its value would be lost: convert the object "
                "to a model that has such a field, or send a row without loaded relationships"
            )
        yield f"{type(sent).__name__}.{name} is not a field, so its value is not sent or cached"


def _dropped(sent: Any, received: Any, unset: Unset | None) -> Iterator[str]:
    kind = type(received)
    if not isinstance(sent, Mapping) and (type(sent) is kind or not is_record(type(sent))):
        return
    names = set(_by_name(sent)).difference(unset.fields if unset else ())
    if is_record(kind):
        names.difference_update(*_keys_by_field(kind).values())
        if is_model(kind):
            names.difference_update(received.model_extra or ())
    elif kind is dict and received.keys() < names:  # Only a TypedDict omits keys.
        names.difference_update(received)
    else:
        return
    if names:
        shown = " or ".join(f"{name!r:.60}" for name in sorted(names)[:_NAMES_SHOWN_MAX])
        owner = "a TypedDict" if kind is dict else kind.__name__
        yield f"{owner} has no field {shown}, so that input is dropped"


@cached_by_type
def _keys_by_field(kind: Any) -> Mapping[str, tuple[str, ...]]:
    """Return the keys from which each field of a record is read. Other classes have none."""
    if is_validated(kind):
        return {name: (name, *_aliases(info)) for name, info in field_infos(kind).items()}
    if hasattr(kind, "__struct_fields__"):
        renamed = zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True)
        tag = kind.__struct_config__.tag_field
        return {name: (key, name) for name, key in renamed} | ({tag: (tag,)} if tag else {})
    attributes = [field.name for field in getattr(kind, "__attrs_attrs__", ())]
    return {name: (name,) for name in getattr(kind, "__dataclass_fields__", attributes)}


def _aliases(info: Any) -> Iterator[str]:
    for alias in getattr(info.validation_alias, "choices", [info.validation_alias]):
        if alias is not None:
            yield getattr(alias, "path", [alias])[0]
