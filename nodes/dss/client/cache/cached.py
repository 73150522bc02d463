"""The `cached` decorator: caches a function's results under keys built from its arguments.

Keys are readable: `item/{item_id}` becomes `item/7`. Separators inside an argument are
percent-encoded, so that an argument such as `7/price` cannot produce another call's key.
"""

from __future__ import annotations

import hashlib
import inspect
import logging
import re
import warnings
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from functools import partial, update_wrapper
from operator import attrgetter
from string import Formatter
from typing import Any, Final, Generic, NamedTuple, ParamSpec, TypeVar, overload
from urllib.parse import quote
from uuid import UUID

from dss.base.errors import Invalid
from dss.base.limits import CACHE_TAG_BYTES_MAX, CACHE_TAGS_MAX
from dss.base.names import fitting_key
from dss.client.cache.single_flight import LoadOptions, Variant
from dss.client.signatures import resolved, signature_of
from dss.client.typed_values.conversion import check_type

P = ParamSpec("P")
R = TypeVar("R", covariant=True)

_ENCODED: Final = re.compile(r"[^\w.-]")
_SEPARATOR: Final = re.compile(r"[^\w.%!-]")
"""Matches a character that can separate two fields of a key template, because it never occurs in a
percent-encoded argument.
"""
_KINDS: Final = "str, int, float, bool, None, Decimal, UUID, date, time or Enum"
_FIELD: Final = re.compile(r"[^\W\d]\w*(\.[^\W\d]\w*)*")
_RECEIVERS: Final = ("self", "cls")
_log = logging.getLogger("dss.client")


def key_text(name: str, value: Any) -> str:
    """Encode a function's argument as text for a cache key.

    7 and "7" give the same text, but None and "None" do not.

    Raises:
        Invalid: the argument's type has no stable text form.
    """
    if isinstance(value, Enum):
        value = value.value
    if value is None or isinstance(value, bool):
        return f"!{value}"
    if isinstance(value, date | datetime | time):
        value = value.isoformat()
    elif not isinstance(value, str | int | float | Decimal | UUID):
        raise Invalid(
            f"argument {name!r} is of type {type(value).__name__}, and a key is made of {_KINDS}: "
            f"name a part of it, as in {{{name.partition('.')[0]}.id}}, or leave it out by "
            f"ignore=[{name.partition('.')[0]!r}]"
        )
    return _ENCODED.sub(lambda found: quote(found[0], safe=""), str(value))


class Template(NamedTuple):
    """A key or tag template, with `{argument}` or `{argument.attribute}` fields."""

    text: str
    parts: tuple[tuple[str, str], ...]
    """Pairs of literal text and the field that follows it. The field may be empty."""

    @staticmethod
    def of(text: str) -> Template:
        """Parse a template, or raise Invalid."""
        try:
            found = list(Formatter().parse(text))
        except ValueError as error:
            raise Invalid(f"{text!r} is not a valid template: {error}") from None
        parts: list[tuple[str, str]] = []
        last, between = "", ""
        for before, field, form, conversion in found:
            between += before
            if field is not None and (form or conversion or not _FIELD.fullmatch(field)):
                raise Invalid(f"{text!r}: a field must be {{argument}} or {{argument.attribute}}")
            if field and last and not _SEPARATOR.search(between):
                raise Invalid(
                    f"{text!r}: {{{last}}} and {{{field}}} need a '/' or ':' between them, "
                    "or two different calls could have one key"
                )
            parts.append((before, field or ""))
            if field:
                last, between = field, ""
        return Template(text, tuple(parts))

    def fields(self) -> set[str]:
        """Return the template's fields, such as `user.id`."""
        return {field for _, field in self.parts if field}

    def names(self) -> set[str]:
        """Return the names of the arguments that the template uses, such as `user`."""
        return {field.partition(".")[0] for field in self.fields()}

    def fill(self, arguments: Mapping[str, Any], show: Callable[[str, Any], str]) -> str:
        """Return the template's text with each field replaced by `show(field, value)`.

        Raises:
            TypeError: a field's argument is missing from `arguments`.
        """
        text = ""
        for before, field in self.parts:
            text += before
            if field:
                name, _, attributes = field.partition(".")
                if name not in arguments:
                    raise TypeError(f"the key {self.text!r} needs the argument {name!r}")
                value = arguments[name]
                text += show(field, attrgetter(attributes)(value) if attributes else value)
        return text


