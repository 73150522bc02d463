"""`client.cache`: the cache API of the asyncio client."""

import inspect
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, Unpack, overload

from dss.base.errors import Conflict, Invalid, NotFound, TooLarge
from dss.base.limits import (
    BATCH_ITEMS_MAX,
    NAME_BYTES_MAX,
)
from dss.base.redaction import redact_record
from dss.base.task_state import deletion_options
from dss.client.cache.cached import Cached, CacheSpec
from dss.client.cache.multi_key import SINGLE_READS_MAX, Request, checked, many, one_by_one
from dss.client.cache.near_cache import NearCache
from dss.client.cache.near_copies import MUTABLE
from dss.client.cache.request_ids import IdempotentWrites
from dss.client.cache.requests import NO_LIMITS, OUTAGE_ERRORS, CacheLimits, CacheRequests
from dss.client.cache.single_flight import LoadOptions, Loads, checked_tags
from dss.client.cache.values import (
    Entry,
    NotNone,
    Stored,
    TypeMismatch,
    check_ttl,
    decoded,
    entry_of,
    stored_by_caller,
    stored_plain,
    value_of,
    version_number,
)
from dss.client.cache.waits import Waits
from dss.client.checks import Duration, check_wait
from dss.client.clock import now_s
from dss.client.keywords import LoadKeywords
from dss.client.transport.channel import Channel

_NOTHING: Final = sentinel("_NOTHING")
_TTL_FROM: Final = ("now", "created")
_log = logging.getLogger("dss.client")
_log.addFilter(redact_record)  # a cache key may contain a session id


