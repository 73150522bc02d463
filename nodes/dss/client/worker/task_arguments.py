"""Checks a task's arguments, and carries them and its result with their annotated types."""

import inspect
import operator
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, reduce
from types import NoneType, UnionType
from typing import Any, Final, NamedTuple, get_args

import msgspec

from dss.base.errors import Invalid
from dss.client.json_text import json_text
from dss.client.signatures import is_decorated, resolved, signature_of
from dss.client.typed_values import codec
from dss.client.typed_values.comparison import Altered
from dss.client.typed_values.conversion import check_type, is_plain_type
from dss.client.typed_values.reflection import JSON_TYPES, SCALARS, declared_by, has_named_fields
from dss.client.typed_values.subclasses import narrowed

_ONLY_JSON: Final = codec.Hints(digest="json")
"""What the lack of hints means: text was sent as a str, and not as another member of a union."""
_PLAIN_JSON: Final = "If the task expects plain JSON, register it with convert=False"


class _Parameter(NamedTuple):
    """A parameter of a task's function, or its result."""

    name: str
    kind: Any = Any
    problem: str = ""
    """Why the annotation cannot be used, so that only JSON is accepted."""
    is_certain: bool = True
    """False if a decorator may pass the argument to another parameter."""


class _Binding(NamedTuple):
    """The parameters that get the arguments of calls with these positions and keywords."""

    positions: int
    keywords: tuple[str, ...]
    parameters: list[_Parameter]
    hint_keys: list[str]


