"""Near caches: tracks the copies that this node's clients hold, and invalidates them.

Theory of operation
-------------------

A near cache is a cache inside a client's process. A key's home node tracks only which nodes cache
the key, so each node is responsible for its clients' copies. Some events drop or replace the node's
own copy of a key: an Invalidate from the home, a local write, or a restart or shutdown of the home.
The node defers such an event, and sends an invalidation to every client that caches the key. Once
each of those clients has acknowledged it or its lease has expired, the event is processed as if it
had just arrived. The clients' copies are still correct during the wait, because the write has not
happened yet.

A client has one lease for all its copies. The client counts the lease period from the time it sent
its renewal, and subtracts a margin for clock drift. This node counts from the renewal's arrival,
and adds that margin. A client's lease never outlasts the leases on the node's own copies
(leases.py), and it is not renewed while the client has an unacknowledged invalidation.

Once this node evicts a key, the home no longer sends it invalidations for that key. Keys that
clients cache are therefore pinned (exempt from eviction), up to half of the node's cache capacity.
The records of which client caches which key may use additional memory, up to a third of that
capacity.

If no client has a near cache, this module costs one comparison per event and per batch of events.
The messages to clients are sent by services/cache/near.py.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from dss.server.common import internal_limits
from dss.server.core.mesi.agent import Agent
from dss.server.core.mesi.effects import (
    FOREVER_MS,
    Event,
    InvalidateNearCopy,
    Leave,
    LinkDown,
    LinkUp,
    Receive,
    Write,
)
from dss.server.core.mesi.leases import with_margin_ms
from dss.server.core.mesi.lines import Lease, Line
from dss.server.core.mesi.messages import HomeFailed, Invalidate, Leaving

CACHE_NEAR_COOLDOWN_MS: Final = 2_000
"""After a write invalidates a key in the clients' in-process (near) caches, no client may cache the
key for this long, because it is likely to be written again.
"""
CACHE_NEAR_COOLDOWN_KEYS_MAX: Final = 10_000
"""How many recently written keys a node tracks, in order to keep them out of the clients'
in-process (near) caches for a while.
"""

Scope = tuple[str, str]
"""The near-cache copies that an invalidation covers: one key as ("key", key), all keys of one home
node as ("home", node id), or ALL.
"""
ALL: Final[Scope] = ("all", "")
LINE_BYTES: Final = 350
COPY_BYTES: Final = 100
"""The measured memory cost of tracking one key in one client's near cache. Each distinct key also
costs LINE_BYTES.
"""
SWEEP_COPIES_MAX: Final = 1_000
"""The maximum number of near-cache tracking records that are freed per batch of events, after their
clients' leases have ended.
"""


class NearClient:
    """This node's record of one client's near cache (a cache inside the client's process).

    The record lasts until the client's lease on its copies ends. A new lease gets a new record.
    """

    __slots__ = ("counts", "end_ms", "homes", "keys", "ref", "unacked", "until_ms")

    def __init__(self, ref: int) -> None:
        self.ref = ref
        self.until_ms = 0
        """The nominal expiry of the client's lease, without a margin for clock drift."""
        self.end_ms = 0
        """The time by which the lease has certainly expired: `until_ms` plus the drift margin."""
        self.keys: dict[str, None] = {}
        self.homes: dict[str, Lease] = {}
        """Maps each home node whose keys the client caches to the lease under which this node reads
        its own copies of those keys. The client's lease must not outlast any of these leases.
        """
        self.counts: dict[str, int] = {}
        """The number of keys in the client's near cache, by the id of the keys' home node."""
        self.unacked: dict[int, str | None] = {}
        """The invalidations that the client has not acknowledged. Maps each one's number to its
        key, or to None if it covers all keys.
        """


class NearLine:
    """The clients that hold one key in their near caches, and the size of the key's cache line."""

    __slots__ = ("clients", "size")

    def __init__(self, size: int) -> None:
        self.size = size
        self.clients: dict[NearClient, None] = {}


class Barrier:
    """Events, such as writes, that must wait until clients have dropped their near-cache copies."""

    __slots__ = ("events", "invalidations", "until_ms")

    def __init__(self, invalidations: list[tuple[NearClient, int]]) -> None:
        self.events: list[Event] = []
        self.invalidations = invalidations
        self.until_ms = max(client.end_ms for client, _ in invalidations)
        """The time by which the leases of all awaited clients have expired, which ends the wait. A
        client's lease is not renewed until it has acknowledged its invalidations.
        """

    def is_over(self, now_ms: int) -> bool:
        return now_ms >= self.until_ms or not any(
            n in client.unacked for client, n in self.invalidations
        )


class NearTracker:
    """Grants, tracks and invalidates the copies in the near caches of one node's clients.

    A near cache is a cache inside the client's own process.

    Args:
        agent: holds this node's cache lines, from which the clients' copies are made.
        home_of: maps a key to the node id of its home.
        capacity_bytes: the capacity of this node's cache.
    """

    def __init__(self, agent: Agent, home_of: Callable[[str], str], capacity_bytes: int) -> None:
        self.busy = False
        """True while there are near-cache clients, deferred events, or tracking records to free."""
        self.clients: dict[int, NearClient] = {}
        """The clients whose lease may still be valid, in the order of their last renewal."""
        self.lines: dict[str, NearLine] = {}
        self.held_bytes = 0
        """The total size of the cache lines that cannot be evicted because clients hold copies."""
        self.copy_count = 0
        """The total number of copies held by all clients."""
        self.quiet_ms = CACHE_NEAR_COOLDOWN_MS
        self._agent = agent
        self._home_of = home_of
        self._lease_ms = min(internal_limits.CACHE_NEAR_MS, agent.lease_ms // 3)
        self._bytes_max = capacity_bytes // 2
        self._tracking_bytes_max = capacity_bytes // 3
        self._ended: list[NearClient] = []
        """The clients whose lease has ended, and whose tracking records have not been freed yet."""
        self._barriers: dict[Scope, Barrier] = {}
        self._quiet: dict[str, int] = {}
        """Maps a recently invalidated key to the time until which no near cache may store it."""
        self._next_number = 1
        self._out: list[InvalidateNearCopy] = []

    # --- requests from clients --------------------------------------------------------------

    def renew(self, ref: int, now_ms: int, *, fresh: bool, gone: Iterable[str] = ()) -> int:
        """Renew the lease under which a client may read its near cache.

        Return the lease's length in ms, or 0 if it cannot be renewed now.

        Args:
            ref: the client's id.
            fresh: True if the client's near cache is empty.
            gone: the keys that the client has dropped by itself.
        """
        client = self.clients.get(ref)
        if client is not None and (fresh or client.end_ms <= now_ms):
            self._end(client)
            client = None
        if client is None:
            client = NearClient(ref)
        for key in gone:
            self._drop(client, key)
        if client.unacked:
            return 0
        ends = (lease.end_ms for lease in client.homes.values())
        until_ms = min((now_ms + self._lease_ms, *ends))
        if until_ms < now_ms + self._lease_ms // 2:
            self._invalidate(client, None)
            return 0
        length_ms = until_ms - now_ms
        client.until_ms = until_ms
        client.end_ms = now_ms + with_margin_ms(length_ms)
        self.clients.pop(ref, None)
        self.clients[ref] = client
        self.busy = True
        return length_ms

    def grant(self, ref: int, line: Line, now_ms: int) -> bool:
        """Return True if the client `ref` may keep `line` in its near cache, and track that copy.

        The cache line must be readable.
        """
        client = self.clients.get(ref)
        if client is None or client.unacked or now_ms >= client.until_ms:
            return False
        key = line.key
        if line.lease.end_ms < client.until_ms or now_ms < self._quiet.get(key, 0):
            return False
        home = self._home_of(key)
        if any(scope in self._barriers for scope in (("key", key), ("home", home), ALL)):
            return False
        if key not in client.keys:
            if not self._add(client, line):
                return False
            client.counts[home] = client.counts.get(home, 0) + 1
        client.homes[home] = line.lease
        return True

    def dropped(self, ref: int, number: int) -> None:
        """Handle a client's acknowledgement of the invalidation numbered `number`."""
        client = self.clients.get(ref)
        if client is None or number not in client.unacked:
            return
        key = client.unacked.pop(number)
        if key is None:
            self._end(client)
        else:
            self._drop(client, key)

    # --- called from CacheNode.step ---------------------------------------------------------

    def release_deferred(self, events: Sequence[Event], now_ms: int) -> Sequence[Event]:
        """Expire clients' near-cache leases, and return the events to process now.

        An event is deferred while clients still hold near-cache copies that it would make stale.
        The result lists the deferred events whose wait is over, followed by `events`.
        """
        while self.clients:
            client = next(iter(self.clients.values()))
            if client.end_ms > now_ms:
                break
            self._end(client)
        self._sweep()
        released: list[Event] = []
        for scope, barrier in list(self._barriers.items()):
            if barrier.is_over(now_ms):
                self._agent.counters.near_silent += now_ms >= barrier.until_ms
                del self._barriers[scope]
                released += barrier.events
        self.busy = bool(self.clients or self._ended or self._barriers)
        return [*released, *events] if released else events

    def defer(self, event: Any, now_ms: int) -> bool:
        """Postpone `event` if it would make the copies in clients' in-process caches stale.

        Return True if the event was postponed. It is processed once the clients have dropped those
        copies or their leases have expired. Later events from the same peer may be postponed too,
        to keep them in order.
        """
        kind = type(event)
        if kind is Write:
            return self._defer_until_dropped(("key", event.key), event, now_ms)
        if kind is Leave:
            return self._defer_until_dropped(ALL, event, now_ms)
        if kind not in (Receive, LinkUp, LinkDown):
            return False
        home = ("home", event.peer)
        if home in self._barriers:  # preserve the order of all events from one peer
            self._barriers[home].events.append(event)
            return True
        if kind is LinkUp:
            boot = self._agent.routes.boots.get(event.peer)
            return boot != event.boot and self._defer_until_dropped(home, event, now_ms)
        if kind is Receive:
            message = event.message
            if type(message) is Invalidate:
                return self._defer_until_dropped(("key", message.key), event, now_ms)
            if type(message) is Leaving:
                return self._defer_until_dropped(home, event, now_ms)
            if type(message) is HomeFailed:
                return self._defer_until_dropped(("home", message.home), event, now_ms)
        return False

    def next_deadline_ms(self) -> int:
        """Return the next time at which `release_deferred` has work to do."""
        if self._ended:
            return 0
        due = FOREVER_MS
        for client in self.clients.values():
            due = client.end_ms
            break
        for barrier in self._barriers.values():
            due = min(due, barrier.until_ms)
        return due

    def take_effects(self) -> list[InvalidateNearCopy]:
        effects, self._out = self._out, []
        return effects

    @property
    def needs_step(self) -> bool:
        """True if `CacheNode.step` should run to make progress on clients' near caches.

        Either there are invalidations to send, or events are waiting for clients to drop copies.
        """
        return bool(self._out or self._barriers)

    # --- invalidation -----------------------------------------------------------------------

    def _defer_until_dropped(self, scope: Scope, event: Event, now_ms: int) -> bool:
        """Invalidate clients' near-cache copies in `scope`, and defer `event` until they are gone.

        `scope` is one key, the keys of one home node, or all keys. Return True if `event` was
        deferred, or False if no client has such a copy.
        """
        barrier = self._barriers.get(scope)
        if barrier is None:
            kind, name = scope
            key = name if kind == "key" else None
            holders = [client for client in self._holders(kind, name) if client.end_ms > now_ms]
            if not holders:
                return False
            if key is not None:
                self._start_quiet_period(key, now_ms)
            invalidations = [(client, self._invalidate(client, key)) for client in holders]
            barrier = self._barriers[scope] = Barrier(invalidations)
        barrier.events.append(event)
        return True

    def _holders(self, kind: str, name: str) -> Iterable[NearClient]:
        if kind == "key":
            line = self.lines.get(name)
            return () if line is None else line.clients
        return [client for client in self.clients.values() if kind == "all" or name in client.homes]

    def _invalidate(self, client: NearClient, key: str | None) -> int:
        """Tell a client to drop one key from its near cache, or all keys if `key` is None.

        Return the invalidation's number, which the client repeats in its acknowledgement.
        """
        number = self._next_number
        self._next_number += 1
        client.unacked[number] = key
        self._out.append(InvalidateNearCopy(client.ref, number, key))
        return number

    def _start_quiet_period(self, key: str, now_ms: int) -> None:
        """Keep `key` out of clients' in-process caches for a while, as more writes are likely."""
        quiet = self._quiet
        quiet.pop(key, None)
        while quiet:
            first = next(iter(quiet))
            if quiet[first] > now_ms and len(quiet) < CACHE_NEAR_COOLDOWN_KEYS_MAX:
                break
            del quiet[first]
        quiet[key] = now_ms + self.quiet_ms

    # --- tracking ---------------------------------------------------------------------------

    def _add(self, client: NearClient, line: Line) -> bool:
        """Record that the client has `line` in its near cache.

        Return False, and record nothing, if that would exceed a memory limit.
        """
        key = line.key
        known = self.lines.get(key)
        lines = len(self.lines) + (known is None)
        if lines * LINE_BYTES + (self.copy_count + 1) * COPY_BYTES > self._tracking_bytes_max:
            return False
        if known is None:
            if self.held_bytes + line.size > self._bytes_max:
                return False
            known = self.lines[key] = NearLine(line.size)
            self.held_bytes += line.size
        known.clients[client] = None
        client.keys[key] = None
        self.copy_count += 1
        return True

    def _end(self, client: NearClient) -> None:
        """End the lease under which a client may read its near cache.

        The records of the keys that it cached are freed later, by `_sweep`.
        """
        del self.clients[client.ref]
        client.until_ms = client.end_ms = 0
        client.unacked.clear()
        self._ended.append(client)

    def _sweep(self) -> None:
        """Free the records of which keys clients had cached, once those clients' leases have ended.

        One call frees at most SWEEP_COPIES_MAX records.
        """
        left = SWEEP_COPIES_MAX
        while self._ended and left > 0:
            client = self._ended[-1]
            while client.keys and left > 0:
                self._drop(client, next(reversed(client.keys)))
                left -= 1
            if not client.keys:
                self._ended.pop()

    def _drop(self, client: NearClient, key: str) -> None:
        """Record that the client no longer holds `key`."""
        if key not in client.keys:
            return
        del client.keys[key]
        self.copy_count -= 1
        if client.end_ms:
            home = self._home_of(key)
            client.counts[home] -= 1
            if not client.counts[home]:  # this home's lease no longer limits the client's lease
                del client.counts[home], client.homes[home]
        line = self.lines[key]
        del line.clients[client]
        if not line.clients:
            del self.lines[key]
            self.held_bytes -= line.size

    def check_invariants(self) -> None:
        """Raise AssertionError if the counts of near-cache copies by client and by key disagree."""
        clients = [*self.clients.values(), *self._ended]
        held = sum(len(client.keys) for client in clients)
        assert held == self.copy_count == sum(len(line.clients) for line in self.lines.values())
        assert self.held_bytes == sum(line.size for line in self.lines.values())
        assert self.busy or not (clients or self._barriers)
