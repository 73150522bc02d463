"""Carries a task's arguments and result with their annotated types, for `convert=True`."""

from __future__ import annotations

import builtins
import inspect
import operator
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, reduce
from types import SimpleNamespace, UnionType
from typing import Any, Final, NamedTuple, get_args, get_type_hints

import msgspec

from dss.base.errors import Invalid
from dss.client.pydantic_models import cached_by_type
from dss.client.signatures import signature_of
from dss.client.typed_values import codec
from dss.client.typed_values.comparison import Altered
from dss.client.typed_values.conversion import contains_model

_SENTINEL: Final = getattr(builtins, "sentinel", ())  # new in Python 3.15


class _Argument(NamedTuple):
    """One argument of a call."""

    key: str
    """The key of its hints, such as `args.0` or `kwargs.user`."""
    parameter: str
    value: Any


@cached_by_type  # `with_options` creates a task for each send.
def _model_parameters(function: Callable[..., Any]) -> list[str]:
    """Return the names of the parameters whose annotations contain a pydantic model."""
    found = []
    names = getattr(inspect.unwrap(function), "__globals__", {})
    for name, parameter in signature_of(function).parameters.items():
        # Another parameter's annotation may exist only for type checkers.
        alone = SimpleNamespace(__annotations__={name: parameter.annotation})
        with suppress(Exception):  # An annotation can be any expression.
            if contains_model(get_type_hints(alone, names)[name]):
                found.append(name)
    return found


def _without_sentinels(annotation: Any) -> Any:
    """Turn `int | MISSING` into `int`. A sentinel has no JSON form, so it is never sent."""
    if not isinstance(annotation, UnionType):
        return annotation
    members = [each for each in get_args(annotation) if not isinstance(each, _SENTINEL)]
    return (
        reduce(operator.or_, members)
        if 0 < len(members) < len(get_args(annotation))
        else annotation
    )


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
            types = get_type_hints(self._function, include_extras=True)
        except (NameError, ImportError, TypeError) as error:
            raise Invalid(
                f"task {self._name!r}: convert=True needs annotations that resolve at run time, so "
                f"define or import their types at the top level of the module: {error}"
            ) from None
        return {name: _without_sentinels(annotation) for name, annotation in types.items()}

    def encode(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the fields of a message for a call that matches the signature.

        Raises:
            Invalid: an argument does not match its annotation, or would arrive changed.
            TypeError, ValueError: an argument has no JSON form.
        """
        values = []
        hints = {}
        for key, parameter, value in self._arguments(args, kwargs):
            try:
                encoded = codec.encode(value, self._types.get(parameter, Any), parameter)
            except (codec.Mismatch, Altered) as error:
                raise self._invalid(f"argument {parameter!r}", error) from None
            values.append(encoded.data)
            if encoded.hints is not None:
                hints[key] = encoded.hints
        fields: dict[str, Any] = {"args": tuple(values[: len(args)])}
        if kwargs:
            fields["kwargs"] = dict(zip(kwargs, values[len(args) :], strict=True))
        if hints:
            fields["dss_hints"] = hints
        return fields

    def decode(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], hints: Mapping[str, Any]
    ) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Return a message's arguments. Raise Invalid if one does not match its annotation."""
        values = []
        for key, parameter, data in self._arguments(args, kwargs):
            wanted = self._types.get(parameter, Any)
            try:
                value = codec.decode(data, hints.get(key), wanted)
            except Exception as error:  # a dataclass's `__post_init__` may raise anything
                raise self._invalid(f"argument {parameter!r}", error) from None
            values.append(value)
            # Not an error: a field that this release has removed looks the same as a new one.
            for loss in codec.ignored_fields(data, hints.get(key), wanted, value):
                codec.warn_once(
                    f"task {self._name!r}, argument {parameter!r}: {loss}. To leave such a call "
                    'for a newer worker, use a model with extra="forbid"'
                )
        keywords = dict(zip(kwargs, values[len(args) :], strict=True))
        bound = self._signature.bind(*values[: len(args)], **keywords)
        return bound.args, bound.kwargs

    def encode_result(self, value: Any) -> codec.Encoded:
        """Encode a return value. Raise TypeError or ValueError if it has no JSON form."""
        try:
            return codec.encode(value, self._types.get("return", Any), "result")
        except (codec.Mismatch, Invalid):
            # The task has succeeded. `decode_result` reports the mismatch to the caller.
            return codec.Encoded(value)
        except codec.Lossy as error:  # A refusal would turn a finished task into a dead letter.
            codec.warn_once(f"task {self._name!r}: its result arrives changed: {error}")
            text, hints = codec.encode_untyped(value)
            return codec.Encoded(msgspec.Raw(text), hints)

    def decode_result(self, data: Any, hints: Any) -> Any:
        """Return a stored result. Raise Invalid if it does not match the annotation."""
        wanted = self._types.get("return", Any)
        try:
            return codec.decode(data, hints, wanted)
        except Exception as error:
            raise self._invalid("result", error) from None

    def warn_about_models(self) -> None:
        """Log a warning for each model in the signature of a task that has no `convert=True`."""
        if "pydantic" in sys.modules:
            for name in _model_parameters(self._function):
                codec.warn_once(
                    f"task {self._name!r}: argument {name!r} is annotated with a pydantic model, "
                    "but arrives as a dict. Register the task with convert=True"
                )

    def _arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Iterator[_Argument]:
        parameters = self._signature.parameters
        ordered = list(parameters.values())
        position = 0
        for index, value in enumerate(args):
            parameter = ordered[position]
            if parameter.kind is not parameter.VAR_POSITIONAL:
                position += 1
            yield _Argument(f"args.{index}", parameter.name, value)
        for keyword, value in kwargs.items():
            parameter = parameters.get(keyword, ordered[-1])
            if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.VAR_POSITIONAL):
                parameter = ordered[-1]  # `**kwargs` takes the keyword.
            yield _Argument(f"kwargs.{keyword}", parameter.name, value)

    def _invalid(self, subject: str, error: Exception) -> Invalid:
        return Invalid(f"task {self._name!r}, {subject}: {error}")
