"""Single-flight loading: one caller in the whole cluster loads a missing value.

The first caller to miss gets the key's load lease (`claim` in the API), which is the exclusive
right to load the value. That caller loads and stores the value while the other callers wait. In
each client, only one caller waits at the cache node that owns the key, and the rest wait locally
for that caller. A write or delete of the key ends the lease, so that a value loaded before the
write or delete is not stored.

If the loading caller is cancelled, dies, runs out of time or loses its lease, one waiter takes over
the load. If the load function raises, or returns None without `cache_none`, there is nothing to
store, and all waiters run their loads concurrently. Those loads would probably fail too, and
running them one after another would make the last waiter wait for every failure.

The load function runs in its caller's task or thread (cache.py, sync/cache.py).
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import Enum, auto
from functools import partial
from typing import Any, Final, NamedTuple

from dss.base.errors import Conflict, DssError, Indeterminate, Invalid, TooLarge
from dss.base.limits import WAIT_MS_MAX
from dss.client.affinity import to_io_thread
from dss.client.cache.requests import OUTAGE_ERRORS, CacheRequests
from dss.client.cache.trailers import hints_in
from dss.client.cache.values import (
    Entry,
    TypeMismatch,
    check_ttl,
    decoded,
    entry_of,
    is_none,
    stored,
    value_of,
    warn_once,
)
from dss.client.checks import Duration, seconds_of
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE
from dss.client.typed_values.codec import is_slow_to_encode
from dss.client.typed_values.comparison import Altered, Unusable
from dss.client.user_code import run_user_code
from dss.client_common.thread_contexts import uninherited

LOAD_S_MIN: Final = 0.1
LOAD_S_MAX: Final = 600.0
LOAD_TIMES_WAITED: Final = 2
"""The longest that a caller waits for other callers to load a value, as a multiple of `load_time`.
It allows one `load_time` for a loader that has died, and one for the loader that takes over.
"""
LOADS_AWAITED_MAX: Final = 3
"""The most loads by other callers that a caller waits through before it loads the value itself. The
limit matters for a key that is always invalidated during its load: no value is ever stored, so the
waiting callers would otherwise load it one after another.
"""
_VARIANT: Final = "; dss-variant="
"""The content type parameter that stores `Variant.digest` with a cached value. The digest
identifies the function arguments that affect the value but are not in its key.
"""
_log = logging.getLogger("dss.client")
_running: Final[ContextVar[tuple[set[str], ...]]] = uninherited(ContextVar("dss_loads", default=()))
"""The cache keys whose load functions are running in the current context. A nested `get_or_load`
for one of these keys must not wait for the outer load.

Each key is wrapped in a mutable set that is emptied when its load ends. A task that the load
function started has a copy of the context, and so also sees that the load has ended.
"""


class Variant(NamedTuple):
    """A digest of those arguments of a `@cached` function that are not part of its cache key.

    Calls that differ only in those arguments share a key, but must not get each other's results.
    The digest is therefore stored with the value, and a value with another digest counts as a miss.
    Deleting the key invalidates whichever result is stored. A Variant is passed as the `type` of
    `get_or_load`.
    """

    type: Any
    digest: str
    """Empty if the key identifies the call. The value is then stored without a digest."""
    on_conflict: Callable[[], None]
    """Called when the key holds a result that was computed for different arguments."""


class _Outcome(Enum):
    """How one caller's load of a key ended, as reported to the local callers that wait for it."""

    COMPLETED = auto()
    """The load finished: its value was stored, or the key was invalidated during the load."""
    ABANDONED = auto()
    """The loading caller was cancelled or exceeded `load_time`, so a waiter takes over."""
    FAILED = auto()
    """The load raised or produced nothing to store, so the waiters stop waiting."""


