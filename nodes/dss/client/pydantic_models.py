"""Converts pydantic models to and from JSON.

pydantic is optional and slow to import. A program that has a model has already imported it, so this
module only looks it up in `sys.modules`.
"""

from __future__ import annotations

import sys
from collections.abc import Hashable, Iterable, Mapping
from functools import lru_cache
from typing import Any, Final, get_args

import msgspec

_BY_NAME_VERSION: Final = (2, 11)
"""The first release that can validate a field by its name although it has an alias. With older
releases, models are stored under their aliases.
"""
_SECRET_TYPES: Final = ("Secret", "SecretStr", "SecretBytes")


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
    options = {"by_name": True} if _validates_by_name() else {}
    try:
        return adapter_of(annotation).validate_json(data, **options)
    except sys.modules["pydantic"].ValidationError as error:
        # pydantic's own message quotes the input, which must not reach a log.
        first = error.errors()[0]
        place = ".".join(map(str, ("$", *first["loc"])))
        raise msgspec.ValidationError(f"{first['msg']} - at `{place}`") from None


def adapter_of(annotation: Any) -> Any:
    """Return pydantic's TypeAdapter for a type. Raise TypeError if pydantic does not support it."""
    key: Hashable = annotation
    try:
        hash(key)
    except TypeError:  # `Annotated` can hold any object
        return _adapter.__wrapped__(key)
    return _adapter(key)


@lru_cache(maxsize=1_024)
def _adapter(annotation: Any) -> Any:
    pydantic = sys.modules["pydantic"]
    try:
        return pydantic.TypeAdapter(annotation)
    except pydantic.PydanticUserError as error:
        raise TypeError(error.message) from None


def _validates_by_name() -> bool:
    major, minor = sys.modules["pydantic"].VERSION.split(".")[:2]
    return (int(major), int(minor)) >= _BY_NAME_VERSION
