"""Encodes values as JSON, and rejects those that JSON would silently corrupt."""

import math
import sys
from types import GenericAlias
from typing import Annotated, Any, Final

import msgspec

from dss.client import pydantic_models

_SAFE: Final = frozenset((str, int, bool, type(None), msgspec.Raw))
_NAMES: Final = frozenset((str,))
_BYTES: Final = (bytes, bytearray, memoryview)
_TEXT_FORM_MODULES: Final = ("pathlib", "pathlib._local", "ipaddress", "pydantic.networks")
_PLAIN_DEPTH: Final = 6
_Finite = Annotated[float, msgspec.Meta(ge=-sys.float_info.max, le=sys.float_info.max)]


def _plain_type(depth: int) -> Any:
    """Return the type of JSON values up to `depth` levels deep. msgspec has no recursive alias."""
    scalar: Any = str | int | bool | _Finite | None
    if not depth:
        return scalar
    part = _plain_type(depth - 1)
    return scalar | GenericAlias(list, part) | GenericAlias(dict, (str, part))


_Plain: Final = msgspec.defstruct("_Plain", [("value", _plain_type(_PLAIN_DEPTH))], array_like=True)
"""A struct around the value, because msgspec compiles a struct's type only once."""


class _Unencodable(Exception):
    """A nested value has no JSON form. `path` lists its keys and indexes, innermost first."""

    def __init__(self, kind: type[Exception], problem: str) -> None:
        self.kind = kind
        self.problem = problem
        self.path: list[str] = []


def json_text(value: Any, subject: str = "body", *, text_forms: bool = False) -> bytes:
    """Encode a value as JSON. Dates, UUIDs and Decimals become strings.

    Dataclasses and pydantic models become objects.

    Args:
        subject: what error messages call the value.
        text_forms: also accept paths, URLs and IP addresses, which become strings.

    Raises:
        ValueError: the value contains NaN or Infinity, or two keys with the same text.
        TypeError: the value contains bytes, or an object that has no JSON form.
    """
    try:
        if not is_plain(value):
            _check(value, text_forms)
        return unchecked_json(value)
    except _Unencodable as error:
        place = "".join(reversed(error.path))
        raise error.kind(f"{subject}{place} {error.problem}") from None
    except RecursionError:
        raise ValueError(f"{subject} contains itself, or is nested too deeply for JSON") from None


def unchecked_json(value: Any) -> bytes:
    """Encode a value without the checks of `json_text`. Bytes become Base64 text."""
    return msgspec.json.encode(value, enc_hook=_encode_model_or_text)


def _has_text_form(value: Any) -> bool:
    return any(base.__module__ in _TEXT_FORM_MODULES for base in type(value).__mro__)


def _encode_model_or_text(value: Any) -> Any:
    if not pydantic_models.is_model(type(value)) and _has_text_form(value):
        return str(value)
    return _encode_model(value)


def _encode_checked_or_text(value: Any) -> Any:
    if not pydantic_models.is_model(type(value)) and _has_text_form(value):
        return str(value)
    return _encode_checked(value)


def _encode_model(value: Any) -> Any:
    if not pydantic_models.is_model(type(value)):
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")
    return pydantic_models.dump(value)


def is_plain(value: Any) -> bool:
    """Return True if the value is shallow, and has only basic JSON types without NaN or Infinity.

    msgspec validates that in C, which is faster than `_check`.
    """
    try:
        msgspec.convert((value,), _Plain)
    except msgspec.ValidationError:
        return False
    return True


def _check(value: Any, text_forms: bool) -> None:
    kind = type(value)
    if kind in _SAFE:
        return
    if kind is float:
        if not math.isfinite(value):
            raise _Unencodable(
                ValueError, f"is {value}, which JSON does not have: send None or a string instead"
            )
    elif kind is dict:
        for name, part in value.items():
            if isinstance(name, _BYTES):
                raise _Unencodable(
                    TypeError, f"has the key {name!r:.60}: JSON has only strings as keys"
                )
            if type(part) not in _SAFE:
                _check_part(part, f"[{name!r:.60}]", text_forms)
        if not _NAMES.issuperset(map(type, value)):
            names = msgspec.json.decode(msgspec.json.encode(dict.fromkeys(value)))
            if len(names) < len(value):
                raise _Unencodable(
                    ValueError, 'has keys that become the same text, as 1 and "1" do: use str keys'
                )
    elif kind is list or kind is tuple:
        for at, part in enumerate(value):
            if type(part) not in _SAFE:
                _check_part(part, f"[{at}]", text_forms)
    elif isinstance(value, _BYTES):
        raise _Unencodable(
            TypeError,
            f"is {kind.__name__}, which JSON does not have: send its base64 text "
            "(base64.b64encode(…).decode()), or the bytes alone",
        )
    else:  # a date, a dataclass, a set, a model, …
        hook = _encode_checked_or_text if text_forms else _encode_checked
        plain = msgspec.to_builtins(value, builtin_types=_BYTES[:2], enc_hook=hook)
        if type(plain) is not kind:
            _check(plain, text_forms)


def _encode_checked(value: Any) -> Any:
    plain = _encode_model(value)
    if pydantic_models.has_secret(value):
        raise _Unencodable(
            TypeError,
            f"has a secret field in a {type(value).__name__}, which would be read back as "
            "asterisks: use a model without it",
        )
    return plain


def _check_part(part: Any, step: str, text_forms: bool) -> None:
    try:
        _check(part, text_forms)
    except _Unencodable as error:
        error.path.append(step)
        raise
