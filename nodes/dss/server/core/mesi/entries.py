"""The data structures of the coherence directory at a key's home node.

They are each key's directory entry, the key's open transaction, the key's load lease (one client's
right to load the value), and the request ids kept for deduplication.
"""

from collections import deque

import msgspec

from dss.server.core.mesi.effects import FOREVER_MS
from dss.server.core.mesi.messages import CacheMessage, GetLoadLease, Record, Request
from dss.server.core.mesi.request_ids import Outcomes, WriteLog
from dss.server.core.mesi.states import IDLE, INVALID


class DedupWindow:
    """The request ids seen from one process of a peer, used to drop duplicate requests."""

    __slots__ = ("boot", "floor", "seen")

    def __init__(self, boot: str) -> None:
        self.boot = boot
        self.floor = 0
        self.seen: dict[int, None] = {}

    def is_new(self, request: int, floor: int) -> bool:
        """Record the request id. Return True unless the request is a duplicate or obsolete.

        `floor` is the lowest id among the sender's pending requests. Lower ids are forgotten, and
        are treated as obsolete from then on.
        """
        if request < self.floor or request in self.seen:
            return False
        if floor > self.floor:
            self.floor = floor
            # Ids arrive nearly in order, so those below the floor are at the front of the dict.
            while self.seen:
                oldest = next(iter(self.seen))
                if oldest >= floor:
                    break
                del self.seen[oldest]
        self.seen[request] = None
        return True


class Txn(msgspec.Struct, eq=False, gc=False):
    """A transaction: the one request that a home node is executing for a key, and its progress."""

    id: int
    peer: str
    boot: str
    message: Request
    record: Record | None = None
    log: WriteLog | None = None
    """The write log of the value that was read from the backing store, if it has one."""
    outcomes: Outcomes = ()
    """The outcomes that the requests with an id have if this transaction's write succeeds."""
    version: int = 0
    created: bool = False
    waiting: dict[str, CacheMessage] = {}
    """The peers that have not replied yet, each with the message to retransmit to it."""
    retry_ms: int = FOREVER_MS
    postponed_ms: int = 0
    """For how long the next retransmission has waited for a congested link."""


class Waiter:
    """A request that waits for a write to the key, or for another client's load of its value."""

    __slots__ = ("boot", "end_ms", "entry", "message", "peer")

    def __init__(
        self, entry: Entry, peer: str, boot: str, message: GetLoadLease, end_ms: int
    ) -> None:
        self.entry = entry
        self.peer = peer
        self.boot = boot
        self.message = message
        self.end_ms = end_ms


class LoadLease:
    """One client's right to load a key's value and store it. `number` is the lease's token."""

    __slots__ = ("end_ms", "entry", "first_number", "number", "overdue", "waiters")

    def __init__(
        self, entry: Entry, number: int, end_ms: int, waiters: dict[Waiter, None], first_number: int
    ) -> None:
        self.entry = entry
        self.number = number
        self.first_number = first_number
        """The oldest load lease token with which a client can still store its loaded value. This is
        below the current token (`number`) if earlier leases on the key timed out, because their
        holders may still finish loading.
        """
        self.overdue = False
        self.end_ms = end_ms
        self.waiters = waiters
        """The requests that wait for this lease, in FIFO order."""


class Entry:
    """What a key's home node knows about the key: who caches it, and the request in progress.

    `version` and `expires_ms` describe the key's value in the backing store. They are valid only
    while `known` is True.
    """

    __slots__ = (
        "expires_ms",
        "key",
        "known",
        "known_txn",
        "load_lease",
        "phase",
        "queue",
        "sharers",
        "state",
        "txn",
        "version",
    )

    def __init__(self, key: str) -> None:
        self.key = key
        self.phase = IDLE
        self.state = INVALID
        self.sharers: dict[str, tuple[int, int]] = {}
        """Maps each node that caches the key to (transaction id, lease number).

        The id is that of the transaction that granted the node's copy. The lease number is the
        node's `PeerLease.number` at that time. If the node's lease number has changed since, its
        lease was interrupted and the copy has expired.
        """
        self.known = False
        self.known_txn = 0
        """The id of the transaction that last read or wrote `version` and `expires_ms`."""
        self.version = 0
        self.expires_ms = FOREVER_MS
        self.txn: Txn | None = None
        self.load_lease: LoadLease | None = None
        self.queue: deque[tuple[int, str, str, Request]] | None = None
        """The requests that wait for the key's open transaction, as (deadline, peer, peer's boot
        id, request). None if there are none, to save RAM.
        """
