"""The three strategies of `limits`, on the cache's counters and compare-and-swap.

A hit is admitted only after the cache has stored it. A race or a lost response can therefore refuse
a hit that the limit allows, but cannot admit one too many.
"""

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from functools import wraps
from hashlib import sha256
from typing import Any, Concatenate, Final

from limits.aio import storage as aio
from limits.storage import base

from dss.base.backoff import Backoff
from dss.base.errors import Conflict, DssError, Indeterminate, Overloaded
from dss.base.redaction import scrubbed
from dss.client import sync
from dss.client.clock import clock_s
from dss.client.sync.shared import shared_client
from dss.limits import urls

CONFLICT_BACKOFF: Final = Backoff(0.002, 0.1, jitter=True)
MOVING_WINDOW_SLOTS: Final = 500
"""Bounds the size of a moving window. The hits of one slot are merged, and expire with the last."""

_Hits = list[tuple[float, int]]
"""The Unix time and the cost of the hits in a moving window, oldest first."""


class DssStorage(
    base.Storage,
    base.MovingWindowSupport,
    base.SlidingWindowCounterSupport,
    base.TimestampedSlidingWindow,
):
    """Keeps rate limits in the cache. The keyword arguments are a limiter's `storage_options`.

    Args:
        uri: `dss://[:TOKEN@]HOST:PORT[/NAMESPACE][?ssl=true]`, with `;` between several nodes. A
            bare `dss://` uses DSS_ENDPOINTS. The default namespace is `limits`.
        wrap_exceptions: raise `limits.errors.StorageError` instead of a `DssError`.
        token: the bearer token, if the URL has none. The default is DSS_TOKEN.
        ca_file: a PEM file with the CAs to trust, which turns TLS on.
        cache_wait: the timeout of each cache request in seconds. The default outlasts a failover.
    """

    STORAGE_SCHEME = ["dss"]  # noqa: RUF012 (the base class declares it)

    @scrubbed
    def __init__(
        self,
        uri: str = "dss://",
        wrap_exceptions: bool = False,
        *,
        token: str | None = None,
        ca_file: str | None = None,
        cache_wait: float | str = 5.0,
    ) -> None:
        super().__init__(uri, wrap_exceptions)
        location = urls.parse(uri, ca_file)
        # Celery, Dramatiq and the application may use the same namespace.
        self._prefix = f"{location.namespace}/rate-limit:"
        self._wait_s = float(cache_wait)
        self._client = shared_client(
            endpoints=location.endpoints, token=location.token or token, ca_file=location.ca_file,
            name="limits", cache_wait=self._wait_s,
        )  # fmt: skip
        self._cache = self._client.cache

    @property
    def base_exceptions(self) -> type[Exception]:
        return DssError

    def check(self) -> bool:
        """Return True if the cache responds to a read."""
        with suppress(DssError):
            self._cache.entry(self._prefix)
            return True
        return False

    def reset(self) -> int:
        """Delete the namespace's rate limits. This scans the whole backing store."""
        return self._cache.delete_prefix(self._prefix)

    @scrubbed
    def clear(self, key: str) -> None:
        self._cache.delete_many([self._key("fixed", key), self._key("moving", key)])

    def _key(self, kind: str, key: str) -> str:
        # A limit's key comes from a request: it can be any text, and is often a secret.
        return f"{self._prefix}{kind}:{sha256(key.encode(errors='surrogatepass')).hexdigest()}"

    def _attempts(self) -> Iterator[None]:
        """Yield once per attempt, with backoff, for up to `cache_wait`.

        Afterwards the caller refuses the hit. An error instead would let a flood of requests pass a
        limiter that ignores storage errors.
        """
        deadline_s, retries = clock_s() + self._wait_s, 0
        while not retries or clock_s() < deadline_s:
            yield
            time.sleep(CONFLICT_BACKOFF.delay_s(retries))
            retries += 1

    # --- fixed window -------------------------------------------------------------------------

    @scrubbed
    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return self._cache.incr(self._key("fixed", key), amount, ttl=expiry, ttl_from="created")

    @scrubbed
    def get(self, key: str) -> int:
        return self._cache.get(self._key("fixed", key), 0, type=int)

    @scrubbed
    def get_expiry(self, key: str) -> float:
        entry = self._cache.entry(self._key("fixed", key))
        return time.time() + (entry.ttl if entry and entry.ttl else 0)

    # --- moving window ------------------------------------------------------------------------

    @scrubbed
    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        name, slot_s = self._key("moving", key), expiry / MOVING_WINDOW_SLOTS
        failure: DssError | None = None
        for _ in self._attempts():
            hits, version = self._hits(name, expiry)
            if sum(cost for _, cost in hits) + amount > limit:
                return False
            now_s, failure = time.time(), None
            if hits and hits[-1][0] // slot_s >= now_s // slot_s:
                hits[-1] = max(hits[-1][0], now_s), hits[-1][1] + amount
            else:
                hits.append((now_s, amount))
            try:
                if version:
                    self._cache.set(name, hits, ttl=expiry, if_version=version)
                if version or self._cache.add(name, hits, ttl=expiry):
                    return True
            except Conflict:
                continue
            except Indeterminate as error:  # the retry may count the hit twice
                failure = error
        if failure:
            raise failure
        return False

    @scrubbed
    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        hits, _ = self._hits(self._key("moving", key), expiry)
        return hits[0][0] if hits else time.time(), sum(cost for _, cost in hits)

    def _hits(self, name: str, expiry: int) -> tuple[_Hits, str]:
        """Return a window's unexpired hits and its version, which is "" if it is not stored."""
        entry = self._cache.entry(name, type=_Hits) or sync.Entry([], "")
        start_s = time.time() - expiry
        return [hit for hit in entry.value if hit[0] > start_s], entry.version

    # --- sliding window counter ---------------------------------------------------------------

    @scrubbed
    def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        for _ in self._attempts():
            now_s = time.time()
            previous, previous_ttl_s, current, _ttl_s = self._counts(key, expiry, now_s)
            allowed = limit - int(previous * previous_ttl_s / expiry)
            if current + amount > allowed:
                break
            name = self._counters(key, expiry, now_s)[1]
            current = self._cache.incr(name, amount, ttl=2 * expiry, ttl_from="created")
            # If the window has ended meanwhile, the callers in the next one may have read its
            # counter without this hit. The hit must then compete in that window.
            if current <= allowed and time.time() // expiry == now_s // expiry:
                return True
            self._refund(name, amount)
        return False

    @scrubbed
    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return self._counts(key, expiry, time.time())

    @scrubbed
    def clear_sliding_window(self, key: str, expiry: int) -> None:
        self._cache.delete_many(self._counters(key, expiry, time.time()))

    def _counters(self, key: str, expiry: int, now_s: float) -> list[str]:
        """Return the cache keys of the previous and the current window."""
        return [self._key(f"sliding:{int(now_s // expiry) - age}", key) for age in (1, 0)]

    def _counts(self, key: str, expiry: int, now_s: float) -> tuple[int, float, int, float]:
        names = self._counters(key, expiry, now_s)
        found = self._cache.get_many(names, type=int)
        previous, current = (found.get(name, 0) for name in names)
        left_s = expiry - now_s % expiry
        return previous, left_s if previous else 0.0, current, left_s + expiry

    def _refund(self, name: str, amount: int) -> None:
        # A plain `incr` would recreate a cleared counter with a negative value.
        self._client._run_direct(lambda client: client.cache._incr_existing(name, -amount))


