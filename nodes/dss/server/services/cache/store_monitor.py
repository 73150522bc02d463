"""Watches a cache node's backing store: its reachability, usage, data losses and replication.

A node that reaches neither the store nor a peer has no ownership lease, and can serve no request.
Its peers may have taken over its keys, so it sends its clients to them. A node that has only lost
the store stays ready until a peer has taken over, because the peers may have the same problem.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from dss.base.errors import Unavailable
from dss.base.tasks import PeriodicTimer
from dss.server.backing_store.ports import BackingStore, Owner, Usage
from dss.server.common.node_problems import (
    MESSAGES,
    STORE_ALONE,
    STORE_DATA_LOST,
    STORE_FAILOVER_BLOCKED,
    STORE_FULL,
    STORE_UNREACHABLE,
)
from dss.server.common.periodic import aligned_delay_s
from dss.server.common.store_status import PairStatus, StoreStatus

log = logging.getLogger("dss.cache")

CHECK_INTERVAL_S: Final = 0.5
MISSED_CHECKS_MAX: Final = 4
"""The store counts as unreachable after this many checks without a response. Counting checks
instead of time keeps a pause of this process from blaming the store.
"""
USAGE_CHECKS: Final = 4
"""The usage is read once in this many checks."""
REFUSAL_CHECKS: Final = int(30 / CHECK_INTERVAL_S)
LOSS_CHECKS: Final = int(300 / CHECK_INTERVAL_S)
"""For how many checks a refused write and a data loss remain a problem, so that polls see them."""
FULL_SHARE: Final = 0.9
RELIEVED_SHARE: Final = 0.85
"""A store that cannot evict is nearly full from FULL_SHARE of its limit, until it falls below this
share. The gap keeps the problem from flapping.
"""
_RECOVERED: Final = {
    STORE_UNREACHABLE: "the backing store responds again",
    STORE_FULL: "the backing store is no longer full",
    STORE_ALONE: "the backing store has a standby again",
    STORE_FAILOVER_BLOCKED: "the backing store can fail over again",
}
"""The log line for the end of each problem. The store's adapter logs data losses."""
ISOLATED: Final = "this node is cut off from the backing store and from the other cache nodes"


class _RecentRise:
    """Tracks whether a counter has risen within the last `checks` updates."""

    def __init__(self, checks: int) -> None:
        self._checks = checks
        self._count = self._checks_left = 0

    @property
    def is_set(self) -> bool:
        return self._checks_left > 0

    def update(self, count: int) -> None:
        self._checks_left = self._checks if count > self._count else self._checks_left - 1
        self._count = count