class CacheSpec(NamedTuple):
    """The parsed arguments of the `cached` decorator."""

    key: Template
    tags: tuple[Template, ...]
    ignore: frozenset[str]
    more: Mapping[str, Any]
    """The keyword arguments that are passed on to `get_or_load`."""

    @staticmethod
    def of(key: str, tags: Iterable[str], ignore: Iterable[str], **more: Any) -> CacheSpec:
        """Parse and validate the decorator's arguments, or raise Invalid."""
        if not isinstance(key, str):
            raise Invalid(
                f"cached takes a key, not a {type(key).__name__}: write "
                '@client.cache.cached("item/{item_id}", ttl=60)'
            )
        for name, given in (("tags", tags), ("ignore", ignore)):
            if isinstance(given, str):
                raise Invalid(f"{name} takes a list of strings, not one str: [{given!r:.60}]")
        LoadOptions.of(key, **more)  # report bad options at decoration, and not at the first call
        return CacheSpec(Template.of(key), tuple(map(Template.of, tags)), frozenset(ignore), more)

    def tag_only_fields(self) -> Template:
        """Return a template of the `{argument}` fields that only the tag templates use.

        Arguments listed in `ignore` are left out. The remaining ones can change the function's
        result without changing its cache key.
        """
        fields = {field for tag in self.tags for field in tag.fields()} - self.key.fields()
        kept = sorted(field for field in fields if field.partition(".")[0] not in self.ignore)
        return Template.of("/".join(f"{{{field}}}" for field in kept))