class Cache:
    """The cluster's cache. bytes and str values are returned unchanged, and others go through JSON.

    Pass `type`, such as a dataclass or a pydantic model, to decode a JSON value to that type. A
    value that does not match it counts as a miss. Every duration is seconds or a `timedelta`.

    Example:
        await client.cache.set("price/42", {"eur": 7}, ttl=60)
        assert await client.cache.get("price/42") == {"eur": 7}
        await client.cache.delete("price/42")
    """

    def __init__(
        self, channel: Channel, limits: CacheLimits = NO_LIMITS, near: NearCache | None = None
    ) -> None:
        self._requests = CacheRequests(channel, limits, near)
        self.near = near
        """The near cache (an in-process cache of values that were read), or None if it is off."""
        self._copies = None if near is None else near.copies
        self._writes = IdempotentWrites(self._requests)
        self._waits = Waits(self._requests)
        self.loads = Loads(self._requests)
        """Coordinates this client's single-flight loads for `get_or_load`. It is exposed so that
        the blocking client can call the load function in the caller's thread.
        """

    # --- one value ------------------------------------------------------------------------

    @overload
    async def get(self, key: str, default: Any = None, *, type: None = None) -> Any: ...

    @overload
    async def get[T](self, key: str, default: None = None, *, type: type[T]) -> T | None: ...

    @overload
    async def get[D, T](self, key: str, default: D, *, type: type[T]) -> T | D: ...

    @overload
    async def get(self, key: str, default: Any = None, *, type: Any = None) -> Any: ...

    async def get(self, key: str, default: Any = None, *, type: Any = None) -> Any:
        """Return the most recently stored value of `key`, or `default` on a miss."""
        copies = self._copies
        if copies is not None and type is None:
            if now_s() < copies.until_s or copies.refresh_deadline():
                value = copies.shared.get(key, MUTABLE)
                if value is not MUTABLE:
                    return value
            copy = copies.find(key)
            if copy is not None:
                return copy.read(None)
        try:
            status, body = await self._requests.read(key)
            if status != 404:
                if type is None:
                    return value_of(body["value"], body["content_type"])
                return await decoded(value_of, type, body["value"], body["content_type"])
        except TypeMismatch as mismatch:
            _log.debug("cache key %r counts as a miss: %s", key, mismatch)
        except OUTAGE_ERRORS as error:
            if not self._requests.limits.errors_are_misses:
                raise
            _log.debug("cache key %r counts as a miss: %s", key, error.message)
        return default

    @overload
    async def entry[T](self, key: str, *, type: type[T]) -> Entry[T] | None: ...

    @overload
    async def entry(self, key: str, *, type: Any = None) -> Entry | None: ...

    async def entry(self, key: str, *, type: Any = None) -> Entry | None:
        """Return the value with its version and remaining TTL, or None on a miss.

        A failed read always raises, even if the client was connected with `cache_on_error="miss"`.
        Callers use the result for conditional writes, so a failure must not look like a missing
        key.
        """
        status, body = await self._requests.read(key)
        if status != 404:
            try:
                return await decoded(entry_of, type, body)
            except TypeMismatch as mismatch:
                _log.debug("cache key %r counts as a miss: %s", key, mismatch)
        return None

    async def set(
        self,
        key: str,
        value: Any,
        *,
        ttl: Duration | None = None,
        if_version: str | int | None = None,
        claim: str | None = None,
        tags: Iterable[str] = (),
    ) -> str:
        """Store a value, and return its version (the ETag) once the backing store has it.

        Args:
            value: bytes and str are stored unchanged, and anything else as JSON. NaN and nested
                bytes raise ValueError or TypeError.
            ttl: seconds until the value expires, up to a year. None never expires, and 0 deletes.
            if_version: compare-and-swap: raise Conflict unless the current value has this version.
            claim: the id of the load lease that `claim()` gave you for this key. The write raises
                Conflict (`claim_ended`) if the id is empty, or if the key was written or deleted
                after the lease was granted.
            tags: up to 8 tags. Passing any one of them to `forget` invalidates the value.
        """
        if claim == "":
            raise Conflict(
                "claim_ended",
                f"cache key {key!r}: the claim is empty, so nothing was stored: there was a value, "
                "or another caller is loading it",
            )
        args: dict[str, Any] = {"key": key}
        if if_version is not None:
            args["if_match"] = [version_number(if_version)]
        ttl_ms = check_ttl(ttl)
        if ttl_ms == 0 and not claim:
            accept = () if if_version is not None else (404,)
            await self._requests.call("delete", args, accept)
            return ""
        if claim:
            args["claim"] = claim
        _add_value(args, stored_plain(value) or await stored_by_caller(value), ttl_ms, tags)
        return f'"{(await self._requests.call("set", args))[1]["version"]}"'

    async def add(
        self, key: str, value: Any, *, ttl: Duration | None = None, tags: Iterable[str] = ()
    ) -> bool:
        """Store a value only if the key has none. Return True if it was stored.

        If the response is lost, the call is retried and returns the first attempt's result. It
        raises Indeterminate if the nodes cannot tell whether that attempt was executed.
        """
        args: dict[str, Any] = {"key": key, "if_none_match": "*"}
        encoded = stored_plain(value) or await stored_by_caller(value)
        _add_value(args, encoded, check_ttl(ttl), tags)
        call = self._requests.call if args.get("ttl_ms") == 0 else self._writes.call
        return (await call("set", args, (412,)))[0] != 412

    async def delete(self, key: str) -> bool:
        """Delete a key. Return False if it had no value."""
        return (await self._requests.call("delete", {"key": key}, (404,)))[0] != 404

    async def touch(self, key: str, ttl: Duration | None) -> bool:
        """Set a new TTL in seconds, or remove it with None. Return False if the key is missing."""
        ttl_ms = check_ttl(ttl)
        if ttl_ms == 0:
            return await self.delete(key)
        return (await self._requests.call("touch", {"key": key, "ttl_ms": ttl_ms}, (404,)))[
            0
        ] != 404

    async def incr(
        self, key: str, by: int = 1, *, ttl: Duration | None = None, ttl_from: str = "now"
    ) -> int:
        """Add `by` to a 64-bit counter atomically, and return the sum. A missing key counts as 0.

        A new counter is stored as text. To read it as an int, use `get(key, type=int)`. If the
        response is lost, the call is retried and counts once. It raises Indeterminate if the nodes
        cannot tell whether the first attempt was executed.

        Args:
            ttl: seconds until the counter expires. None keeps its current expiry.
            ttl_from: with "created", `ttl` applies only when the counter is created, which gives a
                fixed window for rate limiting. With "now", every call resets the TTL.
        """
        if ttl_from not in _TTL_FROM:
            raise Invalid(f'ttl_from is "now" or "created", not {ttl_from!r:.60}')
        args: dict[str, Any] = {"key": key, "delta": by}
        ttl_ms = check_ttl(ttl)
        if ttl_ms is not None:
            args["ttl_ms"] = ttl_ms
            if ttl_from != "now":
                args["ttl_from"] = ttl_from
        return int((await self._writes.call("incr", args))[1]["value"])

    async def _incr_existing(self, key: str, by: int) -> int | None:
        """Increment a counter without changing its TTL. Return None if the key is missing.

        The Django cache backend needs this variant, which never creates the counter.
        """
        status, body = await self._writes.call(
            "incr", {"key": key, "delta": by, "create": False}, (404,)
        )
        return None if status == 404 else int(body["value"])

    # --- single-flight loading ------------------------------------------------------------

    @overload
    async def get_or_load[T](
        self,
        key: str,
        load: Callable[[], NotNone | Awaitable[NotNone]],
        *,
        type: type[T],
        **options: Unpack[LoadKeywords],
    ) -> T: ...

    @overload
    async def get_or_load[T](
        self,
        key: str,
        load: Callable[[], object],
        *,
        type: type[T],
        **options: Unpack[LoadKeywords],
    ) -> T | None: ...

    @overload
    async def get_or_load(
        self,
        key: str,
        load: Callable[[], Any],
        *,
        type: Any = None,
        **options: Unpack[LoadKeywords],
    ) -> Any: ...

    async def get_or_load(
        self,
        key: str,
        load: Callable[[], Any],
        *,
        ttl: Duration | None = None,
        stale: Duration = 0,
        tags: Iterable[str] = (),
        type: Any = None,
        load_time: Duration = 10,
        cache_none: bool | Duration = False,
        stale_if_error: bool = False,
    ) -> Any:
        """Return the cached value. On a miss, call `load`, store its result and return that.

        Loading is single-flight: one caller in the whole cluster loads, and the others wait for it,
        which prevents a cache stampede. The result is not stored if the key was written or deleted
        during the load.

        Args:
            load: a function or coroutine function without arguments.
            ttl: seconds for which the value is fresh.
            stale: for this many more seconds, the old value is served while one caller reloads it.
            tags: tags for the stored value, as for `set`.
            type: the type to decode the value to. A value that does not match it is reloaded.
            load_time: seconds, from 0.1 to 600, that a load may take. After that, a waiting caller
                starts its own load, in case the first caller has died or hangs. A caller waits at
                most twice this long.
            cache_none: store a result of None too: for `ttl` if True, or for this many seconds.
            stale_if_error: if a reload raises an exception during the `stale` period, log it and
                return the old value.
        """
        options = LoadOptions.of(key, ttl, stale, tags, type, load_time, cache_none, stale_if_error)
        entry, claim = await self.loads.find(options)
        if entry is not None and not claim:
            return entry.value
        try:
            with options.loading():
                value = load()
                if inspect.isawaitable(value):
                    value = await value
        except BaseException as error:
            self.loads.give_up(key, claim, error)
            return options.value_after(error, entry)
        return await self.loads.fill(options, claim, value)

    def cached[**P, T](
        self,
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
    ) -> Callable[[Callable[P, Awaitable[T]]], Cached[P, Awaitable[T]]]:
        """Return a decorator that caches a function's results with `get_or_load`.

        Args:
            key: a template over the function's arguments, such as "item/{item_id}" or
                "u/{user.id}".
            tags: templates for tags, such as ["shop/{shop}"]. If an argument appears in a tag but
                not in `key`, calls that differ only in that argument use the same cache key. They
                overwrite each other's cached result, but a call never returns another's result.
            type: the type to decode results to, instead of the function's return annotation.
            ignore: the arguments, possibly including `self`, that do not affect the result.
        """
        spec = CacheSpec.of(
            key, tags, ignore, ttl=ttl, stale=stale, type=type, load_time=load_time,
            cache_none=cache_none, stale_if_error=stale_if_error,
        )  # fmt: skip
        return lambda function: Cached(function, spec, self.get_or_load, self.delete)

    async def claim(
        self,
        key: str,
        *,
        wait: Duration | None = 10,
        load_time: Duration = 10,
        stale: Duration = 0,
        tags: Iterable[str] = (),
    ) -> Entry:
        """Return the cached value or, on a miss, acquire the exclusive right to load it.

        This right is called a load lease, and `get_or_load` is built on it. If you get the lease,
        the returned entry's `claim` field holds its id. Load the value and store it with
        `set(claim=...)`, or release the lease with `give_back`. If `wait` runs out while another
        caller is still loading the value, the entry's `claim` and `version` are both empty.

        Args:
            wait: seconds to wait for another caller's load. None waits without limit.
            load_time: seconds until the lease expires and another caller may load the value.
        """
        options = LoadOptions.of(key, tags=tags, load_time=load_time)
        options = options._replace(stale_ms=check_ttl(stale, "stale") or 0)
        body = await self.loads.claim(options, check_wait(wait))
        if body["version"]:
            return entry_of(body)
        return Entry(None, "", None, body["claim"])

    async def give_back(self, key: str, claim: str) -> None:
        """Release the exclusive right to load `key`, so that another caller can load it at once.

        No value is stored. `claim` is the id of your load lease: after
        `entry = await cache.claim(key)`, pass `entry.claim`.
        """
        if not claim:
            return
        await self._requests.call("claim_back", {"key": key, "claim": claim}, (404, 412))

    # --- waiting for values ---------------------------------------------------------------

    @overload
    async def wait_for[T](
        self, key: str, *, wait: Duration | None = None, after: str = "", type: type[T]
    ) -> Entry[T] | None: ...

    @overload
    async def wait_for(
        self, key: str, *, wait: Duration | None = None, after: str = "", type: Any = None
    ) -> Entry | None: ...

    async def wait_for(
        self, key: str, *, wait: Duration | None = None, after: str = "", type: Any = None
    ) -> Entry | None:
        """Wait until `key` has a value, and return its entry. Return None if `wait` runs out.

        A write wakes the caller, so there is no polling. The wait continues through node failures.

        Args:
            wait: seconds to wait. 0 reads once, and None waits without limit.
            after: the version of an earlier entry, to wait for a value with another version. The
                result is the latest value, so values in between may be skipped.
            type: the type to decode the value to. A value that does not match it is ignored.
        """
        return (await self.wait_for_any({key: after}, wait=wait, type=type)).get(key)

    @overload
    async def wait_for_any[T](
        self, keys: Iterable[str], *, wait: Duration | None = None, type: type[T]
    ) -> dict[str, Entry[T]]: ...

    @overload
    async def wait_for_any(
        self, keys: Iterable[str], *, wait: Duration | None = None, type: Any = None
    ) -> dict[str, Entry]: ...

    async def wait_for_any(
        self,
        keys: Iterable[str] | Mapping[str, str],
        *,
        wait: Duration | None = None,
        type: Any = None,
    ) -> dict[str, Entry]:
        """Wait until at least one key has a value, and return the entries of the keys found so far.

        The result is empty if `wait` runs out. `keys` can map each key to its `after` version, as
        for `wait_for`.
        """
        versions = {
            key: 0 if after == "" else version_number(after, "after")
            for key, after in versions_by_key(keys).items()
        }
        return await self._waits.wait_for_any(versions, check_wait(wait), type)

    # --- several keys ---------------------------------------------------------------------

    @overload
    async def get_many[T](self, keys: Iterable[str], *, type: type[T]) -> dict[str, T]: ...

    @overload
    async def get_many(self, keys: Iterable[str], *, type: Any = None) -> dict[str, Any]: ...

    async def get_many(self, keys: Iterable[str], *, type: Any = None) -> dict[str, Any]:
        """Return the values of these keys as a dict. Missing keys are left out.

        Args:
            type: the type to decode each value to. A value that does not match it is left out.
        """
        found: dict[str, Any] = {}
        listed = key_list(keys)
        starts = range(0, len(listed), BATCH_ITEMS_MAX)
        parts = [listed[start : start + BATCH_ITEMS_MAX] for start in reversed(starts)]
        while parts:
            part = parts.pop()
            try:
                results = (await self._requests.call("get_many", {"keys": part}))[1]["results"]
            except TooLarge:  # the values do not fit in one response
                if len(part) == 1:
                    raise
                middle = len(part) // 2
                parts += part[middle:], part[:middle]
                continue
            except OUTAGE_ERRORS as error:
                if not self._requests.limits.errors_are_misses:
                    raise
                _log.debug("cache keys count as misses: %s", error.message)
                continue
            values = await decoded(_values, type, results)
            found |= values
            if len(values) == len(results):
                continue
            left = [r["key"] for r in results if "value" not in r and r.get("code") != "not_found"]
            if not left:
                continue
            read = partial(self.get, default=_NOTHING, type=type)
            values = checked(await one_by_one(left, read, SINGLE_READS_MAX))
            found |= {key: value for key, value in values.items() if value is not _NOTHING}
        return found

    async def set_many(
        self, values: Mapping[str, Any], *, ttl: Duration | None = None, tags: Iterable[str] = ()
    ) -> dict[str, str]:
        """Store several values, not atomically, and return their versions by key.

        If any write fails, the first error is raised, and its `extra["failed"]` lists the failed
        keys.
        """
        given = checked_tags(tags)
        size = NAME_BYTES_MAX + sum(map(len, given))
        ttl_ms = check_ttl(ttl)
        encoded: dict[str, tuple[bytes, str] | Exception] = {}
        for key, value in values.items() if ttl_ms != 0 else ():
            try:
                encoded[key] = stored_plain(value) or await stored_by_caller(value)
            except Exception as error:  # Only this key fails.
                encoded[key] = error

        def stored_at(key: str) -> tuple[bytes, str]:
            if isinstance(result := encoded.get(key, (b"", "")), Exception):
                raise result
            return result

        async def alone(key: str) -> str:
            return await self.set(key, Stored(*stored_at(key)), ttl=ttl, tags=given)

        def item(key: str) -> tuple[dict[str, Any], int]:
            args: dict[str, Any] = {"key": key}
            _add_value(args, stored_at(key), ttl_ms, given)
            return args, len(args["value"]) + size

        if ttl_ms == 0:  # a TTL of 0 deletes, which `set_many` requests cannot do
            return checked(await one_by_one(list(values), alone))
        request = Request("set_many", "items", item, _version, alone, idempotent=False)
        return await many(self._requests, request, list(values))

    async def delete_many(self, keys: Iterable[str]) -> int:
        """Delete several keys, and return how many had a value.

        If any delete fails, the first error is raised, and its `extra["failed"]` lists the failed
        keys.
        """
        request = Request(
            "delete_many", "keys", lambda key: (key, 0), _deleted, self.delete, idempotent=True
        )
        return sum((await many(self._requests, request, key_list(keys))).values())

    # --- tags and prefixes ----------------------------------------------------------------

    async def forget(self, *tags: str) -> None:
        """Invalidate every value that was stored with one of these tags."""
        await self._requests.call("forget", {"tags": list(tags)})

    async def keys(self, prefix: str = "") -> AsyncIterator[str]:
        """Yield the keys with this prefix, in no order.

        This scans the whole backing store, so use it for inspection and not on a request path.
        """
        async for page in self._key_pages(prefix):
            for key in page:
                yield key

    def _key_pages(self, prefix: str) -> AsyncIterator[list[str]]:
        return (page["keys"] async for page in self._pages("keys", prefix))

    async def delete_prefix(self, prefix: str, *, keep_control_state: bool | None = None) -> int:
        """Delete the cached values with this prefix, and return how many keys were deleted.

        If `get_or_load` is loading such a key at that moment, its result is not stored.

        Args:
            keep_control_state: whether to spare task state, as `clear` does. By default it is
                spared unless the prefix names it, as `celery/revoked` does.
        """
        options = deletion_options(prefix, keep_control_state)
        deleted = 0
        async for page in self._pages("delete_prefix", prefix, **options):
            deleted += page["deleted"]
        return deleted

    async def _pages(self, op: str, prefix: str, **options: Any) -> AsyncIterator[dict[str, Any]]:
        """Yield each page of a paginated operation on a key prefix."""
        args = {"prefix": prefix, **options}
        while True:
            page = (await self._requests.call(op, args))[1]
            yield page
            if page["next"] is None:
                return
            args["after"] = page["next"]

    async def clear(self, *, keep_control_state: bool = True) -> int:
        """Delete every cached value in the cluster, and return how many keys were deleted.

        Args:
            keep_control_state: spare task state: results, revocations, chords, bindings, the last
                runs of schedules, the bodies of large tasks, and rate limiters. With False, revoked
                tasks can run, and others may never finish.
        """
        return await self.delete_prefix("", keep_control_state=keep_control_state)


