"""Encodes values as JSON, and rejects those that JSON would silently corrupt."""

from __future__ import annotations

import math
import warnings
from typing import Any, Final

import msgspec

_SAFE: Final = frozenset((str, int, bool, type(None), msgspec.Raw))
_NAMES: Final = frozenset((str,))
_BYTES: Final = (bytes, bytearray, memoryview)


class _Unencodable(Exception):
    """A nested value has no JSON form. `path` lists its keys and indexes, innermost first."""

    def __init__(self, kind: type[Exception], problem: str) -> None:
        self.kind = kind
        self.problem = problem
        self.path: list[str] = []


def json_text(value: Any, subject: str = "body") -> bytes:
    """Encode a value as JSON. Dates, UUIDs and Decimals become strings; dataclasses become objects.

    Args:
        subject: what error messages call the value.

    Raises:
        ValueError: the value contains NaN or Infinity.
        TypeError: the value contains bytes, or an object that has no JSON form.
    """
    try:
        if not _is_plain(value):
            _check(value)
        return msgspec.json.encode(value)
    except _Unencodable as error:
        place = "".join(reversed(error.path))
        raise error.kind(f"{subject}{place} {error.problem}") from None
    except RecursionError:
        raise ValueError(f"{subject} contains itself, or is nested too deeply for JSON") from None


def _is_plain(value: Any) -> bool:
    """Return True if the value contains only basic JSON types, with no NaN or Infinity."""
    kind = type(value)
    # Plain loops are twice as fast as `all` and `map` for the small containers of a typical value.
    if kind is dict:
        for name, part in value.items():
            if type(name) is not str or not (type(part) in _SAFE or _is_plain(part)):
                return False
        return True
    if kind is list or kind is tuple:
        for part in value:  # noqa: SIM110
            if not (type(part) in _SAFE or _is_plain(part)):
                return False
        return True
    return math.isfinite(value) if kind is float else kind in _SAFE


def _check(value: Any) -> None:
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
                _check_part(part, f"[{name!r:.60}]")
        if not _NAMES.issuperset(map(type, value)):
            names = msgspec.json.decode(msgspec.json.encode(dict.fromkeys(value)))
            if len(names) < len(value):
                # Not an error: a program may update a decoded dict with `cart[7] = …`, and rely on
                # the later key winning.
                warnings.warn(
                    'a dict has keys that become the same text in JSON, as 1 and "1" do, so only '
                    "the last one is read back: use str keys",
                    stacklevel=1,  # the blocking client encodes in its I/O thread
                )
    elif kind is list or kind is tuple:
        for at, part in enumerate(value):
            if type(part) not in _SAFE:
                _check_part(part, f"[{at}]")
    elif isinstance(value, _BYTES):
        raise _Unencodable(
            TypeError,
            f"is {kind.__name__}, which JSON does not have: send its base64 text "
            "(base64.b64encode(…).decode()), or the bytes alone",
        )
    else:  # a date, a dataclass, a set, …
        plain = msgspec.to_builtins(value, builtin_types=_BYTES[:2])
        if type(plain) is not kind:
            _check(plain)


def _check_part(part: Any, step: str) -> None:
    try:
        _check(part)
    except _Unencodable as error:
        error.path.append(step)
        raise
