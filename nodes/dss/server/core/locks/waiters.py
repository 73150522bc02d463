"""Waiters, their order in a wait queue, and queue positions reserved for retries."""

from bisect import bisect_left
from typing import Final

import msgspec

PRIORITY_STEP_MS: Final = 1_000
"""Each priority level queues a waiter as if it had arrived this much earlier."""
UPGRADE_RANK: Final = -(1 << 60)
"""The sort key that puts a shared-to-exclusive upgrade first in the wait queue. The other waiters
are blocked by the upgrading owner's shared lock anyway.
"""


class Waiter(msgspec.Struct, eq=False, gc=False):
    """A request that is waiting for one or more locks.

    `index` and `position` locate the command that will receive the result: its log index, and its
    position within that entry.
    """

    ticket: int
    """A serial number that identifies the wait and increases in arrival order. In a deadlock, the
    wait with the highest ticket is the one that fails.
    """
    names: tuple[str, ...]
    """The names of the requested locks. The waiter is in the wait queue of each."""
    session: str
    owner: str
    kind: str
    """`one` (a single lock), `many` (all of `names` atomically) or `upgrade`."""
    mode: str
    permits: int
    limit: int
    priority: int
    since_ms: int
    deadline_ms: int
    joined_ms: int
    """When the client last sent or retried this request, on the leader's clock as recorded in the
    Raft log.
    """
    confirm_ms: int
    index: int
    position: int
    seq: int = 0
    key: str = ""
    duplicates: list[tuple[int, int]] | None = None
    """Earlier attempts of this request (same `seq` or idempotency key), each as (log index,
    position in the entry). They all receive the same result.
    """
    campaign: bool = False
    """True if the waiter is a standby in a leader election. This affects only how it is shown."""
    rank: int = 0
    size: int = 0
    """The estimated memory use in bytes. It is derived, so snapshots omit it."""

    @property
    def requests(self) -> list[tuple[int, int]]:
        """The (log index, position in the entry) of each attempt of this request, oldest first."""
        newest = (self.index, self.position)
        return [*self.duplicates, newest] if self.duplicates else [newest]

    def __post_init__(self) -> None:
        self.rank = UPGRADE_RANK if self.kind == "upgrade" else rank(self.since_ms, self.priority)


def rank(since_ms: int, priority: int) -> int:
    """Return a waiter's sort key in a wait queue. Lower is served first; ties go by arrival.

    A waiter is ranked as if it had arrived PRIORITY_STEP_MS earlier for each level of its priority.
    A low-priority waiter therefore cannot starve, and the order of two queued waiters never
    changes.
    """
    return since_ms - priority * PRIORITY_STEP_MS


class Reservation(msgspec.Struct, eq=False, gc=False):
    """A wait queue position held for a client's retry after a deadlock or a node shutdown."""

    ticket: int
    session: str
    owner: str
    names: tuple[str, ...]
    since_ms: int
    until_ms: int = 0
    """When the reservation expires, on the leader's clock as recorded in the Raft log. Below
    feature level 2 it is 0, and the reservation lasts until its session ends.
    """


def queue_key(waiter: Waiter) -> tuple[int, int]:
    """Return the key by which wait queues are sorted."""
    return waiter.rank, waiter.ticket


def queue_index(queue: list[Waiter], waiter: Waiter) -> int:
    """Return the waiter's index in `queue`, which must contain it."""
    index = bisect_left(queue, queue_key(waiter), key=queue_key)
    assert queue[index] is waiter, f"not in this wait queue: {waiter}"
    return index
