"""Waits for cache keys to get a value, by long polling.

A `wait` request only reports which keys are ready, and the caller then reads them. If the request
fails, the caller polls with backoff instead.

The keys of all callers are merged into a bounded number of requests, so that waiting callers cannot
use up the connection's limit on requests in flight.
"""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from dss.base.backoff import Backoff
from dss.base.errors import DssError, TooLarge
from dss.base.limits import BATCH_ITEMS_MAX
from dss.client.cache.multi_key import SINGLE_READS_MAX, checked, one_by_one
from dss.client.cache.requests import OUTAGE_ERRORS, CacheRequests
from dss.client.cache.values import Entry, TypeMismatch, decoded, entry_of
from dss.client.clock import clock_s

LONG_REQUESTS_MAX: Final = 64
REQUESTS_MAX: Final = 80
"""The most `wait` requests in flight. Those beyond LONG_REQUESTS_MAX return after SHORT_WAIT_MS, so
that a new key never queues for long.
"""
LONG_WAIT_MS: Final = 10_000
SHORT_WAIT_MS: Final = 200
POLL_BACKOFF: Final = Backoff(0.01, 0.5, jitter=True)

_Target = tuple[str, int]
"""A key, and the version that the caller already knows (0 for none)."""


class _Caller:
    """One caller's wait for any of its keys."""

    __slots__ = ("done", "failed", "ready")

    def __init__(self) -> None:
        self.ready: list[str] = []
        self.failed = False
        """True if a request for one of the keys failed, so the caller must poll."""
        self.done = asyncio.Event()


class Waits:
    """Implements `Cache.wait_for_any` for all callers of one client."""

    def __init__(self, requests: CacheRequests) -> None:
        self._requests = requests
        self._callers: dict[_Target, dict[_Caller, None]] = {}
        self._unsent: dict[_Target, None] = {}
        self._sent: set[_Target] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._starting = False
        """True while a task exists that has not taken its keys from `_unsent` yet."""

    async def wait_for_any(
        self, versions: dict[str, int], wait_s: float, type: Any
    ) -> dict[str, Entry]:
        """Return the entries that differ from `versions`, as soon as there is at least one."""
        self._requests.channel.check_caller()
        end_s, polls = clock_s() + wait_s, 0
        while versions and (left_s := end_s - clock_s()) > 0:
            caller = await self._wait(versions, left_s)
            if not caller.done.is_set():
                break
            with suppress(*OUTAGE_ERRORS):
                keys = list(versions) if caller.failed else caller.ready
                if found := await self._read(keys, versions, type):
                    return found
            await asyncio.sleep(min(POLL_BACKOFF.delay_s(polls), max(0, end_s - clock_s())))
            polls += 1
        # A short wait can end before the node responds, so only a read can rule out a value.
        return await self._read(list(versions), versions, type)

    # --- reading --------------------------------------------------------------------------

    async def _read(self, keys: list[str], versions: dict[str, int], type: Any) -> dict[str, Entry]:
        """Read keys, and return their new entries. Record the versions that do not match `type`."""
        if len(keys) > SINGLE_READS_MAX:
            keys = await self._changed(keys, versions)
        responses = checked(await one_by_one(keys, self._requests.read, SINGLE_READS_MAX))
        found: dict[str, Entry] = {}
        for key, (status, body) in responses.items():
            if status != 404 and body["version"] != versions[key]:
                try:
                    found[key] = await decoded(entry_of, type, body)
                except TypeMismatch:
                    versions[key] = body["version"]
        return found

    async def _changed(self, keys: list[str], versions: Mapping[str, int]) -> list[str]:
        """Return the keys that may have a new value. A batch read is fast, but lacks the TTLs."""
        changed: list[str] = []
        for start in range(0, len(keys), BATCH_ITEMS_MAX):
            part = keys[start : start + BATCH_ITEMS_MAX]
            with suppress(TooLarge):
                results = (await self._requests.call("get_many", {"keys": part}))[1]["results"]
                part = [
                    each["key"]
                    for each in results
                    if each.get("code") != "not_found"
                    and each.get("version") != versions[each["key"]]
                ]
            changed += part
        return changed

    # --- long polling ---------------------------------------------------------------------

    async def _wait(self, versions: Mapping[str, int], wait_s: float) -> _Caller:
        """Wait until a node reports one of the keys, a request fails, or `wait_s` has passed."""
        caller, targets = _Caller(), list(versions.items())
        for target in targets:
            self._callers.setdefault(target, {})[caller] = None
        try:
            self._queue(targets)
            with suppress(TimeoutError):
                async with asyncio.timeout(None if wait_s == float("inf") else wait_s):
                    await caller.done.wait()
        finally:
            for target in targets:
                del self._callers[target][caller]
                if not self._callers[target]:
                    del self._callers[target]
                    self._unsent.pop(target, None)
        return caller

    def _queue(self, targets: Iterable[_Target] = ()) -> None:
        """Queue the targets that are in no request yet, and start a request if one may start."""
        self._unsent.update((target, None) for target in targets if target not in self._sent)
        if self._unsent and not self._starting and len(self._tasks) < REQUESTS_MAX:
            self._starting = True
            task = asyncio.create_task(self._long_poll(), name="dss-cache-wait")
            self._tasks.add(task)
            task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.remove(task)
        if not task.cancelled():
            self._queue()

    async def _long_poll(self) -> None:
        """Send one `wait` request, and wake the callers of the keys that it reports."""
        self._starting = False
        versions = dict(islice(self._unsent, BATCH_ITEMS_MAX))  # one version per key
        if not versions:
            return
        targets = list(versions.items())
        for target in targets:
            del self._unsent[target]
        self._sent.update(targets)
        wait_ms = LONG_WAIT_MS if len(self._tasks) <= LONG_REQUESTS_MAX else SHORT_WAIT_MS
        self._queue()
        ready: set[str] | None = None
        try:
            with suppress(DssError):  # each caller gets its own error when it reads its keys
                args = {"keys": versions, "wait_ms": wait_ms}
                response = await self._requests.channel.call("wait", args, should_retry=_never)
                ready = set(response[1]["ready"])
        finally:
            self._sent.difference_update(targets)
            for target in targets:
                self._report(target, ready)

    def _report(self, target: _Target, ready: set[str] | None) -> None:
        """Pass a request's result for one key to its callers. `ready` is None after a failure."""
        for caller in self._callers.get(target, ()):
            if ready is None:
                caller.failed = True
            elif target[0] in ready:
                caller.ready.append(target[0])
            else:
                self._unsent[target] = None
                return
            caller.done.set()


def _never(error: DssError, started_s: float, retry_at_s: float) -> bool:
    return False
