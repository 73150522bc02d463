"""`client.cache`: what programs ask of the cluster's cache."""

from __future__ import annotations

import inspect
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, ParamSpec, TypeVar

from dss.base.errors import Conflict, Invalid, NotFound, TooLarge
from dss.base.limits import NAME_BYTES_MAX, STREAM_OUTBOX_BYTES_MAX, VALUE_BYTES_MAX
from dss.client.cache.cached import Cached, How
from dss.client.cache.multi_key import Request, checked, many, one_by_one
from dss.client.cache.near_cache import NearCache
from dss.client.cache.near_copies import ANEW
from dss.client.cache.requests import NO_LIMITS, OUTAGE_ERRORS, CacheLimits, CacheRequests
from dss.client.cache.single_flight import Loads, Wanted, checked_tags
from dss.client.cache.values import (
    Entry,
    Misfit,
    check_ttl,
    entry_of,
    stored,
    value_of,
    version_number,
)
from dss.client.checks import check_wait
from dss.client.clock import now_s
from dss.client.queues.batches import slices
from dss.client.transport.channel import Channel

P = ParamSpec("P")
T = TypeVar("T")
READ_TOGETHER: Final = STREAM_OUTBOX_BYTES_MAX // VALUE_BYTES_MAX // 2
"""Values that are read so: a node hangs up on who leaves too much unread."""
_NOTHING: Final = object()
_TTL_FROM: Final = ("now", "created")
_log = logging.getLogger("dss.client")