class StoreMonitor:
    """A node service that reads one record from the backing store every CHECK_INTERVAL_S.

    Args:
        has_lost_peers: returns True if there are other cache nodes, and all of them are silent.
        on_isolation: called with True when this node becomes isolated, and with False afterwards.
    """

    def __init__(
        self,
        memory: BackingStore,
        has_lost_peers: Callable[[], bool],
        *,
        on_isolation: Callable[[bool], None],
    ) -> None:
        self._on_isolation = on_isolation
        self._memory = memory
        self._has_lost_peers = has_lost_peers
        self._missed_checks = self._checks_until_usage = 0
        self._error = self._write_error = ""
        self._usage = Usage(0, 0, evicts=False)
        self._refusal = _RecentRise(REFUSAL_CHECKS)
        self._loss = _RecentRise(LOSS_CHECKS)
        self._logged: set[str] = set()
        self._has_responded = self._is_nearly_full = False
        self._is_isolated = self._is_probing = False
        self._timer = PeriodicTimer(self._check, lambda: aligned_delay_s(CHECK_INTERVAL_S))

    async def start(self) -> None:
        self._check()
        self._timer.start()

    async def stop(self) -> None:
        self._timer.stop()

    def readiness(self) -> str | None:
        return ISOLATED if self._is_isolated else None

    def refusal(self) -> Unavailable | None:
        """Return the error for a new stream while this node is isolated, and otherwise None."""
        return Unavailable(f"{ISOLATED}: retry on another node") if self._is_isolated else None

    def status(self) -> StoreStatus:
        """Return the result of the latest checks, without contacting the store."""
        reachable = self._has_responded and not (self._is_silent or self._write_error)
        return StoreStatus(
            kind=self._memory.scheme,
            reachable=reachable,
            error="" if reachable else self._error or self._write_error or "no response",
            used_bytes=self._usage.used_bytes,
            limit_bytes=self._usage.limit_bytes,
            evicts=self._usage.evicts,
            writes_refused=self._memory.writes_refused,
            losses=self._memory.losses_detected,
            pair=self._pair(),
        )

    def problems(self) -> dict[str, str]:
        """Return a message for each cause, with the details that only this node knows."""
        found, pair = {}, self._pair()
        if self._is_silent and pair is not None and pair.state == "no_primary":
            found[STORE_UNREACHABLE] = f"its backing store has no primary: {pair.advice}"
        elif self._is_silent:
            is_file = self._memory.scheme == "sqlite"
            suspect = "the SQLite file's disk" if is_file else "the store that MEMORY_URL names"
            found[STORE_UNREACHABLE] = f"its backing store does not respond. Check {suspect}" + (
                self._error and f". The last error: {self._error}"
            )
        elif self._write_error:
            found[STORE_UNREACHABLE] = f"its backing store refuses writes: {self._write_error}"
        elif pair is not None and pair.state in ("alone", "single"):
            found[STORE_ALONE] = f"its backing store runs without a standby: {pair.advice}"
        if pair is not None and pair.failover_blocked:
            found[STORE_FAILOVER_BLOCKED] = f"it could not fail its store over: {pair.advice}"
        if self._refusal.is_set or self._is_nearly_full:
            state = "is full, and has refused writes" if self._refusal.is_set else "is nearly full"
            found[STORE_FULL] = f"its backing store {state}. Raise its limit, or delete keys"
        if self._loss.is_set:
            found[STORE_DATA_LOST] = MESSAGES[STORE_DATA_LOST]
        return found

    @property
    def _is_silent(self) -> bool:
        return self._missed_checks >= MISSED_CHECKS_MAX

    def _pair(self) -> PairStatus | None:
        pair = self._memory.pair
        return None if pair is None else pair.status()

    def _check(self) -> None:
        self._missed_checks = 0 if self._memory.is_transferring() else self._missed_checks + 1
        self._checks_until_usage -= 1
        if not self._is_probing:
            self._is_probing = True
            self._memory.slot_owner(0).add_done_callback(self._on_response)
            if self._checks_until_usage <= 0:
                self._checks_until_usage = USAGE_CHECKS
                self._memory.usage().add_done_callback(self._on_usage)
        self._refusal.update(self._memory.writes_refused)
        self._loss.update(self._memory.losses_detected)
        self._log_changes()
        self._set_isolated(self._is_silent and self._has_lost_peers())

    def _set_isolated(self, is_isolated: bool) -> None:
        if is_isolated != self._is_isolated:
            self._is_isolated = is_isolated
            if is_isolated:
                log.warning("%s: redirecting clients to them", ISOLATED)
            self._on_isolation(is_isolated)

    def _on_response(self, probe: asyncio.Future[Owner]) -> None:
        self._is_probing = False
        if probe.cancelled():
            return
        if (error := probe.exception()) is not None:
            self._error = str(error)
            return
        self._missed_checks, self._error = 0, ""
        self._has_responded = True
        self._set_isolated(False)

    def _on_usage(self, probe: asyncio.Future[Usage]) -> None:
        if probe.cancelled() or probe.exception() is not None:
            return
        usage = probe.result()
        # A single refusal is normal during a failover.
        self._write_error, self._usage = self._usage.write_error and usage.write_error, usage
        threshold = usage.limit_bytes * (RELIEVED_SHARE if self._is_nearly_full else FULL_SHARE)
        self._is_nearly_full = not usage.evicts and 0 < threshold <= usage.used_bytes

    def _log_changes(self) -> None:
        problems = self.problems()
        for cause, recovered in _RECOVERED.items():
            if cause in problems and cause not in self._logged:
                self._logged.add(cause)
                log.warning("this node reports %s: %s", cause, problems[cause])
            elif cause in self._logged and cause not in problems and self._has_recovered(cause):
                self._logged.remove(cause)
                log.info(recovered)

    def _has_recovered(self, cause: str) -> bool:
        """Return False if a problem has only disappeared because the whole store is down."""
        if cause == STORE_ALONE and (pair := self._pair()) is not None:
            return pair.state == "replicated"
        return not self._is_silent
