"""Slows down a standby that keeps failing to copy the data, because each attempt forks the primary.

Redis retries at least once a second, and has no setting for that. The replication user is therefore
disabled between attempts, which does not disconnect the attempt in progress. Every cache node does
this by itself, so the shortest delay applies, and a node's crash leaves no user disabled.
"""

import time
from typing import Final, Literal

from dss.base.backoff import Backoff

DELAY: Final = Backoff(0.5, 60.0)
ENABLE_EVERY_S: Final = 1.0


class SyncBackoff:
    """Follows the full synchronizations of one primary."""

    def __init__(self) -> None:
        self._total: int | None = None
        self._attempts = 0
        self._enable_at = 0.0
        self._is_disabled = False

    @property
    def is_failing(self) -> bool:
        return self._attempts > 1

    def update(
        self, total: int, *, has_replica: bool, is_confirming: bool
    ) -> Literal["on", "off"] | None:
        """Take the primary's number of attempts, and return the ACL rule for the user, if any."""
        now, has_begun = time.monotonic(), self._total is not None and total > self._total
        self._total = total
        self._attempts += has_begun
        if is_confirming:
            self._attempts, self._enable_at = 0, now
        if self.is_failing and (has_begun or has_replica):
            self._enable_at = now + DELAY.delay_s(self._attempts)
            self._is_disabled = True
            return "off" if has_begun else None
        if now >= self._enable_at and (self._is_disabled or not has_replica):
            self._enable_at, self._is_disabled = now + ENABLE_EVERY_S, False
            return "on"
        return None
