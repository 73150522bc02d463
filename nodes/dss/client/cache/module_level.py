"""`dss.client.cached`: the `cached` decorator for functions that are defined before `connect`."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from dss.base.errors import Invalid
from dss.client import open_clients
from dss.client.cache.cache import Cache
from dss.client.cache.cached import Cached, CacheSpec
from dss.client.checks import Duration


def _default_cache() -> Cache:
    for entry in open_clients.of_loop(asyncio.get_running_loop()):
        cache: Cache | None = entry.cache()
        if cache is not None:
            return cache
    raise Invalid(
        "a @cached function needs a client, and none is connected on this event loop: call it "
        "inside `async with connect(…)`, or connect when the application starts. In a test, "
        "run the application's lifespan, as `with TestClient(app)` does"
    )


def cached[**P, T](
    key: str,
    *,
    ttl: Duration | None = None,
    stale: Duration = 0,
    tags: Iterable[str] = (),
    type: Any = None,
    load_time: Duration = 10,
    ignore: Iterable[str] = (),
    cache_none: bool | Duration = False,
    stale_if_error: bool = False,
    cache: Callable[[], Cache] | None = None,
) -> Callable[[Callable[P, Awaitable[T]]], Cached[P, Awaitable[T]]]:
    """Return a decorator like `Cache.cached`, which finds its client when the function is called.

    Args:
        cache: returns the cache to use, such as `lambda: app.state.dss.cache`. The default is the
            cache of the oldest open client on the caller's event loop.

    Example:
        @cached("item/{item_id}", ttl=60)
        async def item(item_id: int) -> dict[str, int]:
            return {"id": item_id}

        print(item.key(7))
    """
    if cache is not None and not callable(cache):
        raise Invalid("cache is a function that returns the cache: cache=lambda: client.cache")
    find = cache or _default_cache
    spec = CacheSpec.of(
        key, tags, ignore, ttl=ttl, stale=stale, type=type, load_time=load_time,
        cache_none=cache_none, stale_if_error=stale_if_error,
    )  # fmt: skip

    async def get_or_load(key: str, load: Callable[[], Any], **options: Any) -> Any:
        return await find().get_or_load(key, load, **options)

    async def delete(key: str) -> bool:
        return await find().delete(key)

    return lambda function: Cached(function, spec, get_or_load, delete, cache)
