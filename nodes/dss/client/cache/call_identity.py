"""Describes what distinguishes calls of a `@cached` function that have the same key.

A key is plain text, because other programs read and delete it. `7`, `"7"` and an enum member with
that value therefore have one key, and so do `{self.id}` of two subclasses. The functions here
describe what a key omits. A digest of that description is stored with the result, and a result with
another digest is a miss (see `Variant`).

For each text, exactly one value has an empty description: that of the annotated class or, without
an annotation, the int or else the str. Ordinary results are thus stored without a digest.
"""

import inspect
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timezone
from decimal import Decimal
from enum import Enum
from functools import partial
from pathlib import PurePath
from typing import Any, Final
from uuid import UUID

from dss.client.signatures import signature_of

KEY_TYPES: Final = (str, int, float, Decimal, UUID, datetime, date, time)
"""The types that a key can contain, besides None and Enum. A subclass precedes its base."""
NESTING_MAX: Final = 8
"""The deepest nesting of containers that is described. A list may contain itself."""
_INTEGER: Final = re.compile(r"-?[0-9]+")


def class_name(kind: type) -> str:
    """Return a name that identifies a class in every process."""
    return f"{kind.__module__}.{kind.__qualname__}"


def annotated_class_name(function: Callable[..., Any], parameter: inspect.Parameter) -> str:
    """Return the name of the one class that a parameter is declared to have, or ""."""
    function = inspect.unwrap(function)
    hint = parameter.annotation
    if parameter.name in ("self", "cls") and inspect.isroutine(function):
        return f"{function.__module__}.{function.__qualname__.rpartition('.')[0]}"
    if isinstance(hint, str):
        builtins = getattr(function, "__builtins__", {})
        hint = getattr(function, "__globals__", {}).get(hint) or builtins.get(hint)
    is_class = inspect.isclass(hint) and hint not in (inspect.Parameter.empty, object, Any)
    return class_name(hint) if is_class else ""


def omitted_from_field(argument: Any, attributes: list[str], annotated: str) -> str:
    """Describe what the text of the field `{argument.attributes}` omits."""
    omitted = ""
    for attribute in attributes:
        # `__class__` sees through proxies, such as Django's `request.user`.
        owner = class_name(argument if inspect.isclass(argument) else argument.__class__)
        if owner != annotated:
            omitted += f"{owner}.{attribute} "
        argument = getattr(argument, attribute)
        annotated = ""
    return omitted + _omitted_from_text(argument, annotated)


def _omitted_from_text(value: Any, annotated: str) -> str:
    kind = type(value)
    if value is None or kind is bool:
        return ""
    if annotated:
        is_usual = class_name(kind) == annotated
    else:
        is_usual = kind is int or (kind is str and not _INTEGER.fullmatch(value))
    if is_usual and _is_identified_by_text(value):
        return ""
    return describe(value)


def _is_identified_by_text(value: Any) -> bool:
    """Return True if no other value of the same class has this value's text."""
    if isinstance(value, Enum):
        kinds = {type(member.value) for member in type(value).__members__.values()}
        return kinds in ({int}, {str})
    if type(value) in (datetime, time):
        zone = value.tzinfo
        is_bare_offset = type(zone) is timezone and zone.tzname(None).startswith("UTC")
        return not value.fold and (zone is None or is_bare_offset)
    return type(value) in KEY_TYPES


def describe(value: Any, depth: int = NESTING_MAX) -> str:
    """Return a text that identifies a value in every process.

    Raises:
        TypeError: the value has no such text.
    """
    kind = type(value)
    if value is None or kind is bool or kind is bytes or isinstance(value, PurePath):
        return repr(value)
    if inspect.isclass(value):
        return f"class {class_name(value)}"
    if isinstance(value, Enum):
        return f"{class_name(kind)}({value.name or value.value!r})"
    if depth and kind in (tuple, list, dict):
        items = value.items() if kind is dict else value
        return f"{kind.__name__}({', '.join(describe(item, depth - 1) for item in items)})"
    for base in KEY_TYPES:
        if issubclass(kind, base):
            # A subclass may hide its value in `__str__`, or have attributes such as a currency.
            state = None if kind is base else object.__getstate__(value)
            return f"{class_name(kind)}({base.__repr__(value)}, {state!r})"
    raise TypeError(f"a {kind.__name__} has no stable text")


def bound_values(function: Callable[..., Any]) -> dict[str, Any]:
    """Return the values that a callable has besides its arguments, by name.

    Those are a closure's variables, the positional arguments of a `partial`, and the `self` or
    `cls` of a bound method or a callable object.
    """
    if isinstance(function, partial):
        parameters = signature_of(function.func).bind_partial(*function.args).arguments
        return {**bound_values(function.func), **parameters}
    if inspect.ismethod(function):
        name = "cls" if inspect.isclass(function.__self__) else "self"
        return {**bound_values(function.__func__), name: function.__self__}
    if hasattr(function, "__wrapped__"):
        return bound_values(function.__wrapped__)
    if not inspect.isfunction(function):
        return {"self": function} if inspect.isfunction(type(function).__call__) else {}
    values = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable is assigned later, as the function's own name is.
            values[name] = cell.cell_contents
    return values


def describe_constants(values: dict[str, Any]) -> str:
    """Describe the immutable `values`. Others, such as a connection, count as global state."""
    described = []
    for name, value in sorted(values.items()):
        with suppress(TypeError):
            hash(value)
            described.append(f"{name}={describe(value)}")
    return ", ".join(described)
