"""Single-flight loading: one caller in the whole cluster loads a missing value.

The first caller to miss gets the key's load lease (`claim` in the API), loads the value and stores
it. The others wait: one per client at the key's home, and the rest here, behind that one. A write
or delete of the key ends the lease, so that a value loaded before it is not stored.

If the loader is cancelled, killed, late or invalidated, one waiter takes over. If the load itself
produces nothing to store (an exception, None), the waiters load concurrently instead: the next load
would probably end the same way, and they must not queue up for one failure each.

The load itself runs in its caller's task or thread (cache.py, sync/cache.py).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from dss.base.errors import Conflict, DssError, Indeterminate, Invalid, TooLarge
from dss.base.limits import WAIT_MS_MAX
from dss.client.cache.requests import OUTAGE_ERRORS, CacheRequests
from dss.client.cache.values import Entry, TypeMismatch, check_ttl, entry_of, stored, value_of
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE
from dss.client.transport.older_nodes import OlderNode

LOAD_S_MIN: Final = 0.1
LOAD_S_MAX: Final = 600.0
LOAD_TIMES_WAITED: Final = 2
"""A caller waits this many times `load_time`: for a loader that has died, and for its successor."""
LOADS_AWAITED_MAX: Final = 3
"""Completed loads that a caller waits for. A key that is invalidated faster than it can be loaded
would otherwise serve its callers one by one."""
_VARIANT: Final = "; dss-variant="
"""The content type parameter that carries `Variant.digest`."""
_NOT_STORED: Final = ("claim_ended", "feature_level")
"""The error codes for a key that changed during the load, and for a node that is too old."""
_log = logging.getLogger("dss.client")
_running: Final[ContextVar[tuple[set[str], ...]]] = ContextVar("dss_loads", default=())
"""The keys of the loads that enclose the running code. Each is in a set that is emptied when its
load ends, because a task that the load has started keeps a copy of the context."""


class Variant(NamedTuple):
    """Passed as `type` for a result that depends on more than its key.

    The digest is stored with the value, and a value with another digest counts as missing. The key
    does not change, so deleting it invalidates every variant.
    """

    type: Any
    digest: str
    on_conflict: Callable[[], None]
    """Called when the key holds another variant."""


class _Outcome(Enum):
    """What the waiters in this client learn from the caller that they waited for."""

    COMPLETED = auto()
    """A value was stored, or invalidated before it could be."""
    ABANDONED = auto()
    """The caller was cancelled or is late."""
    FAILED = auto()
    """There is no value to wait for."""


class LoadOptions(NamedTuple):
    """The validated options of one `get_or_load` call."""

    key: str
    ttl_ms: int | None
    """How long the value is fresh."""
    stale_ms: int
    """How much longer the old value is served while one caller reloads it."""
    load_ms: int
    """The duration of the load lease."""
    tags: list[str]
    type: Any
    """The type to decode the value to. None returns it as it was stored."""
    variant: Variant | None = None

    @staticmethod
    def of(
        key: str,
        ttl: float | None = None,
        stale: float = 0,
        tags: Iterable[str] = (),
        type: Any = None,
        load_time: float = 10,
    ) -> LoadOptions:
        """Convert the public arguments, which are in seconds, or raise Invalid."""
        ttl_ms, stale_ms = check_ttl(ttl), check_ttl(stale, "stale") or 0
        if stale_ms:
            if not ttl_ms:
                raise Invalid("stale needs a ttl, after which the stale period starts")
            check_ttl((ttl_ms + stale_ms) / 1_000, "ttl and stale together")
        if not LOAD_S_MIN <= load_time <= LOAD_S_MAX:
            low, high = LOAD_S_MIN, LOAD_S_MAX
            raise Invalid(f"load_time is {low:g} to {high:g} seconds, not {load_time:g}")
        load_ms = round(1_000 * load_time)
        variant = type if isinstance(type, Variant) else None
        decoded_as = type if variant is None else variant.type
        return LoadOptions(key, ttl_ms, stale_ms, load_ms, checked_tags(tags), decoded_as, variant)

    def entry_of(self, body: dict[str, Any]) -> Entry:
        """Decode a response with a value. Raises Misfit for another type or variant."""
        if self.variant is not None:
            digest = body["content_type"].partition(_VARIANT)[2]
            if digest != self.variant.digest:
                if digest:
                    self.variant.on_conflict()
                raise TypeMismatch("it was not loaded for these arguments")
        return entry_of(body, self.type)

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Enclose the load, so that a nested call for the same key does not wait for it."""
        keys = {self.key}
        token = _running.set((*filter(None, _running.get()), keys))
        try:
            yield
        finally:
            keys.clear()
            with suppress(ValueError):  # the garbage collector closes coroutines in any context
                _running.reset(token)

    def is_stale(self, entry: Entry) -> bool:
        """Return True if the value is in its stale period and should be reloaded."""
        return entry.ttl is not None and 1_000 * entry.ttl <= self.stale_ms