def key_list(keys: Iterable[str]) -> list[str]:
    """Return the keys as a list. Raise Invalid for a single string, which is also an iterable."""
    if isinstance(keys, str | bytes | bytearray):
        raise Invalid(
            f"keys takes a list of strings, not one {type(keys).__name__}: [{keys!r:.60}]"
        )
    return list(keys)


def versions_by_key(keys: Iterable[str] | Mapping[str, str]) -> dict[str, str]:
    """Return the `keys` argument of `wait_for_any` as a dict, with "" for no version."""
    versions = dict(keys) if isinstance(keys, Mapping) else dict.fromkeys(key_list(keys), "")
    for key in versions:
        if not isinstance(key, str):
            raise Invalid(f"a cache key is a str, not {type(key).__name__}: {key!r:.60}")
    return versions


def _add_value(
    args: dict[str, Any], encoded: tuple[bytes, str], ttl_ms: int | None, tags: Iterable[str]
) -> None:
    """Add an encoded value with its TTL and tags to a request's arguments."""
    if ttl_ms is not None:
        args["ttl_ms"] = ttl_ms
    if given := checked_tags(tags):
        args["tags"] = given
    args["value"], args["content_type"] = encoded


def _values(results: list[dict[str, Any]], type: Any) -> dict[str, Any]:
    """Decode the values of a `get_many` response, except those that do not match `type`."""
    values = {}
    for result in results:
        if "value" in result:
            try:
                values[result["key"]] = value_of(result["value"], result["content_type"], type)
            except TypeMismatch as mismatch:
                _log.debug("cache key %r counts as a miss: %s", result["key"], mismatch)
    return values


def _deleted(result: dict[str, Any]) -> bool | None:
    return True if result["ok"] else False if result["code"] == NotFound.code else None


def _version(result: dict[str, Any]) -> str | None:
    return f'"{result["version"]}"' if result["ok"] else None
