"""A buffer of recent lock events, which feeds event streams and push notifications on every node.

Events are numbered consecutively, and a number identifies the same event on every node. A node
retains at least the last EVENTS_MAX events that it has applied since it started or last installed a
snapshot.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from dss.base.limits import EVENTS_MAX
from dss.server.core.locks.history import Hold

WAITING: Final = "waiting"
GAVE_UP: Final = "gave_up"
"""Event type: a wait ended without a grant."""
LAPSED: Final = "lapsed"
"""Event type: a reserved wait queue position expired."""
NOT_RENEWED: Final = "not_asked_again"

WaitEvent = tuple[str, str, str, str, str, str, int]
"""An event about a waiter: (type, lock name, session id, session name, owner, detail, log_ms).

The type is WAITING, GAVE_UP or LAPSED. The detail is the mode for WAITING, otherwise the reason.
"""
JournalEvent = Hold | tuple[Hold] | WaitEvent
"""A lock event. A bare `Hold` means that the lock was granted to that holder. A `Hold` wrapped in a
1-tuple means that the holder released or lost the lock.
"""
Loss = tuple[str, str, int, str, str]
"""A lock or session that a client has lost: (session id, lock name, fencing token, owner, reason).

The lock name is empty if the whole session was lost.
"""


def lock_name(event: JournalEvent) -> str:
    if isinstance(event, Hold):
        return event.name
    return event[0].name if len(event) == 1 else event[1]


class Journal:
    """Recent lock events, and the ended sessions and revoked locks not yet reported to clients.

    Attributes:
        record: appends an event. It is the list's bound `append` for speed, because every grant
            calls it.
    """

    def __init__(self) -> None:
        self._events: list[JournalEvent] = []
        self._base_number = 0
        self._losses: deque[Loss] = deque(maxlen=EVENTS_MAX)
        self.record: Callable[[JournalEvent], None] = self._events.append
        self.resets = 0
        """How many times a snapshot has replaced the lock state. Installing a snapshot skips log
        entries, so sessions may have ended and locks may have been lost without an event in this
        journal.
        """

    @property
    def newest(self) -> int:
        """The number of the latest event, or 0 if there has been none."""
        return self._base_number + len(self._events)

    @property
    def oldest(self) -> int:
        """The number of the oldest event that this node still retains."""
        return self._base_number + 1

    def since(self, number: int, count: int) -> Sequence[JournalEvent]:
        """Return up to `count` events after event `number`, which must be at least `oldest - 1`."""
        start = number - self._base_number
        assert start >= 0, (number, self._base_number)
        return self._events[start : start + count]

    def trim(self) -> None:
        """Keep only the newest EVENTS_MAX events, once there are twice that many.

        Trimming in bulk amortizes the cost.
        """
        surplus = len(self._events) - EVENTS_MAX
        if surplus > EVENTS_MAX:
            del self._events[:surplus]
            self._base_number += surplus

    def record_loss(self, loss: Loss) -> None:
        """Record that a session ended or a lock was revoked, so that its client can be notified."""
        self._losses.append(loss)

    def take_losses(self) -> list[Loss]:
        """Return and clear the records of ended sessions and revoked locks, oldest first."""
        if not self._losses:
            return []
        losses = list(self._losses)
        self._losses.clear()
        return losses

    def reset(self, newest: int) -> None:
        """Discard all events after a snapshot is installed. The next event is `newest` + 1."""
        self._events.clear()
        self._losses.clear()
        self._base_number = newest
        self.resets += 1