def checked_tags(tags: Iterable[str]) -> list[str]:
    """Return the tags as a list. Raise Invalid for a single string, which is also an iterable."""
    if isinstance(tags, str):
        raise Invalid(f"tags takes a list of strings, not one str: [{tags!r:.60}]")
    return list(tags)


class Loads:
    """Coordinates the loads of one client, so that only one caller per key contacts the node.

    A caller that gets a load lease from `find` must end it with `fill` or `give_up`. An empty lease
    means that the caller loads the value without storing it.
    """

    def __init__(self, requests: CacheRequests) -> None:
        self._requests = requests
        self._in_flight: dict[str, asyncio.Future[_Outcome]] = {}
        """By key, the future of the caller that is loading or waiting at the node. Others wait on
        it.
        """
        self._leases: dict[tuple[str, str], asyncio.TimerHandle] = {}
        """By key and lease, a timer that lets the next caller take over when the lease expires."""

    async def find(self, options: LoadOptions) -> tuple[Entry | None, str]:
        """Return `(entry, "")` on a hit, or `(None, lease)` if the caller must load the value."""
        if any(options.key in keys for keys in _running.get()):
            # Skip even a stale value, or the enclosing load would build on its own earlier result.
            return None, ""
        try:
            return await self._find(options)
        except RETRYABLE as error:
            if not self._requests.limits.errors_are_misses:
                raise
            _log.debug("cache key %r counts as a miss: %s", options.key, error.message)
        except Indeterminate as error:
            _log.debug("cache key %r counts as a miss: %s", options.key, error.message)
        except Conflict as error:
            if error.code not in _NOT_STORED:
                raise
        return None, ""

    async def _find(self, options: LoadOptions) -> tuple[Entry | None, str]:
        deadline_s = clock_s() + LOAD_TIMES_WAITED * options.load_ms / 1_000
        loads_left = LOADS_AWAITED_MAX
        while True:
            # A waiter reads for itself: the key may have been written since the loader stored it.
            entry = await self._read(options)
            if entry is not None and not options.is_stale(entry):
                return entry, ""
            wait_s = deadline_s - clock_s() if loads_left else 0
            end = self._in_flight.get(options.key)
            if end is None:
                return await self._acquire_lease(options, wait_s)
            if entry is not None or wait_s <= 0:
                return entry, ""
            await asyncio.wait([end], timeout=wait_s)
            if not end.done() or end.result() is _Outcome.FAILED:
                loads_left = 0
            elif end.result() is _Outcome.COMPLETED:
                loads_left -= 1

    async def _read(self, options: LoadOptions) -> Entry | None:
        status, body = await self._requests.read(options.key)
        if status == 404:
            return None
        try:
            return options.entry_of(body)
        except TypeMismatch as mismatch:
            _log.debug("cache key %r counts as a miss: %s", options.key, mismatch)
        outdated = {"key": options.key, "if_match": [body["version"]]}
        await self._requests.call("delete", outdated, (404, 412))
        return None

    async def _acquire_lease(self, options: LoadOptions, wait_s: float) -> tuple[Entry | None, str]:
        """Request the load lease, and wait for other processes, for this client's callers."""
        loop, key = asyncio.get_running_loop(), options.key
        self._in_flight[key] = loop.create_future()
        try:
            body = await self._request_lease(options, wait_ms=0)
            if not body["claim"] and not body["version"] and wait_s > 0:
                body = await self.claim(options, wait_s)
        except BaseException as error:
            self._wake(key, _outcome_of(error))
            raise
        if claim := body["claim"]:
            load_s = options.load_ms / 1_000
            self._leases[key, claim] = loop.call_later(
                load_s, self._end, key, claim, _Outcome.ABANDONED
            )
            return None, claim
        self._wake(key, _Outcome.COMPLETED if body["version"] else _Outcome.FAILED)
        try:
            return options.entry_of(body) if body["version"] else None, ""
        except TypeMismatch:
            return None, ""

    def _end(self, key: str, claim: str, outcome: _Outcome) -> None:
        """End a load, unless its time has run out already."""
        late = self._leases.pop((key, claim), None)
        if late is not None:
            late.cancel()
            self._wake(key, outcome)

    def _wake(self, key: str, outcome: _Outcome) -> None:
        self._in_flight.pop(key).set_result(outcome)

    async def claim(self, options: LoadOptions, wait_s: float) -> dict[str, Any]:
        """Request a load lease, and return the response's body with the value or the lease.

        The body has neither if another caller held the lease for the whole `wait_s`. A node waits
        at most WAIT_MS_MAX, so a longer wait takes several requests.
        """
        end_s = clock_s() + wait_s
        while True:
            sent_s = clock_s()
            wait_ms = max(0, round(min(WAIT_MS_MAX, 1_000 * (end_s - sent_s))))
            body = await self._request_lease(options, wait_ms)
            # A node that cannot grant load leases responds without waiting.
            waited = 1_000 * (clock_s() - sent_s) >= wait_ms / 2
            if body["claim"] or body["version"] or wait_ms < WAIT_MS_MAX or not waited:
                return body

    async def _request_lease(self, options: LoadOptions, wait_ms: int) -> dict[str, Any]:
        args: dict[str, Any] = {
            "key": options.key, "load_ms": options.load_ms, "wait_ms": wait_ms,
            "stale_ms": options.stale_ms,
        }  # fmt: skip
        if options.tags:
            args["tags"] = options.tags

        def on_late_response(body: Any) -> None:
            if body["claim"]:
                self._release_lease(options.key, body["claim"])

        return (await self._requests.call("claim", args, (), on_late_response))[1]  # type: ignore[no-any-return]

    async def fill(self, options: LoadOptions, claim: str, value: Any) -> Any:
        """Store a loaded value, and return it decoded as other readers will see it.

        Raises:
            TypeError, ValueError: the value cannot be stored, or does not match `options.type`.
        """
        try:
            if value is None:
                self.give_up(options.key, claim)
                return None
            data, content_type = stored(value)
            try:
                value = value_of(data, content_type, options.type)
            except TypeMismatch as mismatch:
                kind = type(value).__name__
                raise TypeError(
                    f"cache key {options.key!r}: the loaded value, of type {kind}, cannot be read "
                    f"back as {options.type}: {mismatch}"
                ) from None
            if (
                claim
                and options.ttl_ms != 0
                and await self._store(options, claim, data, content_type)
            ):
                self._end(options.key, claim, _Outcome.COMPLETED)
            else:
                self.give_up(options.key, claim)
        except BaseException as error:
            self.give_up(options.key, claim, error)
            raise
        return value

    async def _store(
        self, options: LoadOptions, claim: str, data: bytes, content_type: str
    ) -> bool:
        """Write the value. Return True if the lease has ended, by this write or an earlier one."""
        if options.variant is not None:
            content_type += _VARIANT + options.variant.digest
        args: dict[str, Any] = {
            "key": options.key, "value": data, "content_type": content_type, "claim": claim
        }  # fmt: skip
        if options.ttl_ms is not None:
            args["ttl_ms"] = options.ttl_ms + options.stale_ms
        try:
            await self._requests.call("set", args)
            return True
        except TooLarge as error:
            _log.warning("cache key %r is too large to store: %s", options.key, error.message)
        except OUTAGE_ERRORS as error:
            _log.debug("cache key %r was not stored: %s", options.key, error.message)
        except Conflict as error:
            if error.code not in _NOT_STORED:
                raise
            return error.code == "claim_ended"
        return False

    def give_up(self, key: str, claim: str, error: BaseException | None = None) -> None:
        """Release a load lease without storing a value. `error` is what ended the load, if any."""
        if claim:
            outcome = _outcome_of(error)
            self._release_lease(key, claim, failed=outcome is _Outcome.FAILED)
            self._end(key, claim, outcome)

    def _release_lease(self, key: str, claim: str, *, failed: bool = False) -> None:
        async def release() -> None:
            args = {"key": key, "claim": claim}
            with suppress(DssError):  # the lease expires by itself
                if failed:
                    with suppress(Invalid, OlderNode):  # older nodes do not know `failed`
                        await self._requests.call("claim_back", args | {"failed": True}, (404, 412))
                        return
                await self._requests.call("claim_back", args, (404, 412))

        self._requests.channel.run_in_background(release())


def _outcome_of(error: BaseException | None) -> _Outcome:
    """Classify why a load ended. A cancellation or exit does not show that the source fails."""
    return _Outcome.FAILED if isinstance(error, Exception | None) else _Outcome.ABANDONED
