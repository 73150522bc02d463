"""Limits how long cache requests wait while cache nodes are unavailable.

A cache that is down must not make every request of an application slow. The first caller retries
for a few seconds. If that fails, a circuit breaker opens, and later callers make a single attempt.
"""

from collections.abc import Awaitable, Container
from typing import Any, Final, NamedTuple

from dss.base.errors import DssError, Indeterminate, Invalid, Overloaded, Unavailable
from dss.client.cache.near_cache import NearCache
from dss.client.checks import Duration, seconds_of
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE
from dss.client.transport.base import LateResponseHandler, Response
from dss.client.transport.channel import CallTimeoutError, Channel
from dss.client.transport.retries import RETRY_S

CIRCUIT_OPEN_S: Final = 10.0
"""The circuit breaker closes when no request has failed for this long."""
OUTAGE_ERRORS: Final = (Indeterminate, *RETRYABLE)
"""The errors that mean that a cache node is unavailable or overloaded."""
REQUESTS_PER_MESSAGE: Final = 32
"""The most cache requests in one WebSocket message. A cache node responds to most requests as it
reads them, so small messages let the client and the node work at the same time.
"""
UNKNOWN_RETRY_S: Final = 15.0
"""How long a request with an id is retried after an unknown outcome. It exceeds the time that a
client or a node needs to give up on a hung node.
"""
_MISS: Final = (404,)
_READS: Final = frozenset(("get", "get_many", "claim"))
_SCANS: Final = frozenset(("keys", "delete_prefix"))
"""Operations that scan all keys in the cache's backing store. The `cache_wait` timeout does not
apply to them.
"""


class CacheLimits(NamedTuple):
    """The `cache_wait` and `cache_on_error` options of `connect`."""

    wait_s: float | None = None
    """The timeout of each call, including retries. With None, only the retries are limited."""
    errors_are_misses: bool = False
    """Treat a failed read as a miss. A failed write still raises: the old value may remain."""

    @staticmethod
    def of(cache_wait: Duration | None, cache_on_error: str) -> CacheLimits:
        """Validate the options, or raise Invalid."""
        if cache_on_error not in ("raise", "miss"):
            raise Invalid(f'cache_on_error is "raise" or "miss", not {cache_on_error!r:.60}')
        wait_s = None if cache_wait is None else seconds_of("cache_wait", cache_wait)
        if wait_s is not None and not wait_s > 0:
            raise Invalid(f"cache_wait is a number of seconds above 0, or None; not {wait_s}")
        return CacheLimits(wait_s, cache_on_error == "miss")


NO_LIMITS: Final = CacheLimits()


class CacheRequests:
    """Sends cache requests with a timeout and a circuit breaker. Reads try the near cache first."""

    def __init__(
        self, channel: Channel, limits: CacheLimits = NO_LIMITS, near: NearCache | None = None
    ) -> None:
        self.channel = channel
        self.limits = limits
        self._near = near
        self._circuit_open_until_s = 0.0

    def read(self, key: str) -> Awaitable[Response]:
        """Read a key. The response has status 200, or 404 for a miss."""
        if self._near is not None:
            return self._read_near(self._near, key)
        if self.limits.wait_s is not None:
            return self.call("get", {"key": key}, _MISS)
        return self.channel.call("get", {"key": key}, should_retry=self._should_retry, accept=_MISS)

    async def _read_near(self, near: NearCache, key: str) -> Response:
        copy = near.find(key)
        if copy is not None:
            return 200, copy.body()
        return await self.call("get", {"key": key}, _MISS)

    def call(
        self,
        op: str,
        args: dict[str, Any],
        accept: Container[int] = (),
        on_late_response: LateResponseHandler | None = None,
    ) -> Awaitable[Response]:
        """Send a cache request, with the `cache_wait` option of `connect` as its timeout.

        After a recent cache outage, a circuit breaker limits the retries.
        """
        wait_s = self.limits.wait_s
        if wait_s is not None and op not in _SCANS:
            return self._call_with_timeout(wait_s, op, args, accept, on_late_response)
        return self.channel.call(
            op, args, should_retry=self._should_retry, accept=accept,
            on_late_response=on_late_response,
        )  # fmt: skip

    def call_with_id(
        self, op: str, args: dict[str, Any], request_id: str, accept: Container[int]
    ) -> Awaitable[Response]:
        """Send a request like `call`, with an id that allows retries after an unknown outcome."""
        args = {**args, "request_id": request_id}
        if self.limits.wait_s is not None:
            return self.call(op, args, accept)
        return self.channel.call(op, args, should_retry=self._should_resolve, accept=accept)

    def _should_resolve(self, error: DssError, started_s: float, retry_at_s: float) -> bool:
        limit_s = UNKNOWN_RETRY_S if isinstance(error, Indeterminate) else None
        return self._should_retry(error, started_s, retry_at_s, limit_s)

    async def _call_with_timeout(
        self,
        wait_s: float,
        op: str,
        args: dict[str, Any],
        accept: Container[int],
        on_late_response: LateResponseHandler | None,
    ) -> Response:
        def should_retry(error: DssError, started_s: float, retry_at_s: float) -> bool:
            return self._should_retry(error, started_s, retry_at_s, wait_s)

        try:
            # `wait_ms` is the wait for another caller's load, which the timeout does not limit.
            return await self.channel.call(
                op, args, should_retry=should_retry, accept=accept,
                on_late_response=on_late_response,
                timeout_s=wait_s + args.get("wait_ms", 0) / 1_000,
            )  # fmt: skip
        except CallTimeoutError:
            self._open_circuit()
            subject = f"key {args['key']!r}" if "key" in args else op
            message = f"cache {subject}: no response within {wait_s:g} s (cache_wait)"
            if op in _READS:
                raise Unavailable(message) from None
            raise Indeterminate(f"{message}; the write may have been applied") from None

    def _should_retry(
        self, error: DssError, started_s: float, retry_at_s: float, limit_s: float | None = None
    ) -> bool:
        # A request that was lost with its connection is retried even while the circuit is open,
        # because it has not tried another node yet.
        if clock_s() < self._circuit_open_until_s and not isinstance(error, Indeterminate):
            self._open_circuit()
            return False
        if retry_at_s <= started_s + (limit_s or RETRY_S):
            return True
        if not isinstance(error, Overloaded):
            self._open_circuit()
        return False

    def _open_circuit(self) -> None:
        self._circuit_open_until_s = clock_s() + CIRCUIT_OPEN_S
