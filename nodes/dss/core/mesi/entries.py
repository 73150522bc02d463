"""What a home keeps: its keys, the open transaction of each, and what it knows of its peers.

What must not live here: what is done with them (directory.py).
"""

from __future__ import annotations

from collections import deque

from dss.core.mesi.effects import FOREVER_MS
from dss.core.mesi.messages import CacheMessage, GetClaim, Record, Request
from dss.core.mesi.states import Phase, State


class Window:
    """Which request ids of one peer's process have been seen: a duplicate does nothing."""

    __slots__ = ("boot", "floor", "seen")

    def __init__(self, boot: str) -> None:
        self.boot = boot
        self.floor = 0
        self.seen: dict[int, None] = {}

    def is_new(self, request: int, floor: int) -> bool:
        if request < self.floor or request in self.seen:
            return False
        if floor > self.floor:
            self.floor = floor
            # Ids arrive nearly in order, so the ones below the floor stand in front.
            while self.seen:
                oldest = next(iter(self.seen))
                if oldest >= floor:
                    break
                del self.seen[oldest]
        self.seen[request] = None
        return True


class Txn:
    """The open transaction of a key."""

    __slots__ = (
        "boot",
        "created",
        "id",
        "message",
        "peer",
        "record",
        "retry_ms",
        "version",
        "waiting",
    )

    def __init__(self, txn_id: int, peer: str, boot: str, message: Request) -> None:
        self.id = txn_id
        self.peer = peer
        self.boot = boot
        self.message = message
        self.record: Record | None = None
        self.version = 0
        self.created = False
        self.waiting: dict[str, CacheMessage] = {}
        """Peers that have not answered yet, and what to repeat to them."""
        self.retry_ms = FOREVER_MS


class Waiter:
    """A request for a claim that another one has."""

    __slots__ = ("boot", "end_ms", "entry", "message", "peer")

    def __init__(self, entry: Entry, peer: str, boot: str, message: GetClaim, end_ms: int) -> None:
        self.entry = entry
        self.peer = peer
        self.boot = boot
        self.message = message
        self.end_ms = end_ms


class Claim:
    """Somebody loads the key's value."""

    __slots__ = ("end_ms", "entry", "number", "overdue", "since", "waiters")

    def __init__(
        self, entry: Entry, number: int, end_ms: int, waiters: dict[Waiter, None], since: int
    ) -> None:
        self.entry = entry
        self.number = number
        self.since = since
        """The first claim since the key was written, or one was given back: its value is stored if
        it comes before the others'."""
        self.overdue = False
        self.end_ms = end_ms
        self.waiters = waiters
        """In the order in which they get it."""


class Entry:
    """A key at its home. `known`: `version` and `expires_ms` are what main memory has."""

    __slots__ = (
        "claim",
        "expires_ms",
        "key",
        "known",
        "learnt_txn",
        "phase",
        "queue",
        "sharers",
        "state",
        "txn",
        "version",
    )

    def __init__(self, key: str) -> None:
        self.key = key
        self.phase = Phase.IDLE
        self.state = State.I
        self.sharers: dict[str, tuple[int, int]] = {}
        """node -> (transaction that granted the copy, number of the node's lease then)."""
        self.known = False
        self.learnt_txn = 0
        """The transaction that has made it known."""
        self.version = 0
        self.expires_ms = FOREVER_MS
        self.txn: Txn | None = None
        self.claim: Claim | None = None
        self.queue: deque[tuple[int, str, str, Request]] | None = None
        """(give up at, node, its process, request). None when nobody waits, as in lines.py."""
