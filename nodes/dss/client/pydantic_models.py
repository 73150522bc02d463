"""Converts pydantic models to and from JSON.

pydantic is slow to import. A program that has a model has already imported it, so this
module looks it up in `sys.modules`. Only `validator_of` imports it, for a type such as `Path`.
"""

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache, wraps
from typing import Any, Final, NamedTuple, NewType, cast, get_args

import msgspec

_SECRET_TYPES: Final = ("Secret", "SecretStr", "SecretBytes")
_BASE64: Final[Any] = {"ser_json_bytes": "base64", "val_json_bytes": "base64"}
"""Outside models, bytes are Base64 as with msgspec, so that a constraint does not change them."""


class _Validator(NamedTuple):
    """pydantic's TypeAdapter for a type."""

    adapter: Any
    aliases: list[bytes] | None
    """Aliases are accepted only if the JSON has one of these keys. None always accepts them."""


def cached_by_type[T](function: Callable[[Any], T]) -> Callable[[Any], T]:
    """Cache the results of a function whose argument is an annotation."""
    cached = lru_cache(maxsize=1_024)(function)

    @wraps(function)
    def look_up(annotation: Any) -> T:
        try:
            hash(annotation)
        except TypeError:  # `Annotated` can hold any object
            return function(annotation)
        return cached(annotation)

    return look_up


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
    if "sqlmodel" in sys.modules:
        _check_loaded(model, "$")
    try:
        return model.model_dump(mode="json", round_trip=True, by_alias=False)
    except UnicodeDecodeError:
        raise ValueError(
            f"a {type(model).__name__} has bytes that are not UTF-8: set ser_json_bytes and "
            'val_json_bytes to "base64" in its model_config'
        ) from None


def _check_loaded(value: Any, path: str) -> None:
    """Raise ValueError for a row's expired or deferred field, which pydantic would omit."""
    if isinstance(value, list | tuple | dict):
        for part in value.values() if isinstance(value, dict) else value:
            _check_loaded(part, f"{path}[]")
    elif is_model(type(value)):
        for name, field in type(value).model_fields.items():
            if name in vars(value) and not field.exclude:
                _check_loaded(vars(value)[name], f"{path}.{name}")
            elif name not in vars(value) and hasattr(type(value), "__table__"):
                raise ValueError(f"`{path}.{name}` is not loaded: call session.refresh(row) first")


def dump_as(value: Any, annotation: Any) -> Any:
    """Return any value as JSON, with the annotation's serializers, or raise TypeError."""
    if "sqlmodel" in sys.modules:
        _check_loaded(value, "$")
    adapter = validator_of(annotation).adapter
    try:
        return adapter.dump_python(
            value, mode="json", round_trip=True, by_alias=False, warnings=False
        )
    except Exception:  # A serializer may raise anything for a value of another type.
        raise TypeError(f"pydantic cannot encode this {type(value).__name__} as JSON") from None


def is_secret(value: Any) -> bool:
    """Return True for a value such as a `SecretStr`."""
    types = sys.modules.get("pydantic.types")
    return isinstance(value, tuple(getattr(types, name, ()) for name in _SECRET_TYPES))


def has_secret(value: Any) -> bool:
    """Return True if a model contains a secret, which `dump` would replace with asterisks."""

    def search(part: Any) -> bool:
        parts: Iterable[Any] = ()
        if isinstance(part, Mapping):
            parts = part.values()
        elif isinstance(part, list | tuple | set | frozenset):
            parts = part
        return is_secret(part) or any(map(search, parts))

    return search(value.model_dump(round_trip=True))


def validate(data: bytes, annotation: Any) -> Any:
    """Decode JSON text with pydantic, or raise msgspec.ValidationError."""
    adapter, aliases = validator_of(annotation)
    by_alias = aliases is None or any(alias in data for alias in aliases)
    return _validated(adapter.validate_json, data, by_name=True, by_alias=by_alias)


def validate_plain(value: str | bytes, annotation: Any, *, strict: bool) -> Any:
    """Check a value that is not JSON against a type such as `Model | str`, like `validate`."""
    return _validated(validator_of(annotation).adapter.validate_python, value, strict=strict)


def validate_objects(value: Any, annotation: Any) -> Any:
    """Validate a mixture of JSON and finished objects, with fields by name, like `validate`."""
    adapter = validator_of(annotation).adapter
    return _validated(adapter.validate_python, value, by_name=True, by_alias=False)


def _validated(method: Callable[..., Any], value: Any, **options: bool) -> Any:
    try:
        return method(value, **options)
    except sys.modules["pydantic"].ValidationError as error:
        # pydantic's own message quotes the input, which must not reach a log.
        first = error.errors()[0]
        place = ".".join(map(str, ("$", *first["loc"])))
        raise msgspec.ValidationError(f"{first['msg']} - at `{place}`") from None


@cached_by_type
def supports(annotation: Any) -> bool:
    """Return True if pydantic can validate the type."""
    try:
        validator_of(annotation)
    except TypeError:
        return False
    return True


@cached_by_type
def validator_of(annotation: Any) -> _Validator:
    """Return the validator for a type. Raise TypeError if pydantic does not support it."""
    import pydantic

    try:
        if mentions_model(annotation) or _has_bytes_encoder(annotation):
            adapter = pydantic.TypeAdapter(annotation)
        else:
            # pydantic refuses a config for a dataclass, but not for a NewType of it.
            wrapped = cast("Any", NewType)("Value", annotation)
            adapter = pydantic.TypeAdapter(wrapped, config=_BASE64)
    except pydantic.PydanticUserError as error:
        raise TypeError(error.message) from None
    # pydantic tries aliases first, so a field could get another field's value, or the value that a
    # model's validator supplies for a missing alias.
    aliases = list(_aliases(annotation, set()))
    if any(alias in model.model_fields for model, alias in aliases):
        return _Validator(adapter, [])
    if any(model.__pydantic_decorators__.model_validators for model, _ in aliases):
        return _Validator(adapter, [msgspec.json.encode(alias) for _, alias in aliases])
    return _Validator(adapter, None)


def _has_bytes_encoder(annotation: Any) -> bool:
    """Return True for a type such as `Base64Bytes`, which decodes its text itself."""
    return hasattr(annotation, "encoder") or any(map(_has_bytes_encoder, get_args(annotation)))


def _aliases(annotation: Any, seen: set[type]) -> Iterator[tuple[Any, str]]:
    """Yield each alias in a type, with its model."""
    parts = get_args(annotation)
    if is_model(annotation) and annotation not in seen:
        seen.add(annotation)
        for name, field in annotation.model_fields.items():
            for alias in aliases_of(field):
                if alias != name:
                    yield annotation, alias
        parts = tuple(field.annotation for field in annotation.model_fields.values())
    for part in parts:
        yield from _aliases(part, seen)


def aliases_of(field: Any) -> Iterator[str]:
    """Yield the keys other than its name from which pydantic reads a field."""
    for alias in getattr(field.validation_alias, "choices", [field.validation_alias]):
        if alias is not None:
            yield getattr(alias, "path", [alias])[0]
