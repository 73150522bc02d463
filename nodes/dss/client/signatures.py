"""Signatures of user functions, for the decorators that bind their arguments."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, get_type_hints


def signature_of(
    function: Callable[..., object], *, follow_wrapped: bool = True
) -> inspect.Signature:
    """Return the function's signature, even if its annotations cannot be resolved.

    By default, `inspect.signature` evaluates annotations. That raises NameError for a type
    that is imported under `TYPE_CHECKING` or defined later. Such names become `ForwardRef`s.
    """
    return inspect.signature(
        function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF
    )


def resolved(
    annotation: Any, function: Callable[..., Any], local_names: dict[str, Any] | None = None
) -> Any:
    """Evaluate one annotation from a callable's signature. The others may not resolve.

    Raises:
        NameError, ImportError: a name in the annotation is not defined at run time.
    """
    while isinstance(function := inspect.unwrap(function), partial):
        function = function.func
    if not inspect.isroutine(function):  # A class, or an object with `__call__`.
        function = function.__init__ if inspect.isclass(function) else type(function).__call__
    names = getattr(inspect.unwrap(function), "__globals__", {})
    alone = SimpleNamespace(__annotations__={"value": annotation})
    return get_type_hints(alone, names, local_names, include_extras=True)["value"]


def is_decorated(function: Callable[..., object]) -> bool:
    """Return True for a wrapper with `*args`, which may pass further arguments to its function."""
    if not hasattr(function, "__wrapped__"):
        return False
    try:
        outer = signature_of(function, follow_wrapped=False)
    except ValueError:  # It is implemented in C, like `functools.cache`.
        return False
    return any(each.kind is each.VAR_POSITIONAL for each in outer.parameters.values())