def _in_thread[**P, T](
    method: Callable[Concatenate[DssStorage, P], T],
) -> Callable[..., Coroutine[Any, Any, T]]:
    @wraps(method)
    @scrubbed
    async def call(self: AsyncDssStorage, /, *args: P.args, **kwargs: P.kwargs) -> T:
        deadline_s = clock_s() + self._storage._wait_s

        def run() -> T:
            # Otherwise, the executor's queue would grow without bound while the cache hangs.
            if clock_s() > deadline_s and method is not DssStorage.check:
                raise Overloaded("no thread was free within cache_wait. Check the cache nodes")
            return method(self._storage, *args, **kwargs)

        return await asyncio.to_thread(run)

    return call


class AsyncDssStorage(
    aio.Storage,
    aio.MovingWindowSupport,
    aio.SlidingWindowCounterSupport,
    base.TimestampedSlidingWindow,
):
    """The storage for `limits.aio`. It runs a `DssStorage` in the event loop's default executor."""

    STORAGE_SCHEME = ["async+dss"]  # noqa: RUF012 (the base class declares it)

    @scrubbed
    def __init__(
        self, uri: str = "async+dss://", wrap_exceptions: bool = False, **options: Any
    ) -> None:
        super().__init__(uri, wrap_exceptions)
        self._storage = DssStorage(uri, **options)

    @property
    def base_exceptions(self) -> type[Exception]:
        return DssError

    check = _in_thread(DssStorage.check)
    reset = _in_thread(DssStorage.reset)
    clear = _in_thread(DssStorage.clear)
    incr = _in_thread(DssStorage.incr)
    get = _in_thread(DssStorage.get)
    get_expiry = _in_thread(DssStorage.get_expiry)
    acquire_entry = _in_thread(DssStorage.acquire_entry)
    get_moving_window = _in_thread(DssStorage.get_moving_window)
    acquire_sliding_window_entry = _in_thread(DssStorage.acquire_sliding_window_entry)
    get_sliding_window = _in_thread(DssStorage.get_sliding_window)
    clear_sliding_window = _in_thread(DssStorage.clear_sliding_window)
