"""Converts a task's JSON arguments and result to their annotated types, for `convert=True`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any, get_type_hints

from dss.base.errors import Invalid
from dss.client.json_text import convert


class ArgumentConverter:
    """Converts the JSON arguments of one task function to the types of its annotations."""

    def __init__(
        self, name: str, function: Callable[..., Any], signature: inspect.Signature
    ) -> None:
        self._name = name
        self._function = function
        self._signature = signature

    @cached_property
    def _types(self) -> dict[str, Any]:
        """Resolve the annotations on first use: they may name types that are defined later."""
        try:
            return get_type_hints(self._function, include_extras=True)
        except (NameError, TypeError) as error:
            raise Invalid(
                f"task {self._name!r}: convert=True needs annotations that resolve at run time, so "
                f"define or import their types at the top level of the module: {error}"
            ) from None

    def convert(
        self, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Return the converted arguments. Raise Invalid if one does not match its annotation."""
        bound = self._signature.bind(*args, **kwargs)
        for name, value in bound.arguments.items():
            wanted = self._types.get(name, Any)
            kind = self._signature.parameters[name].kind
            if kind is inspect.Parameter.VAR_POSITIONAL:
                wanted = tuple[wanted, ...]  # type: ignore[valid-type]
            elif kind is inspect.Parameter.VAR_KEYWORD:
                wanted = dict[str, wanted]  # type: ignore[valid-type]
            try:
                bound.arguments[name] = convert(value, wanted)
            except Exception as error:  # a dataclass's `__post_init__` may raise anything
                raise Invalid(f"task {self._name!r}, argument {name!r}: {error}") from None
        return bound.args, bound.kwargs

    def convert_result(self, value: Any) -> Any:
        """Return the converted result. Raise Invalid if it does not match the annotation."""
        wanted = self._types.get("return", Any)
        try:
            return convert(value, wanted)
        except Exception as error:
            raise Invalid(f"task {self._name!r}, result: {error}") from None
