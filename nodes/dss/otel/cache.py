"""Spans for cache calls and load functions.

Keys are not recorded, because they often contain secrets, such as Django's session ids.
"""

import inspect
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final

from opentelemetry import context, trace
from opentelemetry.trace import Span, SpanKind

from dss.client.cache.cache import Cache, key_list
from dss.client.cache.cached import Cached
from dss.client.sync.cache import Cache as BlockingCache
from dss.otel import spans
from dss.otel.spans import Function, Patch, Scope, Wrap, is_enabled, sdk_scope, traced

_HIT: Final = "dss.cache.hit"
_BATCH_SIZE: Final = "db.operation.batch.size"
_MISS: Final = sentinel("_MISS")


def patches() -> Iterator[Patch]:
    """Yield a wrapper for each public method of the cache."""
    special: dict[str, Wrap] = {
        "get": _get,
        "get_many": _get_many,
        "get_or_load": _get_or_load,
        "entry": _call("entry", lambda span, entry: span.set_attribute(_HIT, entry is not None)),
        "claim": _call("claim", lambda span, entry: span.set_attribute(_HIT, bool(entry.version))),
        "set_many": _call("set_many", lambda span, ok: span.set_attribute(_BATCH_SIZE, len(ok))),
    }
    plain = {name: _call(method.__name__) for name, method in spans.public_calls(Cache)}
    for name, wrap in (plain | special).items():
        yield Cache, name, wrap
    yield Cache, "_incr_existing", _call("incr")
    # The blocking client reads the near cache and calls load functions in the caller's thread.
    yield BlockingCache, "get", _blocking_get
    yield BlockingCache, "get_or_load", _blocking_get_or_load
    yield Cached, "__call__", _rebinding
    yield Cached, "forget", _rebinding


def _rebinding(method: Function) -> Function:
    """Look up the cache's methods again, for a function that was decorated before tracing began."""

    def call(self: Cached[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        cache = getattr(self._get_or_load, "__self__", None)
        if isinstance(cache, Cache | BlockingCache):
            self._get_or_load, self._delete = cache.get_or_load, cache.delete
        return method(self, *args, **kwargs)

    return call


def _start(operation: str) -> Span:
    return spans.start_database_call(operation, "cache")


def _call(operation: str, on_result: Callable[[Span, Any], None] | None = None) -> Wrap:
    return traced(lambda _: _start(operation), on_result)


def _get(get: Function) -> Function:
    async def call(self: Cache, key: str, default: Any = None, **options: Any) -> Any:
        if not is_enabled():
            return await get(self, key, default, **options)
        span = _start("get")
        with sdk_scope(span):
            value = await get(self, key, _MISS, **options)
            span.set_attribute(_HIT, value is not _MISS)
        return default if value is _MISS else value

    return call


def _blocking_get(get: Function) -> Function:
    def call(self: BlockingCache, key: str, default: Any = None, **options: Any) -> Any:
        if not is_enabled():
            return get(self, key, default, **options)
        span = _start("get")
        with sdk_scope(span):
            value = get(self, key, _MISS, **options)
            span.set_attribute(_HIT, value is not _MISS)
        return default if value is _MISS else value

    return call


def _get_many(get_many: Function) -> Function:
    async def call(self: Cache, keys: Iterable[str], **options: Any) -> Any:
        if not is_enabled():
            return await get_many(self, keys, **options)
        keys = key_list(keys)
        span = _start("get_many")
        with sdk_scope(span):
            found = await get_many(self, keys, **options)
            span.set_attributes({_BATCH_SIZE: len(keys), "dss.cache.hit_count": len(found)})
        return found

    return call


class _Lookup:
    """The span of one `get_or_load` call, which is a hit unless the caller runs its own load."""

    def __init__(self) -> None:
        self.span = _start("get_or_load")
        self._context = trace.set_span_in_context(self.span, context.get_current())
        self._loaded = False

    def _load_scope(self) -> Scope:
        self._loaded = True
        self.span.set_attribute(_HIT, False)
        span = spans.start("load cache", SpanKind.INTERNAL, {}, self._context)
        return Scope(trace.set_span_in_context(span, self._context), span, spans.record_exception)

    def load(self, function: Callable[[], Any]) -> Any:
        with self._load_scope():
            return function()

    async def load_async(self, function: Callable[[], Any]) -> Any:
        with self._load_scope():
            value = function()
            return await value if inspect.isawaitable(value) else value

    def found(self, value: Any) -> Any:
        self.span.set_attribute(_HIT, not self._loaded)
        return value


def _get_or_load(get_or_load: Function) -> Function:
    async def call(self: Cache, key: str, load: Callable[[], Any], **options: Any) -> Any:
        if not is_enabled():
            return await get_or_load(self, key, load, **options)
        lookup = _Lookup()
        with sdk_scope(lookup.span):
            traced_load = partial(lookup.load_async, load)
            return lookup.found(await get_or_load(self, key, traced_load, **options))

    return call


def _blocking_get_or_load(get_or_load: Function) -> Function:
    def call(self: BlockingCache, key: str, load: Callable[[], Any], **options: Any) -> Any:
        if not is_enabled():
            return get_or_load(self, key, load, **options)
        lookup = _Lookup()
        with sdk_scope(lookup.span):
            return lookup.found(get_or_load(self, key, partial(lookup.load, load), **options))

    return call