class LoadOptions(NamedTuple):
    """The validated options of one `get_or_load` call."""

    key: str
    ttl_ms: int | None
    """How long the loaded value is fresh, which means that it is served without a reload."""
    stale_ms: int
    """How long after `ttl_ms` the old value is still served while one caller reloads it."""
    load_ms: int
    """How long a caller has the exclusive right to load the value, before another may."""
    tags: list[str]
    type: Any
    """The type to decode the value to. None returns it as it was stored."""
    variant: Variant | None = None
    none_ttl_ms: int | None = 0
    """The `ttl_ms` of a result that is None. With 0, None is not stored."""
    stale_if_error: bool = False

    @staticmethod
    def of(
        key: str,
        ttl: Duration | None = None,
        stale: Duration = 0,
        tags: Iterable[str] = (),
        type: Any = None,
        load_time: Duration = 10,
        cache_none: bool | Duration = False,
        stale_if_error: bool = False,
    ) -> LoadOptions:
        """Validate the arguments of `get_or_load`, and convert their durations to milliseconds."""
        ttl_ms, stale_ms = check_ttl(ttl), check_ttl(stale, "stale") or 0
        none_ttl_ms = ttl_ms if cache_none is True else check_ttl(cache_none or 0, "cache_none")
        if not isinstance(stale_if_error, bool):
            raise Invalid("stale_if_error is True or False; `stale` sets how long it applies")
        if stale_if_error and not stale_ms:
            raise Invalid("stale_if_error needs `stale`: how long an old value is kept")
        if stale_ms:
            if not ttl_ms:
                raise Invalid("stale needs a ttl, after which the stale period starts")
            check_ttl((max(ttl_ms, none_ttl_ms or 0) + stale_ms) / 1_000, "ttl and stale together")
        load_time = seconds_of("load_time", load_time)
        if not LOAD_S_MIN <= load_time <= LOAD_S_MAX:
            low, high = LOAD_S_MIN, LOAD_S_MAX
            raise Invalid(f"load_time is {low:g} to {high:g} seconds, not {load_time:g}")
        load_ms = round(1_000 * load_time)
        variant = type if isinstance(type, Variant) else None
        decoded_as = type if variant is None else variant.type
        return LoadOptions(
            key, ttl_ms, stale_ms, load_ms, checked_tags(tags), decoded_as, variant, none_ttl_ms,
            stale_if_error,
        )  # fmt: skip

    async def entry_of(self, body: dict[str, Any]) -> Entry:
        """Decode a response that contains a cached value.

        Raises:
            TypeMismatch: the value does not match `type`, or a `@cached` function stored it under
                the same key for a call with different arguments.
        """
        if self.variant is not None:
            digest = body["content_type"].partition(_VARIANT)[2]
            if digest != self.variant.digest:
                if digest:
                    self.variant.on_conflict()
                raise TypeMismatch("it was not loaded for these arguments")
        kind = None if self.none_ttl_ms != 0 and is_none(body) else self.type
        if kind is None and hints_in(body["value"]):
            kind = Any  # A newer version of the function may have stored a date, for example.
        return await decoded(partial(entry_of, is_load=True), kind, body)

    def value_after(self, error: BaseException, old: Entry | None) -> Any:
        """Return the stale value to serve after a failed load, or else raise the load's error."""
        if old is None or not isinstance(error, Exception):
            raise error
        _log.warning("a cache load failed, so the stale value is served", exc_info=error)
        return old.value

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Record that the code inside the `with` block is loading this key.

        If that code calls `get_or_load` for the same key, the inner call does not wait for the
        outer load. Waiting would deadlock.
        """
        keys = {self.key}
        token = _running.set((*filter(None, _running.get()), keys))
        try:
            yield
        finally:
            keys.clear()
            with suppress(ValueError):  # the garbage collector closes coroutines in any context
                _running.reset(token)

    def is_stale(self, entry: Entry) -> bool:
        """Return True if the value is due for a reload, because it expires within `stale_ms`."""
        return entry.ttl is not None and 1_000 * entry.ttl <= self.stale_ms


def checked_tags(tags: Iterable[str]) -> list[str]:
    """Return the tags as a list. Raise Invalid for a single string, which is also an iterable."""
    if isinstance(tags, str):
        raise Invalid(f"tags takes a list of strings, not one str: [{tags!r:.60}]")
    return list(tags)


class Loads:
    """Coordinates one client's cache misses, so that only one caller per key contacts the node.

    On a miss, `find` returns a load lease: the exclusive right to load the key. The caller must end
    the lease with `fill` or `give_up`. If `find` returns "" instead of a lease, the caller loads
    the value but does not store it.
    """

    def __init__(self, requests: CacheRequests) -> None:
        self._requests = requests
        self._in_flight: dict[str, asyncio.Future[_Outcome]] = {}
        """Maps each key to the future of the one local caller that is loading its value, or waiting
        at the cache node for the value. This client's other callers for the key wait on that
        future.
        """
        self._leases: dict[tuple[str, str], asyncio.TimerHandle] = {}
        """Maps (key, load lease) to a timer that fires when the lease expires. The timer wakes this
        client's waiting callers, so that one of them can load the value instead.
        """

    async def find(self, options: LoadOptions) -> tuple[Entry | None, str]:
        """Look up a key. If another caller is already loading its value, wait for that value.

        Returns `(entry, "")` on a hit, or `(None, lease)` if the caller must load the value. The
        lease is the exclusive right to load this key. It is "" if the value must not be stored.
        With `stale_if_error`, the lease for a reload comes with the stale entry instead of None.
        """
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
        return None, ""

    async def _find(self, options: LoadOptions) -> tuple[Entry | None, str]:
        deadline_s = clock_s() + LOAD_TIMES_WAITED * options.load_ms / 1_000
        loads_left = LOADS_AWAITED_MAX
        while True:
            # A waiter reads for itself: the key may have been written since the loader stored it.
            entry = await self._read(options)
            if entry is not None and not options.is_stale(entry):
                return entry, ""
            await to_io_thread()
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
            return await options.entry_of(body)
        except TypeMismatch as mismatch:
            _log.debug("cache key %r counts as a miss: %s", options.key, mismatch)
        outdated = {"key": options.key, "if_match": [body["version"]]}
        await self._requests.call("delete", outdated, (404, 412))
        return None

    async def _acquire_lease(self, options: LoadOptions, wait_s: float) -> tuple[Entry | None, str]:
        """Ask the cache node for the key's value, or else for the exclusive right to load it.

        That right is a lease, and one request serves all callers in this client. If another client
        holds the lease, wait up to `wait_s` for that client's value. Returns `(entry, "")` if there
        is a value, or `(None, lease)` if the caller must load it.
        """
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
            if not options.stale_if_error:
                return None, claim
        else:
            self._wake(key, _Outcome.COMPLETED if body["version"] else _Outcome.FAILED)
        try:
            return await options.entry_of(body) if body["version"] else None, claim
        except TypeMismatch:
            return None, claim
        except BaseException as error:  # a cancellation, or a validator's SystemExit
            self.give_up(key, claim, error)
            raise

    def _end(self, key: str, claim: str, outcome: _Outcome) -> None:
        """Wake this client's callers that are waiting for the load of `key` to end.

        `claim` identifies the load. If the load has already timed out, do nothing: the timeout woke
        the callers.
        """
        late = self._leases.pop((key, claim), None)
        if late is not None:
            late.cancel()
            self._wake(key, outcome)

    def _wake(self, key: str, outcome: _Outcome) -> None:
        self._in_flight.pop(key).set_result(outcome)

    async def claim(self, options: LoadOptions, wait_s: float) -> dict[str, Any]:
        """Request a key's cached value or, on a miss, its load lease (the exclusive right to load).

        Returns the response's body. It has neither a value nor a lease if another caller held the
        lease for the whole `wait_s`. A node keeps a request waiting for at most WAIT_MS_MAX, so a
        longer wait takes several requests.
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

        A value that they would see changed is returned as it is, and is not stored.

        Raises:
            TypeError, ValueError: the value cannot be stored, or does not match `options.type`.
        """
        try:
            if value is None:
                options = options._replace(ttl_ms=options.none_ttl_ms, type=None)
            try:
                data, content_type, value = await run_user_code(
                    _round_trip, value, options.type, is_slow=is_slow_to_encode(value)
                )
            except Unusable as error:
                raise TypeError(f"cache key {options.key!r}: {error}") from None
            except Altered as error:
                kind = options.type or type(value).__name__
                warn_once(f"a loaded value of type {kind} is not cached: {error}")
                self.give_up(options.key, claim)
                return value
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
        """Store a loaded value. `claim` is the load lease: the exclusive right to load this key.

        Returns True if the lease has ended: the value was stored, or another write of the key came
        first. After False, the caller must release the lease.
        """
        if options.variant is not None and options.variant.digest:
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
            if error.code != "claim_ended":
                raise
            return True  # The key has changed during the load.
        return False

    def give_up(self, key: str, claim: str, error: BaseException | None = None) -> None:
        """Give up the exclusive right to load `key`, without storing a value.

        `claim` identifies that right. `error` is the exception that ended the load, if any.
        """
        if claim:
            outcome = _outcome_of(error)
            self._release_lease(key, claim, failed=outcome is _Outcome.FAILED)
            self._end(key, claim, outcome)

    def _release_lease(self, key: str, claim: str, *, failed: bool = False) -> None:
        async def release() -> None:
            args = {"key": key, "claim": claim, **({"failed": True} if failed else {})}
            with suppress(DssError):  # the lease expires by itself
                await self._requests.call("claim_back", args, (404, 412))

        self._requests.channel.run_in_background(release())


def _outcome_of(error: BaseException | None) -> _Outcome:
    """Return FAILED or ABANDONED for a cache load function that ended without a value to store.

    ABANDONED means that the function was interrupted by cancellation, Ctrl-C or SystemExit, so
    another caller's attempt may well succeed.
    """
    return _Outcome.FAILED if isinstance(error, Exception | None) else _Outcome.ABANDONED


def _round_trip(value: Any, type: Any) -> tuple[bytes, str, Any]:
    """Return a value's bytes, its content type, and the copy that a reader decodes from them."""
    data, content_type = stored(value, Any if type is None else type)
    return data, content_type, value_of(data, content_type, type)
