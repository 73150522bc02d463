"""Converts pydantic models to and from JSON.

pydantic is optional and slow to import. A program that has a model has already imported it, so this
module only looks it up in `sys.modules`.
"""

from __future__ import annotations

import sys
from collections.abc import Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, Final, NamedTuple, get_args

import msgspec

_BY_NAME_VERSION: Final = (2, 11)
"""The first release that can validate a field by its name although it has an alias. With older
releases, models are stored under their aliases.
"""
_SECRET_TYPES: Final = ("Secret", "SecretStr", "SecretBytes")


class _Validator(NamedTuple):
    """pydantic's TypeAdapter for a type, and the options with which it reads what `dump` wrote."""

    adapter: Any
    options: dict[str, bool]


def is_model(kind: Any) -> bool:
    """Return True if `kind` is a model class of pydantic 2."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_root_model__")


def mentions_model(annotation: Any) -> bool:
    """Return True for a model class, or for a type such as `list[Model] | None`."""
    if "pydantic" not in sys.modules:
        return False
    return is_model(annotation) or any(map(mentions_model, get_args(annotation)))


def dump(model: Any) -> Any:
    """Return a model as the JSON value from which `validate` restores it."""
    return model.model_dump(mode="json", round_trip=True, by_alias=not _validates_by_name())


def has_secret(value: Any) -> bool:
    """Return True if a model contains a secret, which `dump` would replace with asterisks."""
    pydantic = sys.modules["pydantic"]
    secrets = tuple(getattr(pydantic, name) for name in _SECRET_TYPES if hasattr(pydantic, name))

    def search(part: Any) -> bool:
        parts: Iterable[Any] = ()
        if isinstance(part, Mapping):
            parts = part.values()
        elif isinstance(part, list | tuple | set | frozenset):
            parts = part
        return isinstance(part, secrets) or any(map(search, parts))

    return search(value.model_dump(round_trip=True))


def validate(data: bytes, annotation: Any) -> Any:
    """Decode JSON text with pydantic, or raise msgspec.ValidationError."""
    adapter, options = validator_of(annotation)
    with _msgspec_errors():
        return adapter.validate_json(data, **options)


def validate_plain(value: str | bytes, annotation: Any) -> Any:
    """Check a value that is not JSON against a type such as `Model | str`, like `validate`."""
    with _msgspec_errors():
        return validator_of(annotation).adapter.validate_python(value, strict=True)


@contextmanager
def _msgspec_errors() -> Iterator[None]:
    try:
        yield
    except sys.modules["pydantic"].ValidationError as error:
        # pydantic's own message quotes the input, which must not reach a log.
        first = error.errors()[0]
        place = ".".join(map(str, ("$", *first["loc"])))
        raise msgspec.ValidationError(f"{first['msg']} - at `{place}`") from None


def validator_of(annotation: Any) -> _Validator:
    """Return the validator for a type. Raise TypeError if pydantic does not support it."""
    key: Hashable = annotation
    try:
        hash(key)
    except TypeError:  # `Annotated` can hold any object
        return _validator.__wrapped__(key)
    return _validator(key)


@lru_cache(maxsize=1_024)
def _validator(annotation: Any) -> _Validator:
    pydantic = sys.modules["pydantic"]
    try:
        adapter = pydantic.TypeAdapter(annotation)
    except pydantic.PydanticUserError as error:
        raise TypeError(error.message) from None
    if not _validates_by_name():
        return _Validator(adapter, {})
    # pydantic tries aliases first, so a field could otherwise get another field's value.
    by_alias = not _has_ambiguous_alias(annotation, set())
    return _Validator(adapter, {"by_name": True, "by_alias": by_alias})


def _has_ambiguous_alias(annotation: Any, seen: set[type]) -> bool:
    """Return True if the type contains a model in which an alias is another field's name."""
    parts = get_args(annotation)
    if is_model(annotation) and annotation not in seen:
        seen.add(annotation)
        fields = annotation.model_fields
        for name, field in fields.items():
            aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
            if any(isinstance(each, str) and each != name and each in fields for each in aliases):
                return True
        parts = tuple(field.annotation for field in fields.values())
    return any(_has_ambiguous_alias(part, seen) for part in parts)


def _validates_by_name() -> bool:
    major, minor = sys.modules["pydantic"].VERSION.split(".")[:2]
    return (int(major), int(minor)) >= _BY_NAME_VERSION