class Cached(Generic[P, R]):
    """A function whose results are cached. `client.cache.cached(…)` creates one.

    Example:
        @client.cache.cached("item/{item_id}", ttl=60)
        async def item(item_id: int) -> dict[str, int]:
            return {"id": item_id}

        print(item.key(item_id=7))
    """

    def __init__(
        self,
        function: Callable[P, R],
        spec: CacheSpec,
        get_or_load: Callable[..., Any],
        delete: Callable[[str], Any],
    ) -> None:
        update_wrapper(self, function)
        self._function = function
        self._spec = spec
        self._get_or_load = get_or_load
        self._delete = delete
        self._receiver: tuple[Any, ...] = ()
        """The instance as a 1-tuple, if this is a bound method."""
        self._signature = signature_of(function)
        parameters = list(self._signature.parameters.values())
        self._bound_signature = self._signature.replace(parameters=parameters[1:])
        self._name: str = getattr(function, "__qualname__", repr(function))
        in_class = self._name.split(".")[-2:-1] not in ([], ["<locals>"])
        self._is_class_method = in_class and [each.name for each in parameters[:1]] == ["cls"]
        self._tag_only = spec.tag_only_fields()
        self._logged: set[str] = set()
        _check_arguments(self._name, self._signature, spec)
        self._result_type = _ResultType(self._name, function, spec.more.get("type"))
        if inspect.iscoroutinefunction(get_or_load):
            # `inspect.iscoroutinefunction` accepts any object with the attributes of a function.
            # Django, Starlette and unittest.mock use it to decide whether to await a call.
            for name in _FUNCTION_ATTRIBUTES:
                vars(self).setdefault(name, getattr(_coroutine_function, name))
            vars(self)["forget"] = partial(_forget_async, self)
        elif inspect.iscoroutinefunction(function):
            # Not an error: `key` and `forget` work, and so does a call that finds a cached value.
            warnings.warn(
                f"{self._name} is an async def, which the blocking client cannot await, so every "
                "cache miss raises TypeError: decorate it with a client of dss.client.connect",
                stacklevel=3,  # the line of the decorator
            )

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Return the cached result, or call the function and store its result."""
        given = (*self._receiver, *args)
        arguments = self._arguments(self._signature.bind(*given, **kwargs))
        decoded_as = self._result_type.get(given[:1])
        if self._tag_only.parts:
            text = self._tag_only.fill(arguments, self._tag_text)
            digest = hashlib.sha256(text.encode()).hexdigest()[:32]
            decoded_as = Variant(decoded_as, digest, self._on_conflict)
        options = {**self._spec.more, "type": decoded_as, "tags": self._tags(arguments)}
        load = partial(self._function, *given, **kwargs)
        return self._get_or_load(self._key(arguments), load, **options)  # type: ignore[no-any-return]

    def __get__(self, instance: Any, owner: Any = None) -> Cached[..., R]:
        if instance is None or self._receiver:
            return self
        method = object.__new__(type(self))
        vars(method).update(vars(self), _receiver=(instance,), __signature__=self._bound_signature)
        if "forget" in vars(self):
            vars(method)["forget"] = partial(_forget_async, method)
        return method

    def __reduce__(self) -> str | tuple[Any, ...]:
        """Pickle the cached function by name, like a plain function or a bound method."""
        if self._receiver:
            return getattr, (*self._receiver, self._name.rpartition(".")[2])
        return self._name

    def key(self, *args: Any, **kwargs: Any) -> str:
        """Return the cache key for a call. Arguments that are not in the key may be omitted."""
        given, signature = (*self._receiver, *args), self._signature
        # Since Python 3.13, `classmethod` does not call `__get__`, so `cls` is not passed here.
        if self._is_class_method and not any(map(inspect.isclass, given[:1])):
            signature = self._bound_signature
        return self._key(self._arguments(signature.bind_partial(*given, **kwargs)))

    # Without the first overload, pyright would take a blocking function that returns Any for an
    # asyncio one.
    @overload
    def forget(self: Cached[..., None], *args: Any, **kwargs: Any) -> bool: ...

    @overload
    def forget(
        self: Cached[..., Awaitable[Any]], *args: Any, **kwargs: Any
    ) -> Coroutine[Any, Any, bool]: ...

    @overload
    def forget(self, *args: Any, **kwargs: Any) -> bool: ...

    def forget(self, *args: Any, **kwargs: Any) -> Any:
        """Delete the cached result for these arguments. Return False if there was none.

        If you change the underlying data in a database, commit before you call this method.
        Otherwise a concurrent call may read the old data and cache it again.
        """
        return self._delete(self.key(*args, **kwargs))

    def _arguments(self, bound: inspect.BoundArguments) -> Mapping[str, Any]:
        bound.apply_defaults()
        return bound.arguments

    def _key(self, arguments: Mapping[str, Any]) -> str:
        return fitting_key(self._spec.key.fill(arguments, key_text))

    def _tags(self, arguments: Mapping[str, Any]) -> list[str]:
        """Return the cache tags for one call's result, with its arguments filled in.

        Each tag is returned in two spellings, with plain and with percent-encoded arguments, as far
        as the limits on tags allow. `Cache.forget` then invalidates the result with either
        spelling.
        """
        tags = [tag.fill(arguments, lambda _, value: f"{value}") for tag in self._spec.tags]
        for template in self._spec.tags:
            tag = template.fill(arguments, self._tag_text)
            if tag in tags:
                continue
            if len(tags) < CACHE_TAGS_MAX and len(tag.encode()) <= CACHE_TAG_BYTES_MAX:
                tags.append(tag)
            else:
                self._log_once(
                    f"the tag {template.text!r} can only be forgotten as an f-string spells it: a "
                    f"value has at most {CACHE_TAGS_MAX} tags of {CACHE_TAG_BYTES_MAX} bytes"
                )
        return tags

    def _tag_text(self, field: str, value: Any) -> str:
        """Encode a function argument as text for a cache tag, in the same way as for a cache key.

        If keys do not support the argument's type, log that once and encode `f"{value}"` instead.
        """
        try:
            return key_text(field, value)
        except Invalid:
            self._log_once(
                f"{{{field}}} in a tag is not a {_KINDS}, so its text may not identify it. "
                f"Name an attribute, as in {{{field}.id}}"
            )
            return key_text(field, f"{value}")

    def _on_conflict(self) -> None:
        self._log_once(
            f"calls that differ in {self._tag_only.text} keep replacing each other's result under "
            f"the key {self._spec.key.text!r}. Put {self._tag_only.text} into the key"
        )

    def _log_once(self, message: str) -> None:
        if message not in self._logged:
            self._logged.add(message)
            _log.warning("%s: %s", self._name, message)


async def _forget_async(function: Cached[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Stand in for `forget`, because Starlette's `BackgroundTasks` awaits only an `async def`."""
    return await Cached.forget(function, *args, **kwargs)


