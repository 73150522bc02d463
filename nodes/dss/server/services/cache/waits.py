"""The long polls of clients that wait for keys to get a value.

All requests that wait for the same key and version share one task, which alternates between reading
the key and watching it at its home (core/mesi/watches.py). The task outlives its requests until its
current watch ends. A client that waits for many keys sends a new request whenever one key is ready,
and the other keys then cost no further reads.
"""

import asyncio
import copy
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Final

from dss.base.errors import DssError, Overloaded, Unavailable
from dss.base.tasks import TaskSet
from dss.server.common import internal_limits
from dss.server.observe.logs import log_unexpected

log = logging.getLogger("dss.cache")

CACHE_WATCHES_MAX: Final = 16_384
"""The number of distinct keys that the clients of one cache node may wait for. Each needs a task on
the node. Further requests get 429, and the SDK polls instead.
"""
CACHE_WAIT_READS_MAX: Final = 64
"""The most reads of waited keys in flight. Thousands of watches can start or end together, and
other requests would otherwise queue for seconds behind their reads.
"""
POLL_STEP_S: Final = 0.02
POLL_MAX_S: Final = 0.5
"""A watch that ends early is repeated after a growing delay, up to this long. That happens while
the key's home is unavailable.
"""

Check = Callable[[str, int], Awaitable[bool]]
"""`check(key, version)` returns True if the key has a value with another version. Otherwise it
waits until the key may have changed, and returns False.
"""
_Target = tuple[str, int]


class _Request:
    """One client's long poll."""

    __slots__ = ("done", "error", "ready")

    def __init__(self) -> None:
        self.ready: list[str] = []
        self.error: DssError | None = None
        self.done = asyncio.Event()


class KeyWaits:
    """The keys that this node's clients are waiting for."""

    def __init__(self) -> None:
        self.waited_keys = 0
        """The total number of keys in all pending requests."""
        self._requests: dict[_Target, dict[_Request, None]] = {}
        self._tasks = TaskSet()
        self._reads = 0
        self._queued_reads: deque[asyncio.Future[None]] = deque()
        self._closed = False

    async def wait(self, versions: Mapping[str, int], wait_ms: int, check: Check) -> list[str]:
        """Wait until a key has a value whose version is not the given one, and return such keys.

        The result is empty if `wait_ms` passes first, or if this node starts to shut down.

        Raises:
            Overloaded: too many keys are waited for.
            Unavailable: this node is shutting down.
            DssError: `check` has raised it, and no key is ready.
        """
        targets = list(versions.items())
        self._admit(targets)
        request = _Request()
        joined = [self._join(target, request, check) for target in targets]
        self.waited_keys += len(targets)
        timer = asyncio.get_running_loop().call_later(wait_ms / 1_000, request.done.set)
        try:
            await request.done.wait()
        finally:
            timer.cancel()
            self.waited_keys -= len(targets)
            for requests in joined:
                del requests[request]
        if request.error is not None and not request.ready:
            raise copy.copy(request.error)
        return request.ready

    @asynccontextmanager
    async def read_permit(self) -> AsyncIterator[None]:
        """Hold one of CACHE_WAIT_READS_MAX permits. Only `close` may cancel the caller.

        An asyncio.Semaphore would need quadratic time to cancel thousands of waiters.
        """
        if self._reads < CACHE_WAIT_READS_MAX:
            self._reads += 1
        else:
            self._queued_reads.append(permit := asyncio.get_running_loop().create_future())
            await permit
        try:
            yield
        finally:
            if self._queued_reads and not self._closed:
                self._queued_reads.popleft().set_result(None)
            else:
                self._reads -= 1

    async def close(self) -> None:
        """Respond to all pending requests and reject new ones, so that clients use another node."""
        self._closed = True
        for requests in self._requests.values():
            for request in requests:
                request.done.set()
        await self._tasks.stop()

    def _admit(self, targets: list[_Target]) -> None:
        if self._closed:
            raise Unavailable("the node is stopping: wait at another node")
        new = sum(target not in self._requests for target in targets)
        if (
            len(self._requests) + new > CACHE_WATCHES_MAX
            or self.waited_keys + len(targets) > internal_limits.CACHE_WAITED_KEYS_MAX
        ):
            raise Overloaded(
                "this node's clients wait for too many keys: read the keys instead, or retry later",
                retry_after_ms=round(1_000 * POLL_MAX_S),
            )

    def _join(self, target: _Target, request: _Request, check: Check) -> dict[_Request, None]:
        requests = self._requests.get(target)
        if requests is None:
            requests = self._requests[target] = {}
            self._tasks.spawn(self._watch(target, requests, check), "cache-watch")
        requests[request] = None
        return requests

    async def _watch(self, target: _Target, requests: dict[_Request, None], check: Check) -> None:
        """Check a key until it is ready, or until no request waits for it."""
        clock, delay_s = asyncio.get_running_loop().time, 0.0
        try:
            while requests:
                started_s = clock()
                if await check(*target):
                    break
                if clock() - started_s > POLL_MAX_S:
                    delay_s = 0.0
                await asyncio.sleep(delay_s)
                delay_s = min(2 * delay_s + POLL_STEP_S, POLL_MAX_S)
        except DssError as error:
            for request in requests:
                request.error = error
                request.done.set()
            return
        except Exception as bug:  # the clients read the key themselves
            log_unexpected(log, "watch", bug)
        finally:
            del self._requests[target]
        for request in requests:
            request.ready.append(target[0])
            request.done.set()