class ArgumentConverter:
    """Converts the arguments and the result of one task function to and from JSON."""

    def __init__(self, name: str, function: Callable[..., Any]) -> None:
        self._name = name
        self._function = function
        self.signature = signature_of(function)
        self._last: _Binding | None = None

    @classmethod
    def of_result(cls, function: Callable[..., Any]) -> ArgumentConverter:
        """Return a converter of only a function's results. It does not keep the function alive."""
        converter = cls("", lambda: None)
        converter._result = cls("", function)._result
        return converter

    @classmethod
    def of_type(cls, kind: type) -> ArgumentConverter:
        """Return a converter of only results, which have this class."""
        converter = cls("", lambda: None)
        converter._result = _Parameter("result", kind)
        return converter

    # --- annotations ------------------------------------------------------------------------

    @cached_property
    def _parameters(self) -> dict[str, _Parameter]:
        """Resolve the annotations on first use: they may name types that are defined later."""
        return {
            name: self._parameter(name, each.annotation, is_optional=each.default is None)
            for name, each in self.signature.parameters.items()
        }

    @cached_property
    def _result(self) -> _Parameter:
        return self._parameter("result", self.signature.return_annotation)

    def _parameter(self, name: str, annotation: Any, *, is_optional: bool = False) -> _Parameter:
        if annotation is inspect.Parameter.empty:
            return _Parameter(name)
        try:
            kind = _without_sentinels(resolved(annotation, self._function))
            kind = kind | None if is_optional and kind is not Any else kind
            check_type(kind)
        except (NameError, ImportError) as error:
            advice = "define or import its types at the top level of the module"
            return _Parameter(name, Any, f"its annotation does not resolve ({error}): {advice}")
        except Exception:  # An annotation can be any expression.
            advice = "use a dataclass or a model, or pass an id"
            return _Parameter(name, Any, f"JSON cannot be converted to {annotation}: {advice}")
        return _Parameter(name, kind)

    @cached_property
    def arguments_run_user_code(self) -> bool:
        """True if converting the arguments may run validators or serializers."""
        return not all(is_plain_type(each.kind) for each in self._parameters.values())

    @cached_property
    def result_runs_user_code(self) -> bool:
        """True if converting the result may run validators or serializers."""
        return not is_plain_type(self._result.kind)

    # --- arguments --------------------------------------------------------------------------

    def check(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> _Binding:
        """Match a call with the function's parameters, or raise Invalid."""
        binding = self._last
        keywords = tuple(kwargs)
        if binding is None or binding.positions != len(args) or binding.keywords != keywords:
            try:
                binding = self._last = self._bind(len(args), keywords)  # Binding is slow.
            except TypeError as error:
                raise Invalid(f"task {self._name}{self.signature}: {error}") from None
        return binding

    def _bind(self, count: int, keywords: tuple[str, ...]) -> _Binding:
        named = dict.fromkeys(keywords)
        try:
            bound = self.signature.bind(*range(count), **named)
        except TypeError:
            # A decorator may supply some arguments, and may have parameters of its own.
            outer = signature_of(self._function, follow_wrapped=False)
            outer.bind(*range(count), **named)
            inner = {name: None for name in keywords if name not in outer.parameters}
            bound = self.signature.bind_partial(*range(count), **inner)
        is_certain = not (is_decorated(self._function) and self._may_be_shifted(bound))
        parameters = []
        by_keyword: dict[str, _Parameter] = {}
        for name, given in bound.arguments.items():
            parameter = self._parameters[name]
            if isinstance(given, dict):  # `**kwargs`
                by_keyword |= dict.fromkeys(given, parameter)
            elif given is None:
                by_keyword[name] = parameter
            else:
                repeats = len(given) if isinstance(given, tuple) else 1  # `*args` is a tuple.
                parameters += [parameter._replace(is_certain=is_certain)] * repeats
        parameters += (by_keyword.get(name, _Parameter(name)) for name in keywords)
        keys = [f"args.{index}" for index in range(count)] + [f"kwargs.{name}" for name in keywords]
        return _Binding(count, keywords, parameters, keys)

    def _may_be_shifted(self, bound: inspect.BoundArguments) -> bool:
        """Return True if a decorator may supply the first parameter, and not a later one."""
        empty = [
            each
            for each in self.signature.parameters.values()
            if each.name not in bound.arguments and each.kind < each.VAR_POSITIONAL
        ]
        if not empty:
            return False
        # What a decorator supplies, such as a session, usually has no convertible annotation.
        first = next(iter(self._parameters.values()))
        required = [self._parameters[each.name] for each in empty if each.default is each.empty]
        return first.kind is Any or any(each.kind is not Any for each in required)

    def encode(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the fields of a call's message.

        Raises:
            Invalid: an argument does not match the signature, or would arrive changed.
            TypeError, ValueError: an argument has no JSON form.
        """
        binding = self.check(args, kwargs)
        values = [*args, *kwargs.values()]
        hints = {}
        for index, parameter in enumerate(binding.parameters):
            value = values[index]
            kind = parameter.kind
            if type(value) in SCALARS and (kind is Any or kind is type(value)):
                continue
            try:
                values[index], own_hints = _encode(value, parameter)
            except (codec.Mismatch, Altered) as error:
                advice = "" if parameter.is_certain else ". Pass it by keyword"
                found = f"this {type(value).__name__} is not valid: " * isinstance(
                    error, codec.Mismatch
                )
                raise self._invalid(parameter, f"{found}{error}{advice}") from None
            except (TypeError, ValueError) as error:
                error.add_note(f"This is argument {parameter.name!r} of task {self._name!r}.")
                raise
            if own_hints is not None:
                hints[binding.hint_keys[index]] = msgspec.to_builtins(own_hints)
        fields: dict[str, Any] = {"task": self._name, "args": values[: len(args)]}
        if kwargs:
            fields["kwargs"] = dict(zip(kwargs, values[len(args) :], strict=True))
        if hints:
            fields["dss_hints"] = hints
        return fields

    def decode(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], hints: Mapping[str, Any]
    ) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Return a message's arguments as they were sent, or raise Invalid."""
        binding = self.check(args, kwargs)
        values = [*args, *kwargs.values()]
        for index, parameter in enumerate(binding.parameters):
            own_hints = hints.get(binding.hint_keys[index])
            kind = parameter.kind
            is_json = kind is Any or kind is type(values[index]) or not parameter.is_certain
            if own_hints is None and is_json:
                continue
            try:
                values[index] = _decode(values[index], own_hints, kind)
            except codec.Mismatch as error:
                raise self._invalid(parameter, str(error)) from None
        return values[: len(args)], dict(zip(kwargs, values[len(args) :], strict=True))

    def advice_for(self, error: BaseException) -> str:
        """Return the remedy if a task seems to have failed because it expects plain JSON."""
        if isinstance(error, TypeError | AttributeError):
            text = str(error)
            for parameter in self._parameters.values():
                for cls in set(declared_by(parameter.kind).classes) - JSON_TYPES:
                    if cls.__name__ in text or "must be str" in text:
                        return (
                            f". Argument {parameter.name!r} has its annotated type. {_PLAIN_JSON}"
                        )
        return ""

    # --- results ----------------------------------------------------------------------------

    def encode_result(self, value: Any) -> codec.Encoded:
        """Encode a return value. Raise TypeError or ValueError if it has no JSON form."""
        kind = self._result.kind
        if type(value) in (int, bool, NoneType) and (kind is Any or kind is type(value)):
            return codec.Encoded(value)
        if type(value) not in JSON_TYPES and (encoded := codec.encode_familiar(value, kind)):
            return encoded  # A familiar shape has no subclass to narrow.
        with suppress(Exception):  # Without that, `encode` refuses the subclass.
            value = narrowed(value, kind) if has_named_fields(kind) else value
        try:
            return _encode(value, self._result)
        except (codec.Mismatch, Altered) as error:
            # The task has succeeded, so only `decode_result` fails. The JSON of an invalid value
            # is withheld if it could have fields that the annotation does not name.
            hints = codec.Hints(refusal=f"{error!s:.500}")
            if has_named_fields(kind):
                return codec.Encoded(None, hints)
            text = json_text(value, "result")
            is_untyped = declared_by(kind).has_any and not self._result.problem
            return codec.Encoded(
                msgspec.Raw(text) if is_untyped or b"{" not in text else None, hints
            )

    def decode_result(self, data: Any, hints: Any, *, convert: bool) -> Any:
        """Return a stored result, or raise Invalid if it cannot arrive as it was returned."""
        if not convert and (data is not None or hints is None):
            return data
        kind = self._result.kind if convert else Any
        try:
            return _decode(data, hints, kind)
        except codec.Mismatch as error:
            raise self._invalid(self._result, f"the task has succeeded, but {error}") from None

    def restore_result(self, data: Any, hints: Any) -> Any:
        """Do as `decode_result` for a workflow's step, but raise `codec.Mismatch`."""
        kind = self._result.kind
        if hints is None and (kind is Any or (kind is type(data) and kind in SCALARS)):
            return data
        return _decode(data, hints, kind)

    def _invalid(self, parameter: _Parameter, problem: str) -> Invalid:
        subject = "result" if parameter is self._result else f"argument {parameter.name!r}"
        return Invalid(f"task {self._name!r}, {subject}: {problem}. {_PLAIN_JSON}")


def _encode(value: Any, parameter: _Parameter) -> codec.Encoded:
    if parameter.is_certain and not parameter.problem:
        return codec.encode(value, parameter.kind, parameter.name)
    try:
        if any(True for _ in codec.outermost_records(value)):
            raise Altered("it would arrive as a dict")
        return codec.encode(value, Any, parameter.name)
    except TypeError as error:
        if declared_by(parameter.kind).covers(value):
            return codec.encode(value, parameter.kind, parameter.name)
        raise Altered(parameter.problem or str(error)) from None


def _decode(data: Any, hints: Any, kind: Any) -> Any:
    if hints is None and not has_named_fields(kind) and declared_by(kind).has_union:
        hints = _ONLY_JSON
    return codec.decode(data, hints, kind)


def _without_sentinels(annotation: Any) -> Any:
    """Turn `int | MISSING` into `int`. A sentinel has no JSON form, so it is never sent."""
    if not isinstance(annotation, UnionType):
        return annotation
    members = [each for each in get_args(annotation) if not isinstance(each, sentinel)]
    return (
        reduce(operator.or_, members)
        if 0 < len(members) < len(get_args(annotation))
        else annotation
    )