async def _coroutine_function(*args: Any, **kwargs: Any) -> Any:
    """Do nothing. `Cached` copies this function's attributes to look async to `inspect`."""


_FUNCTION_ATTRIBUTES: Final = (
    "__name__", "__code__", "__defaults__", "__kwdefaults__", "__annotations__"
)  # fmt: skip


def _check_arguments(name: str, signature: inspect.Signature, spec: CacheSpec) -> None:
    """Check the `cached` decorator's options against the parameters of the decorated function.

    Every parameter must appear in the key template, a tag template or `ignore`, and no other name
    may appear there. Raise Invalid otherwise, but only warn if `self` or `cls` is left out.
    """
    there = list(signature.parameters)
    named = spec.key.names().union(*(tag.names() for tag in spec.tags))
    unknown = sorted((named | spec.ignore) - {*there})
    if unknown:
        raise Invalid(
            f"{name} has no argument {unknown[0]!r}; it has: {', '.join(there) or 'none'}"
        )
    for index, each in enumerate(there):
        if each in named | spec.ignore:
            continue
        if index or each not in _RECEIVERS:
            raise Invalid(
                f"{name}: calls that differ in {each!r} would share the key {spec.key.text!r}. Put "
                f"{{{each}}} into it; or, if it does not change the result, ignore=[{each!r}]"
            )
        example = "self.id" if each == "self" else "cls.__name__"
        warnings.warn(
            f"{name}: calls that differ in {each!r} share the key {spec.key.text!r}, and get each "
            f"other's results. Put an attribute such as {{{example}}} into it; or, if it does not "
            f"change the result, ignore=[{each!r}]",
            stacklevel=4,  # the line of the decorator
        )


class _ResultType:
    """The type that a cached function's results are decoded to.

    This is the `cached` decorator's `type` option, or else the function's return annotation. If the
    annotation names a class that is not defined yet, it is resolved at the function's first call.
    """

    def __init__(self, name: str, function: Callable[..., Any], given: Any) -> None:
        self._name = name
        self._function = function
        self._type = given
        self._resolved = given is not None
        if not self._resolved:
            with suppress(NameError, ImportError):  # A lazy import may be part of a cycle.
                self._resolve({})

    def get(self, receiver: tuple[Any, ...]) -> Any:
        """Return the type that cached results are decoded to, or None if they need no conversion.

        Args:
            receiver: the cached method's `self` or `cls`, if any, in a tuple. If the return
                annotation names the method's own class, that class is found through `receiver`,
                because a class that is defined inside a function cannot be looked up by name.

        Raises:
            Invalid: the return annotation cannot be resolved, or JSON cannot be decoded to it.
        """
        if not self._resolved:
            owners = [each if inspect.isclass(each) else type(each) for each in receiver]
            path = self._name.split(".")
            bases = (base for owner in owners for base in owner.__mro__)
            try:
                self._resolve({base.__name__: base for base in bases if base.__name__ in path})
            except (NameError, ImportError) as error:
                raise Invalid(
                    f"{self._name}: its return annotation cannot be resolved ({error}). Import "
                    "that name at run time, or name another type by type=…"
                ) from None
        return self._type

    def _resolve(self, local_names: dict[str, Any]) -> None:
        hint = signature_of(self._function).return_annotation
        if hint is not None and hint is not inspect.Signature.empty:
            try:
                found = resolved(hint, self._function, local_names)
                check_type(found)
            except TypeError:
                raise Invalid(
                    f"{self._name}: results cannot be decoded to its return annotation {hint!r}. "
                    "Return what JSON can carry, such as a dataclass, or name a type by type=…"
                ) from None
            self._type = found
        self._resolved = True
