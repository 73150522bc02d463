"""The notifications with which a sender wakes an idle relay on PostgreSQL.

A transaction that has run NOTIFY holds one lock for the whole server until its commit is durable,
so such transactions commit one at a time. A sender therefore notifies after its commit, in a
transaction that has nothing to make durable. If that fails, the relay's next poll finds the row.
"""

from typing import Final

from dss.client.clock import clock_s

CHANNEL: Final = "dss_outbox"
NOTIFY: Final = f"NOTIFY {CHANNEL}"
NOTIFICATIONS_MAX: Final = 10
NOTIFICATIONS_S: Final = 0.5
"""A sender notifies at most that often within this time. A busy relay polls often anyway."""


class NotificationLimit:
    """Counts the notifications of one outbox. Concurrent threads may exceed the limit slightly."""

    def __init__(self) -> None:
        self._count = 0
        self._until_s = 0.0

    def allows(self) -> bool:
        """Return True if a notification may be sent now, and count it."""
        if clock_s() >= self._until_s:
            self._count = 0
            self._until_s = clock_s() + NOTIFICATIONS_S
        self._count += 1
        return self._count <= NOTIFICATIONS_MAX
