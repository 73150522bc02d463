"""The `cached` decorator: caches a function's results under keys built from its arguments.

Keys are readable: `item/{item_id}` becomes `item/7`. Separators inside an argument are
percent-encoded, so that an argument such as `7/price` cannot produce another call's key. Calls that
differ but have one key, such as those for 7 and "7", are told apart by call_identity.py.
"""

import asyncio
import concurrent.futures
import hashlib
import inspect
import logging
import re
import warnings
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from datetime import date, datetime, time
from enum import Enum
from functools import partial, update_wrapper
from operator import attrgetter
from string import Formatter
from typing import Any, Final, NamedTuple, overload
from urllib.parse import quote

from dss.base.errors import Invalid
from dss.base.limits import CACHE_TAG_BYTES_MAX, CACHE_TAGS_MAX
from dss.base.names import fitting_key
from dss.client import open_clients
from dss.client.cache.call_identity import (
    KEY_TYPES,
    annotated_class_name,
    bound_values,
    class_name,
    describe_constants,
    omitted_from_field,
)
from dss.client.cache.single_flight import LoadOptions, Variant
from dss.client.errors import Closed
from dss.client.signatures import is_decorated, resolved, signature_of
from dss.client.typed_values.conversion import check_type

_ENCODED: Final = re.compile(r"[^\w.-]")
_SEPARATOR: Final = re.compile(r"[^\w.%!-]")
"""Matches a character that can separate two fields of a key template, because it never occurs in a
percent-encoded argument. The exception is `~`, which `Cached._digest` handles.
"""
_KINDS: Final = "str, int, float, bool, None, Decimal, UUID, date, time or Enum"
_FIELD: Final = re.compile(r"[^\W\d]\w*(\.[^\W\d]\w*)*")
_RECEIVERS: Final = frozenset(("self", "cls"))
_NOT_STORED: Final = {"ttl": 0, "stale": 0, "cache_none": False, "stale_if_error": False}
"""The options with which `get_or_load` does not store its result."""
LOOP_CHECK_S: Final = 1.0
"""How often a thread that waits for an event loop checks that the loop still runs."""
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
    elif not isinstance(value, KEY_TYPES):
        raise Invalid(
            f"argument {name!r} is of type {type(value).__name__}, and a key is made of {_KINDS}: "
            f"name a part of it, as in {{{name.partition('.')[0]}.id}}, or pass a str that "
            f"identifies it. If it does not change the result, ignore=[{name.partition('.')[0]!r}]"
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
                    hint = ": pass the class first" if name == "cls" else ""
                    raise TypeError(f"the key {self.text!r} needs the argument {name!r}{hint}")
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

    def names(self) -> set[str]:
        """Return the names of the arguments that the key or a tag uses."""
        return self.key.names().union(*(tag.names() for tag in self.tags))

    def tag_only_fields(self) -> Template:
        """Return a template of the `{argument}` fields that only the tag templates use.

        Arguments listed in `ignore` are left out. The remaining ones can change the function's
        result without changing its cache key.
        """
        fields = {field for tag in self.tags for field in tag.fields()} - self.key.fields()
        kept = sorted(field for field in fields if field.partition(".")[0] not in self.ignore)
        return Template.of("/".join(f"{{{field}}}" for field in kept))


class Cached[**P, R]:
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
        find_cache: Callable[[], object] | None = None,
    ) -> None:
        update_wrapper(self, function)
        self._function = function
        self._spec = spec
        self._get_or_load = get_or_load
        self._delete = delete
        self._find_cache = find_cache or partial(getattr, delete, "__self__", None)
        """Returns the cache that `delete` uses, or None if that depends on the event loop."""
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
        self._may_inject = bool(spec.ignore - _RECEIVERS) and is_decorated(function)
        bound = bound_values(function)
        _check_arguments(self._name, self._signature, bound, spec)
        self._bound = {name: bound[name] for name in bound.keys() & _RECEIVERS}
        """The `self` or `cls` that a template may name although it is not an argument."""
        self._constants = describe_constants({n: bound[n] for n in bound.keys() - spec.ignore})
        annotated = {each.name: annotated_class_name(function, each) for each in parameters}
        self._fields = [
            _Field(field, name, attributes, annotated.get(name, ""))
            for field in sorted(spec.key.fields() | self._tag_only.fields())
            for name, *attributes in [field.split(".")]
            if name not in spec.ignore
        ]
        self._is_awaited_def = False
        """True for a `def` function on the asyncio client, whose callers must still await it."""
        self._result_type = _ResultType(self._name, function, spec.more.get("type"))
        if inspect.iscoroutinefunction(get_or_load):
            _mark_async(self)
            vars(self)["forget"] = _Forget(self)
            layers = (function, inspect.unwrap(function))
            self._is_awaited_def = not any(map(inspect.iscoroutinefunction, layers))
        elif inspect.iscoroutinefunction(function):
            # Not an error: `key` and `forget` work, and so does a call that finds a cached value.
            warnings.warn(
                f"{self._name} is an async def, which the blocking client cannot await, so every "
                "cache miss raises TypeError: decorate it with a client of dss.client.connect",
                stacklevel=3,  # the line of the decorator
            )

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Return the cached result, or call the function and store its result."""
        if self._is_awaited_def and not self._can_await():
            raise Invalid(
                f"{self._name} is cached with the asyncio client, so its result must be awaited on "
                "the event loop. In `def` code, use cache.cached of dss.client.sync.connect()"
            )
        given = (*self._receiver, *args)
        arguments = self._arguments(self._bind(given, kwargs))
        whole_key = self._spec.key.fill(arguments, key_text)
        key = fitting_key(whole_key)
        digest = self._digest(arguments, is_shortened=key != whole_key)
        variant = Variant(self._result_type.get(given[:1]), digest, self._on_conflict)
        options = {**self._spec.more, "type": variant, **self._tag_options(arguments)}
        load = partial(self._function, *given, **kwargs)
        return self._get_or_load(key, load, **options)  # type: ignore[no-any-return]

    def __get__(self, instance: Any, owner: Any = None) -> Cached[..., R]:
        if instance is None or self._receiver:
            return self
        method = object.__new__(type(self))
        vars(method).update(vars(self), _receiver=(instance,), __signature__=self._bound_signature)
        if "forget" in vars(self):
            vars(method)["forget"] = _Forget(method)
        return method

    def __reduce__(self) -> str | tuple[Any, ...]:
        """Pickle the cached function by name, like a plain function or a bound method."""
        if self._receiver:
            return getattr, (*self._receiver, self._name.rpartition(".")[2])
        return self._name

    def key(self, *args: Any, **kwargs: Any) -> str:
        """Return the cache key for a call. Arguments that are not in the key may be omitted."""
        given, signature = (*self._receiver, *args), self._signature
        # `classmethod` does not call `__get__`, so `cls` is not passed here.
        if self._is_class_method and not any(map(inspect.isclass, given[:1])):
            signature = self._bound_signature
        arguments = self._arguments(signature.bind_partial(*given, **kwargs))
        return fitting_key(self._spec.key.fill(arguments, key_text))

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

        With the asyncio client, await the call. In a thread without an event loop, such as that of
        a `def` handler, it blocks instead.
        """
        return self._delete(self.key(*args, **kwargs))

    def _bind(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> inspect.BoundArguments:
        """Match a call with the parameters. An inner decorator may supply the ignored ones."""
        if not self._may_inject:
            return self._signature.bind(*args, **kwargs)
        bound = self._signature.bind_partial(*args, **kwargs)
        parameters = list(self._signature.parameters.values())
        has_room = any(
            each.name not in bound.arguments
            for each in parameters[len(args) :]
            if each.kind < each.VAR_POSITIONAL
        )
        for parameter, value in zip(parameters, args if has_room else (), strict=False):
            is_ignored = parameter.name in self._spec.ignore - _RECEIVERS
            if is_ignored and annotated_class_name(self._function, parameter) not in map(
                class_name, type(value).__mro__
            ):
                raise Invalid(
                    f"{self._name}: a decorator may supply the ignored {parameter.name!r}, so the "
                    "key cannot be built from positional arguments. Pass them by keyword, or put "
                    "that decorator above the one that caches"
                )
        return bound

    def _arguments(self, bound: inspect.BoundArguments) -> Mapping[str, Any]:
        bound.apply_defaults()
        return {**self._bound, **bound.arguments}

    def _digest(self, arguments: Mapping[str, Any], *, is_shortened: bool) -> str:
        """Return a digest of what identifies a call besides its key, or "" if the key suffices."""
        template = self._spec.key
        omitted = [self._constants, *(field.omitted(arguments) for field in self._fields)]
        if "~" in template.text or (is_shortened and "#" in template.text):
            # An argument can contain the separator `~`, and a shortened key ends with `#` and a
            # hash. Such a key could also be split into other arguments.
            texts = template.fill(arguments, lambda field, value: f"({key_text(field, value)})")
            if is_shortened or texts.count("~") > template.text.count("~"):
                omitted.append(texts)
        if not (self._tag_only.parts or any(omitted)):
            return ""
        text = self._tag_only.fill(arguments, _tag_text) + (repr(omitted) if any(omitted) else "")
        return hashlib.sha256(text.encode()).hexdigest()[:32]

    def _tag_options(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Return the options of `get_or_load` that give one call's result its tags.

        Each tag has two spellings, with plain and with percent-encoded arguments, so that
        `Cache.forget` invalidates the result with either. If the limits on tags do not allow both,
        the result is not stored, because `Cache.forget` could miss it.
        """
        plain = [tag.fill(arguments, lambda _, value: f"{value}") for tag in self._spec.tags]
        encoded = [tag.fill(arguments, _tag_text) for tag in self._spec.tags]
        further = [tag for tag in dict.fromkeys(encoded) if tag not in plain]
        is_too_long = any(len(tag.encode()) > CACHE_TAG_BYTES_MAX for tag in further)
        if further and (is_too_long or len(plain + further) > CACHE_TAGS_MAX):
            self._log_once(
                f"a result is not cached, because its tags and their percent-encoded forms exceed "
                f"{CACHE_TAGS_MAX} tags of {CACHE_TAG_BYTES_MAX} bytes. Use fewer or shorter tags"
            )
            return {"tags": plain, **_NOT_STORED}
        return {"tags": plain + further}

    def _client_loops(self) -> list[asyncio.AbstractEventLoop]:
        """Return the event loops, running or not, that have a client for this function."""
        cache = self._find_cache()
        return [
            loop
            for loop in open_clients.client_loops()
            if cache is None or any(each.cache() is cache for each in open_clients.of_loop(loop))
        ]

    def _can_await(self) -> bool:
        """Return True on an event loop, or if the caller can run the client's own loop."""
        if asyncio._get_running_loop() is not None:  # noqa: SLF001
            return True
        loops = self._client_loops()
        return bool(loops) and not any(loop.is_running() for loop in loops)

    def _check_running_loop(self) -> None:
        """Raise if only other event loops have a client. `def` code here could drop a coroutine."""
        running = asyncio._get_running_loop()  # noqa: SLF001
        if running is not None and (loops := self._client_loops()) and running not in loops:
            error = Invalid if self._find_cache() is None else Closed
            raise error(
                f"the client of {self._name} belongs to another event loop: connect in this one, "
                "or use dss.client.sync, which works everywhere"
            )

    def _on_conflict(self) -> None:
        if self._tag_only.parts:
            difference, remedy = self._tag_only.text, self._tag_only.text
        else:
            difference = "an argument's class or time zone, or in a closure's variable,"
            remedy = "that difference"
        self._log_once(
            f"calls that differ in {difference} keep replacing each other's result under the key "
            f"{self._spec.key.text!r}. Put {remedy} into the key; or, if it does not change the "
            "result, list its name in ignore"
        )

    def _log_once(self, message: str) -> None:
        if message not in self._logged:
            self._logged.add(message)
            _log.warning("%s: %s", self._name, message)


class _Field(NamedTuple):
    """A field of a template that identifies a call, such as `{user.id}`."""

    text: str
    name: str
    attributes: list[str]
    annotated: str
    """The name of the class that the argument is annotated with, or ""."""

    def omitted(self, arguments: Mapping[str, Any]) -> str:
        """Describe what the field's text omits of a call's argument."""
        try:
            return omitted_from_field(arguments[self.name], self.attributes, self.annotated)
        except TypeError:
            raise _unidentified(self.text) from None


def _tag_text(field: str, value: Any) -> str:
    """Encode an argument as for a key or, if keys do not support its type, as an f-string does."""
    with suppress(Invalid):
        return key_text(field, value)
    if f"{value}" == object.__repr__(value):  # No other process could spell its address.
        raise _unidentified(field)
    return key_text(field, f"{value}")


def _unidentified(field: str) -> Invalid:
    return Invalid(
        f"{{{field}}} in a tag is not a {_KINDS}, so its text may not identify it. Name an "
        f"attribute, as in {{{field}.id}}"
    )


class _Forget:
    """The `forget` of the asyncio client. It blocks in a thread that cannot await it.

    This is not a subclass of `partial`, whose `__call__` a further `partial` would bypass.
    """

    def __init__(self, function: Cached[..., Any]) -> None:
        self._function = function
        self.__name__ = "forget"
        _mark_async(self)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        function = self._function
        if function._can_await():  # noqa: SLF001
            function._check_running_loop()  # noqa: SLF001
            return Cached.forget(function, *args, **kwargs)
        loops = [loop for loop in function._client_loops() if loop.is_running()]  # noqa: SLF001
        if len(loops) > 1:
            raise Invalid(
                "nothing was forgotten, because several event loops have a client: await forget on "
                "one of them, or pass cache= to the decorator"
            )
        if loops:
            # An attribute in the key may query a database, so it must not be read on the loop.
            deletion = Cached.forget(function, *args, **kwargs)
            future = asyncio.run_coroutine_threadsafe(deletion, loops[0])
            while loops[0].is_running() and not future.done():
                concurrent.futures.wait([future], LOOP_CHECK_S)
            if not future.cancel():
                return future.result()
        raise Invalid(
            "the result may still be cached, because no event loop runs this function's client. "
            "Connect when the application starts, or call cache.delete(function.key(…)) with "
            "dss.client.sync"
        )


def _mark_async(target: object) -> None:
    """Make `inspect.iscoroutinefunction` accept a callable, by giving it a function's attributes.

    Django, Starlette and unittest.mock use that test to decide whether to await a call.
    """
    for name in _FUNCTION_ATTRIBUTES:
        vars(target).setdefault(name, getattr(_coroutine_function, name))


async def _coroutine_function(*args: Any, **kwargs: Any) -> Any:
    """Do nothing. `_mark_async` copies this function's attributes."""


_FUNCTION_ATTRIBUTES: Final = (
    "__name__", "__code__", "__defaults__", "__kwdefaults__", "__annotations__"
)  # fmt: skip


def _check_arguments(
    name: str, signature: inspect.Signature, bound: Mapping[str, Any], spec: CacheSpec
) -> None:
    """Check the `cached` decorator's options against the decorated function, or raise Invalid.

    Every parameter must appear in the key template, a tag template or `ignore`. So must a `self`
    among the function's `bound` values. The other bound values may appear in `ignore`.
    """
    there = list(signature.parameters)
    named = spec.names() | spec.ignore
    unknown_fields = spec.names() - {*there, *(bound.keys() & _RECEIVERS)}
    if unknown := sorted(unknown_fields | (spec.ignore - {*there, *bound})):
        raise Invalid(
            f"{name} has no argument {unknown[0]!r}; it has: {', '.join(there) or 'none'}"
        )
    for each in (*there, *(bound.keys() & {"self"})):
        if each not in named:
            field = {"self": "self.id", "cls": "cls.__name__"}.get(each, each)
            raise Invalid(
                f"{name}: calls that differ in {each!r} would share the key {spec.key.text!r}. Put "
                f"{{{field}}} into it; or, if it does not change the result, ignore=[{each!r}]"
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