class Cache:
    """The cluster's cache. bytes and str come back as they were put, anything else as plain JSON.

    `type` names what JSON is decoded to instead, such as a dataclass. A value that does not fit it
    counts as missing.

    Example:
        await client.cache.put("price/42", {"eur": 7}, ttl=60)
        assert await client.cache.get("price/42") == {"eur": 7}
        await client.cache.delete("price/42")
    """

    def __init__(
        self, channel: Channel, limits: CacheLimits = NO_LIMITS, near: NearCache | None = None
    ) -> None:
        self._requests = CacheRequests(channel, limits, near)
        self.near = near
        """Copies in this client's own memory."""
        self._copies = None if near is None else near.copies
        self.loads = Loads(self._requests)
        """For the blocking client, whose loads run in their caller's thread."""

    # --- one value ------------------------------------------------------------------------

    async def get(self, key: str, default: Any = None, *, type: Any = None) -> Any:
        """The last committed value of `key`, or `default` when there is none."""
        copies = self._copies
        if copies is not None and type is None:
            if now_s() < copies.until_s or copies.goes_on():
                value = copies.shared.get(key, ANEW)
                if value is not ANEW:
                    return value
            copy = copies.find(key)
            if copy is not None:
                return copy.read(None)
        try:
            status, body = await self._requests.read(key)
            if status != 404:
                return value_of(body["value"], body["content_type"], type)
        except Misfit as misfit:
            _log.debug("cache key %r counts as a miss: %s", key, misfit)
        except OUTAGE_ERRORS as error:
            if not self._requests.limits.errors_are_misses:
                raise
            _log.debug("cache key %r counts as a miss: %s", key, error.message)
        return default

    async def entry(self, key: str, *, type: Any = None) -> Entry | None:
        """The value with its version and the time it has left; None when there is none.

        An error is raised whatever `cache_on_error` says: what follows depends on the version.
        """
        status, body = await self._requests.read(key)
        if status != 404:
            try:
                return entry_of(body, type)
            except Misfit as misfit:
                _log.debug("cache key %r counts as a miss: %s", key, misfit)
        return None

    async def put(
        self,
        key: str,
        value: Any,
        *,
        ttl: float | None = None,
        if_version: str | int | None = None,
        claim: str | None = None,
        tags: Iterable[str] = (),
    ) -> str:
        """Store `value`; returns its version (the ETag) once main memory has it.

        Args:
            value: bytes and str travel as they are, anything else as JSON. Raises ValueError or
                TypeError for what JSON would change, such as NaN.
            ttl: seconds, up to a year; None keeps it until it is deleted, 0 deletes it.
            if_version: only while the value has this version. Raises Conflict when it has another.
            claim: an entry's, from `claim`: only if nobody has written or deleted the key since.
                Raises Conflict (`claim_ended`) otherwise, and if the entry had none.
            tags: it is gone as soon as one of them is forgotten. Up to 8.
        """
        if claim == "":
            raise Conflict(
                "claim_ended",
                f"cache key {key!r}: the claim is empty, so nothing was stored: there was a value, "
                "or somebody else is loading it",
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
        args |= _item(value, ttl_ms, tags)
        return f'"{(await self._requests.call("set", args))[1]["version"]}"'

    async def add(
        self, key: str, value: Any, *, ttl: float | None = None, tags: Iterable[str] = ()
    ) -> bool:
        """Store `value` only where there is none; whether it did."""
        args = {"key": key, "if_none_match": "*", **_item(value, check_ttl(ttl), tags)}
        return (await self._requests.call("set", args, (412,)))[0] != 412

    async def delete(self, key: str) -> bool:
        """Remove `key`; False when there was none."""
        return (await self._requests.call("delete", {"key": key}, (404,)))[0] != 404

    async def touch(self, key: str, ttl: float | None) -> bool:
        """Give a value another end, `ttl` seconds from now, or none; False: there is no value."""
        ttl_ms = check_ttl(ttl)
        if ttl_ms == 0:
            return await self.delete(key)
        return (await self._requests.call("touch", {"key": key, "ttl_ms": ttl_ms}, (404,)))[
            0
        ] != 404

    async def incr(
        self, key: str, by: int = 1, *, ttl: float | None = None, ttl_from: str = "now"
    ) -> int:
        """Add to a whole number of 64 bits, 0 when there is none; the sum.

        `get` returns a counter that `incr` created as a str: read it with `type=int`.

        Args:
            ttl: seconds that it has from now on; None: it keeps its end.
            ttl_from: "created": `ttl` counts from when the counter was made, and later calls leave
                its end alone. So it counts what happens within a window.
        """
        if ttl_from not in _TTL_FROM:
            raise Invalid(f'ttl_from is "now" or "created", not {ttl_from!r:.60}')
        args: dict[str, Any] = {"key": key, "delta": by}
        ttl_ms = check_ttl(ttl)
        if ttl_ms is not None:
            args["ttl_ms"] = ttl_ms
            if ttl_from != "now":
                args["ttl_from"] = ttl_from
        return int((await self._requests.call("incr", args))[1]["value"])

    async def _incr_existing(self, key: str, by: int) -> int | None:
        """Add to a counter and keep its TTL; return None if it is missing. For `dss.django`."""
        status, body = await self._requests.call(
            "incr", {"key": key, "delta": by, "create": False}, (404,)
        )
        return None if status == 404 else int(body["value"])

    # --- loaded when it is missing --------------------------------------------------------

    async def get_or_load(
        self,
        key: str,
        load: Callable[[], Any],
        *,
        ttl: float | None = None,
        stale: float = 0,
        tags: Iterable[str] = (),
        type: Any = None,
        load_time: float = 10,
    ) -> Any:
        """The value of `key`; where there is none, what `load` gives, which is then stored.

        One caller in the whole cluster loads it, and the others wait for that. What it loaded is
        not stored if the key was written or deleted meanwhile. None is not stored, nor an error.

        Args:
            load: a function or a coroutine function without arguments.
            ttl: seconds until it is loaded again.
            stale: for so many seconds more, one caller loads it while others get the old value.
            type: what to decode it to. A value that does not fit any more is loaded again.
            load_time: seconds until a waiter takes over from a loader that has died or hangs, 0.1
                to 600. A caller waits twice as long at most.
        """
        wanted = Wanted.of(key, ttl, stale, tags, type, load_time)
        entry, claim = await self.loads.find(wanted)
        if entry is not None:
            return entry.value
        try:
            with wanted.loading():
                value = load()
                if inspect.isawaitable(value):
                    value = await value
        except BaseException as error:
            self.loads.give_up(key, claim, error)
            raise
        return await self.loads.fill(wanted, claim, value)

    def cached(
        self,
        key: str,
        *,
        ttl: float | None = None,
        stale: float = 0,
        tags: Iterable[str] = (),
        type: Any = None,
        load_time: float = 10,
        ignore: Iterable[str] = (),
    ) -> Callable[[Callable[P, Awaitable[T]]], Cached[P, Awaitable[T]]]:
        """A decorator: `get_or_load` around a function, with a key made of its arguments.

        Args:
            key: such as "item/{item_id}"; `{user.id}` names an attribute.
            tags: likewise, such as ["shop/{shop}"]. Calls that differ only in a tag's argument
                never share a result, but they replace each other's under the one key.
            type: what to decode results to, instead of the function's return annotation.
            ignore: arguments that do not change the result, `self` among them.
        """
        how = How.of(key, tags, ignore, ttl=ttl, stale=stale, type=type, load_time=load_time)
        return lambda function: Cached(function, how, self.get_or_load, self.delete)

    async def claim(
        self,
        key: str,
        *,
        wait: float | None = 10,
        load_time: float = 10,
        stale: float = 0,
        tags: Iterable[str] = (),
    ) -> Entry:
        """`get_or_load` by hand: the value, or the right to load it.

        With a `claim` in the entry, load the value and `put` it with that claim, or give it back by
        `give_back`. Without one and without a `version`, somebody else has been loading it for all
        of `wait`.

        Args:
            wait: seconds to wait for somebody else's load; None: as long as it takes.
            load_time: seconds until others may load it.
        """
        wanted = Wanted.of(key, tags=tags, load_time=load_time)
        wanted = wanted._replace(stale_ms=check_ttl(stale, "stale") or 0)
        body = await self.loads.claim(wanted, check_wait(wait))
        if body["version"]:
            return entry_of(body)
        return Entry(None, "", None, body["claim"])

    async def give_back(self, key: str, claim: str) -> None:
        """Nothing is put with this claim: the next one may load the value at once."""
        if not claim:
            return
        await self._requests.call("claim_back", {"key": key, "claim": claim}, (404, 412))

    # --- many -----------------------------------------------------------------------------

    async def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """The values of those that there are, by key."""
        found: dict[str, Any] = {}
        parts = [*slices(_key_list(keys))][::-1]
        while parts:
            part = parts.pop()
            try:
                results = (await self._requests.call("get_many", {"keys": part}))[1]["results"]
            except TooLarge:  # for one answer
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
            found |= {
                r["key"]: value_of(r["value"], r["content_type"]) for r in results if "value" in r
            }
            left = [r["key"] for r in results if "value" not in r and r.get("code") != "not_found"]
            values = checked(
                await one_by_one(left, lambda key: self.get(key, _NOTHING), READ_TOGETHER)
            )
            found |= {key: value for key, value in values.items() if value is not _NOTHING}
        return found

    async def put_many(
        self, values: Mapping[str, Any], *, ttl: float | None = None, tags: Iterable[str] = ()
    ) -> dict[str, str]:
        """Store all, each for itself; their versions by key.

        If some fail, the first one's error is raised, and its `extra["failed"]` has their keys.
        """
        given = checked_tags(tags)
        size = NAME_BYTES_MAX + sum(map(len, given))

        def alone(key: str) -> Awaitable[str]:
            return self.put(key, values[key], ttl=ttl, tags=given)

        def item(key: str) -> tuple[dict[str, Any], int]:
            args = {"key": key, **_item(values[key], check_ttl(ttl), given)}
            return args, len(args["value"]) + size

        if ttl == 0:  # it deletes
            return checked(await one_by_one(list(values), alone))
        request = Request("set_many", "items", item, _version, alone, again=False)
        return await many(self._requests, request, list(values))

    async def delete_many(self, keys: Iterable[str]) -> int:
        """Remove all; how many there were. Errors are told as by `put_many`."""
        request = Request(
            "delete_many", "keys", lambda key: (key, 0), _deleted, self.delete, again=True
        )
        return sum((await many(self._requests, request, _key_list(keys))).values())

    # --- groups ---------------------------------------------------------------------------

    async def forget(self, *tags: str) -> None:
        """From now on, nobody reads a value that was put with one of these tags."""
        await self._requests.call("forget", {"tags": list(tags)})

    async def keys(self, prefix: str = "") -> AsyncIterator[str]:
        """All that begin so, read a page at a time, in no order. For looking, not for programs: the
        whole main memory is gone through."""
        async for page in self._pages("keys", prefix):
            for key in page["keys"]:
                yield key

    async def delete_prefix(self, prefix: str) -> int:
        """Delete all keys with this prefix, and invalidate their running loads; how many."""
        return sum([int(page["deleted"]) async for page in self._pages("delete_prefix", prefix)])

    async def _pages(self, op: str, prefix: str) -> AsyncIterator[dict[str, Any]]:
        """The answers for all keys that begin so."""
        args = {"prefix": prefix}
        while True:
            page = (await self._requests.call(op, args))[1]
            yield page
            if page["next"] is None:
                return
            args["after"] = page["next"]

    async def clear(self) -> int:
        """Remove all keys of the whole cluster; how many."""
        return await self.delete_prefix("")


def _key_list(keys: Iterable[str]) -> list[str]:
    """Raises Invalid for one str or bytes, whose characters would be taken for keys."""
    if isinstance(keys, str | bytes | bytearray):
        raise Invalid(f"keys takes a list of texts, not one {type(keys).__name__}: [{keys!r:.60}]")
    return list(keys)


def _item(value: Any, ttl_ms: int | None, tags: Iterable[str]) -> dict[str, Any]:
    """The arguments that say what is stored, and for how long."""
    args: dict[str, Any] = {}
    if ttl_ms is not None:
        args["ttl_ms"] = ttl_ms
    if given := checked_tags(tags):
        args["tags"] = given
    args["value"], args["content_type"] = stored(value)
    return args


def _deleted(result: dict[str, Any]) -> bool | None:
    return True if result["ok"] else False if result["code"] == NotFound.code else None


def _version(result: dict[str, Any]) -> str | None:
    return f'"{result["version"]}"' if result["ok"] else None
