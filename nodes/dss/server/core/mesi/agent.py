"""The requester's side of the protocol: this node's cached copies and its pending requests.

Theory of operation
-------------------

Each key has a *home*: the node that orders its writes and tracks its copies. Each key that this
node uses has a cache line here, and each line is a small state machine. It has four stable states
(I, S, E, M) and three transient ones (I_S, I_M, S_M), in which a request is pending at the key's
home. Events come from local clients (Read, Write) and from the home (Grant, Refuse, Invalidate,
Downgrade). `_table` lists the legal transitions. Stale and duplicate messages are dropped before
the table is consulted, so an event with no transition from the current state indicates a bug.

A line has at most one pending request. Operations that arrive meanwhile wait in a FIFO queue on the
line, and are combined where possible (combining.py). If no node serves the key at the moment but
one is expected to soon, the request is *parked* (held back) until a node serves the key.

If this node is the key's home and no other node holds the key, a plain put is a *direct write*
(directory.py). It is pending like any other write, but the node passes it to the directory without
routing, and a DirectGrant completes it.

A cached copy is readable only under a lease from its home, and all copies from one home share one
lease. Each request or renewal that the home responds to extends the lease. This node counts the new
period from the time it *sent* the message, and subtracts a margin for clock drift. The home counts
from the time the message arrived, and adds that margin. The lease therefore always expires on this
node first.

An expired lease is never revived: its copies stay unreadable, and later copies get a new `Lease`
object. A copy is served only while both its lease and its TTL hold, and the check and the read
happen in one synchronous call.

A Grant is the home's successful response. Its value can always be returned to the client, because
the home executed the operation between the request and the response. The value is also cached,
except in two cases: the lease has expired in the meantime, or an Invalidate for a later write
arrived before the Grant (`voided_by`).
"""

from collections import deque
from collections.abc import Callable, Container, Iterable
from sys import intern
from typing import Any, Final

from dss.base import limits
from dss.server.core.mesi.combining import RequestBatch
from dss.server.core.mesi.effects import (
    FOREVER_MS,
    CacheResult,
    DirectGrant,
    Effect,
    LinkDown,
    LinkUp,
    Read,
    Receive,
    Send,
    Write,
)
from dss.server.core.mesi.eviction import Link, Sieve
from dss.server.core.mesi.failure_detector import FailureDetector
from dss.server.core.mesi.leases import Leases, less_margin_ms
from dss.server.core.mesi.lines import (
    NO_LEASE,
    Counters,
    Lease,
    Line,
    ParkedRequest,
    PendingRequest,
)
from dss.server.core.mesi.messages import (
    PUT,
    CacheMessage,
    Downgrade,
    Evict,
    FetchReply,
    GetExclusive,
    GetShared,
    Grant,
    GrantAck,
    Invalidate,
    InvalidateAck,
    LeaseGrant,
    Refuse,
    Renew,
    Request,
    describe_key,
)
from dss.server.core.mesi.routes import Routes
from dss.server.core.mesi.states import (
    EXCLUSIVE,
    I_M,
    I_S,
    INVALID,
    MODIFIED,
    S_M,
    SHARED,
    STABLE_MAX,
    STATES,
    IllegalTransition,
    State,
)

CACHE_LINE_OVERHEAD_BYTES: Final = 850
"""The bytes counted against a node's cache capacity for each cached value, besides its key and
data.

The measured overhead is 350 bytes on the caching node, plus 500 bytes on the key's home node, which
tracks who has a copy. Every node is the home node for an equal share of the keys. Each node
therefore counts the sum of both amounts for every value that it caches.
"""

Handler = Callable[["Agent", Line, Any, int], None]


def _table() -> dict[tuple[State, type], Handler]:
    """Build the transition table, which maps (line state, event type) to a handler."""
    return {
        (INVALID, Read): Agent._request_shared,
        (INVALID, Write): Agent._request_exclusive,
        (INVALID, Invalidate): Agent._invalidated,
        (INVALID, Downgrade): Agent._downgraded,
        **{
            (state, event): handler
            for state in (SHARED, EXCLUSIVE, MODIFIED)
            for event, handler in (
                (Read, Agent._hit),
                (Write, Agent._request_exclusive),
                (Invalidate, Agent._invalidated),
                (Downgrade, Agent._downgraded),
            )
        },
        **{
            (state, event): handler
            for state in (I_S, I_M, S_M)
            for event, handler in (
                (Read, Agent._wait),
                (Write, Agent._wait),
                (Grant, Agent._granted),
                (Refuse, Agent._refused),
                (Invalidate, Agent._invalidated),
                (Downgrade, Agent._downgraded),
            )
        },
        (I_M, DirectGrant): Agent._granted_directly,
        (S_M, DirectGrant): Agent._granted_directly,
    }


RENEWALS_OPEN_MAX: Final = 8
RETRY_AFTER_MS: Final = 200
LOAD_LEASE_ENDED: Final = (
    "the claim is no longer valid, so nothing was stored: load the value again"
)
ID_EXPIRED: Final = "request_id_expired"
BUSY_KEY: Final = (
    "too many requests wait for this key, which are served one by one: send fewer at once, or "
    "spread them over several keys"
)
QUEUE_TIMEOUT: Final = (
    "the request timed out behind earlier requests for this key and was not executed: the key's "
    "home node is slow or down (see dss status), or the key is overloaded. Retry the request"
)


class Agent:
    """Holds one node's cached copies, and sends misses and writes to the keys' home nodes.

    Args:
        me: this node's id.
        boot: this process's boot id.
        home_of: maps a key to the node id of its home.
        lease_ms: how long cached copies stay readable without a lease renewal from their home.
        capacity_bytes: the limit on the total size of all copies.
        trace: receives one line for each notable step, for bug reports.
        discovery_until_ms: until this time, requests wait for homes that have not connected yet.
        failover_wait_ms: how long requests wait for another node to take over a failed home's keys.
    """

    def __init__(
        self,
        me: str,
        boot: str,
        *,
        home_of: Callable[[str], str],
        lease_ms: int,
        capacity_bytes: int,
        epoch: int,
        trace: deque[str],
        discovery_until_ms: int = 0,
        failover_wait_ms: int = 0,
    ) -> None:
        self.me = me
        self.boot = boot
        self.epoch = epoch
        self.counters = Counters()
        self._home_of = home_of
        self.lease_ms = lease_ms
        self._failover_wait_ms = failover_wait_ms
        self._detector = FailureDetector(lease_ms)
        self._lines: dict[str, Line] = {}
        self._sieve = Sieve(capacity_bytes)
        self.pinned: Container[str] = ()
        """The keys that must not be evicted, because clients hold them in their near caches
        (in-process caches), and this node must keep receiving invalidations for them.
        """
        self.routes = Routes(me, boot, discovery_until_ms)
        self._parked: dict[str, ParkedRequest] = {}
        """The requests that are held back until some node serves their key, such as during a
        failover. They are indexed by key, in deadline order.
        """
        self._caching_enabled = True
        self._parking_enabled = True
        self._leases = Leases(me, lease_ms, self.counters, trace)
        self._pending: dict[int, PendingRequest] = {}
        self._renewals: dict[int, tuple[str, int]] = {}
        self._next_request = 1
        self._trace = trace
        self.effects: list[Effect] = []

    # --- queries and controls for the driver ------------------------------------------------

    def lookup(self, key: str, now_ms: int) -> Line | None:
        """Return the key's cache line if it is readable, and count a hit. This is the hot path."""
        line = self._lines.get(key)
        if (
            line is None
            or not 0 < line.state <= STABLE_MAX
            or now_ms >= line.lease.end_ms
            or now_ms >= line.expires_ms
        ):
            return None
        line.visited = True
        self.counters.hits += 1
        return line

    def state_of(self, key: str, now_ms: int) -> tuple[State, int, int]:
        """Return the MESI state, version and remaining lease (ms) of the key's cached copy.

        An expired copy is reported as state I (invalid).
        """
        line = self._lines.get(key)
        if line is None:
            return INVALID, 0, 0
        if 0 < line.state <= STABLE_MAX and self._is_expired(line, now_ms):
            return INVALID, 0, 0
        left = max(0, line.lease.end_ms - now_ms) if line.state <= STABLE_MAX else 0
        return line.state, line.version, left

    def serving_boot(self, home: str) -> str:
        """Return the boot id of `home` if it responds and serves its own keys, or else ""."""
        is_serving = home not in self._detector and self.routes.is_serving(home)
        return self.routes.boots[home] if is_serving else ""

    def states(self) -> dict[str, int]:
        """Count the cache lines in each MESI state. This scans them all, so call it rarely."""
        counts = {state.name: 0 for state in State}
        for line in self._lines.values():
            counts[line.state.name] += 1
        return counts

    @property
    def held_bytes(self) -> int:
        return self._sieve.held_bytes

    @property
    def line_count(self) -> int:
        return self._sieve.count

    @property
    def pending_count(self) -> int:
        return len(self._pending) + len(self._parked)

    @property
    def awaits_response(self) -> bool:
        """True if a request is pending at a node that may still respond."""
        return any(pending.node not in self.routes.silent for pending in self._pending.values())

    def drop_all(self) -> None:
        """Drop all cache lines and requests, so that nothing is served after an internal error."""
        self._lines.clear()
        self._pending.clear()
        self._parked.clear()
        self._detector.clear()
        self._leases.by_home.clear()

    def expire_own_copies(self) -> None:
        """Expire the cached copies of the keys whose home is this node.

        Another process now serves those keys, and would not invalidate these copies.
        """
        self._leases.end(self.me)

    def keys(self) -> Iterable[str]:
        """Return the keys of all cache lines on this node, whatever their MESI state."""
        return self._lines

    def peek(self, key: str, now_ms: int) -> Line | None:
        """Return the key's cache line if readable, without counting a hit or marking it used."""
        line = self._lines.get(key)
        if line is None or not 0 < line.state <= STABLE_MAX or self._is_expired(line, now_ms):
            return None
        return line

    def readable_txn(self, key: str, now_ms: int) -> int:
        """Return the id of the home node's transaction that granted the key's cached copy.

        Return 0 if this node has no readable copy.
        """
        line = self.peek(key, now_ms)
        return 0 if line is None else line.txn

    def on_ownership_lease(self, until_ms: int, now_ms: int) -> None:
        """Let this node read its cached copies of its own keys until `until_ms`.

        Its own keys are those for which it is the home node. Until `until_ms`, its ownership lease
        guarantees that no other node serves them.
        """
        self._leases.own_until_ms = until_ms
        self._leases.extend(self.me, now_ms, now_ms)

    def stop_caching(self) -> None:
        """Expire all cached copies and keep no new ones, because this node is shutting down."""
        self._caching_enabled = False
        for home in list(self._leases.by_home):
            self._leases.end(home)

    def stop_parking(self, now_ms: int) -> None:
        """Stop holding requests back for unavailable home nodes, and retry those that are held now.

        Call this when the node closes its cache, for example because the list of cache nodes has
        changed. Waiting would be useless, because the keys' new home nodes start serving only after
        this node has closed its cache.
        """
        self._parking_enabled = False
        for key in list(self._parked):
            self._unpark(key, now_ms)

    # --- events -----------------------------------------------------------------------------

    def on_operation(self, op: Read | Write, now_ms: int) -> None:
        """Handle a read or write from a local client."""
        line = self._lines.get(op.key)
        if line is None:
            line = self._lines[op.key] = Line(op.key)
        elif 0 < line.state <= STABLE_MAX and self._is_expired(line, now_ms):
            self._drop(line, INVALID)
        self._begin(line, RequestBatch(op, now_ms), now_ms)

    def start_direct_write(self, op: Write, now_ms: int) -> GetExclusive | None:
        """Make a write to one of this node's own keys pending, and return it for the directory.

        Return None, and change nothing, if the write must go through `on_operation`: it is not a
        plain put, or it may have to wait or be refused.
        """
        line = self._lines.get(op.key)
        if (
            op.op != PUT
            or op.if_match is not None
            or op.if_none_match is not None
            or op.claim
            or op.request_id is not None
            or (line is not None and line.state > STABLE_MAX)
            or len(self._pending) + len(self._parked) >= limits.CACHE_PENDING_MAX
            or not self.routes.serves_own_keys()
        ):
            return None
        if line is None:
            line = self._lines[op.key] = Line(op.key)
        self.counters.writes += 1
        request = self._next_request
        self._next_request += 1
        message = GetExclusive(
            op.key, self.epoch, self.boot, request, 0, limits.CACHE_REQUEST_MS,
            PUT, op.value, op.content_type, op.ttl_ms,
        )  # fmt: skip
        lease = self._leases.by_home.get(self.me)
        if lease is None or now_ms >= lease.end_ms:
            lease = self._leases.extend(self.me, now_ms, now_ms)
        batch = RequestBatch(op, now_ms)
        line.state = I_M if line.state is INVALID else S_M
        line.pending = PendingRequest(op.key, self.me, message, batch, now_ms, lease)
        self._pending[request] = line.pending
        return message

    def on_direct_grant(self, grant: DirectGrant, now_ms: int) -> None:
        """Complete a direct write, unless it has already failed with a timeout."""
        if grant.request in self._pending:
            self._handle(self._lines[grant.key], grant, now_ms)
        else:
            self._decline_direct(grant)

    def on_message(self, event: Receive, now_ms: int) -> None:
        """Handle a message from a home node: a response, or an order to give up a cached copy.

        The message is a Grant, Refuse, LeaseGrant, Invalidate or Downgrade. Drop it if it is stale.
        """
        message: Any = event.message
        if message.epoch != self.epoch or message.home_boot != self.routes.boots.get(event.peer):
            return
        was_suspected = event.peer in self._detector
        self._detector.on_message(event.peer, now_ms)
        if was_suspected:
            self._retry_parked(event.peer, now_ms)
        if type(message) is LeaseGrant:
            if message.boot == self.boot:
                self._renewed(event.peer, message, now_ms)
            return
        line = self._lines.get(message.key)
        if type(message) in (Grant, Refuse):
            # Request ids restart in each process, so ignore responses meant for an earlier process.
            is_current_boot = message.boot == self.boot
            pending = self._pending.get(message.request) if is_current_boot else None
            if pending is None or line is None or line.pending is not pending:
                self._decline(event.peer, message, line)
                return
        if line is None:
            line = Line(message.key)  # a temporary line in state I, used only to reply
            self._handle(line, message, now_ms)
            return
        if 0 < line.state <= STABLE_MAX and self._is_expired(line, now_ms):
            self._drop(line, INVALID)
        self._handle(line, message, now_ms)

    def on_link_up(self, event: LinkUp, now_ms: int) -> None:
        """Handle a new link. If the peer has restarted, expire the cached copies it granted.

        A restarted node has forgotten who holds copies of its keys, so it would never invalidate
        them.
        """
        if self.routes.boots.get(event.peer) != event.boot:
            self._leases.end(event.peer)
            self._fail_pending(event.peer, f"{event.peer} restarted", now_ms)
        self.routes.on_link_up(event)
        self._detector.on_link_up(event.peer)
        self._retry_parked(event.peer, now_ms)

    def on_link_down(self, event: LinkDown, now_ms: int) -> None:
        """Fail or reroute the requests that are pending at the disconnected peer.

        Cached copies that the peer granted stay readable until their lease expires.
        """
        self._expect_replacement(event.peer, now_ms)
        self._fail_pending(event.peer, f"no link to {event.peer}", now_ms)

    def on_silent(self, node: str, now_ms: int) -> None:
        """Send no more requests to a node whose link is up, but has stopped carrying messages."""
        self.routes.silent[node], self.routes.keys_moved = now_ms, True
        self._expect_replacement(node, now_ms)

    def on_responsive(self, node: str, now_ms: int) -> None:
        self.routes.silent.pop(node, None)
        self._detector.on_message(node, now_ms)
        for home in (node, *self.routes.homes_at(node)):
            self._retry_parked(home, now_ms)

    def on_served_elsewhere(self, home: str, node: str, until_ms: int, now_ms: int) -> None:
        """Until `until_ms`, refuse the keys of `home` and name `node`, which serves them."""
        self.routes.elsewhere[home] = (node, until_ms)
        self.expect_failover(home, now_ms)
        self._reroute(home, node, now_ms, has_failed=True)

    def route_to(self, home: str, node: str, now_ms: int) -> None:
        if self.routes.node_of(home) != node:
            self.routes.route_to(home, node)
            self._retry_parked(home, now_ms)

    def expect_failover(self, home: str, now_ms: int) -> None:
        """Let requests for the keys of `home` wait for a takeover, instead of failing."""
        self.routes.expect_failover(home, now_ms + self._failover_wait_ms)

    def _expect_replacement(self, node: str, now_ms: int) -> None:
        for home in (node, *self.routes.homes_at(node)):
            self.expect_failover(home, now_ms)

    def on_lease_length(self, home: str, lease_ms: int) -> None:
        """Record the lease length that node `home` uses for cached copies of its keys.

        Once a lease has expired at `home`, that node stops sending invalidations for the copies.
        This node therefore uses the shorter of `lease_ms` and its own configured lease length.
        """
        self._leases.set_length(home, lease_ms)

    def on_leaving(self, home: str) -> None:
        """Expire the cached copies granted by `home`, which is shutting down. Keep no new ones."""
        self.routes.on_leaving(home)
        self._leases.end(home)

    def on_home_failed(self, home: str, home_boot: str) -> None:
        """Expire the cached copies from node `home`, whose process `home_boot` was declared failed.

        That process may still be running, so also stop caching the values that it sends.
        """
        if self.routes.boots.get(home) == home_boot:
            self.on_leaving(home)
            self._detector.on_declared_failed(home)

    def on_failover(self, home: str, home_boot: str, node: str, now_ms: int) -> bool:
        """Route the keys of node `home` to `node`, which has announced that it took them over.

        `home_boot` is the boot id of the replaced process. Return False if the announcement is
        stale and was ignored.
        """
        if not self.routes.on_failover(home, home_boot, node):
            return False
        self._reroute(home, node, now_ms, has_failed=self._detector.take_declared_failed(home))
        return True

    def _reroute(self, home: str, node: str, now_ms: int, *, has_failed: bool) -> None:
        """End or resend the waiting requests for the keys of `home`, which `node` serves now."""
        for pending in [p for p in self._pending.values() if p.node != node]:
            # A home that hands over still responds, unlike a failed one or a replaced successor.
            is_stuck = has_failed if pending.node == home else self._home_of(pending.key) == home
            if is_stuck and type(pending.message) is GetExclusive:
                self._fail(pending, f"{node} has taken over from {pending.node}", now_ms)
            elif is_stuck:
                self._close_request(self._lines[pending.key])
                self._resume(self._lines[pending.key], pending.batch, now_ms)
        self._retry_parked(home, now_ms)

    def on_serving(self, home: str, now_ms: int) -> None:
        """Route the keys of node `home` back to it, and retry the requests that waited for it."""
        self.routes.on_serving(home)
        self._retry_parked(home, now_ms)

    def on_tick(self, now_ms: int, congested: tuple[str, ...] = ()) -> None:
        """Renew leases on cached copies, probe silent home nodes, and time out overdue requests."""
        for home in list(self._leases.by_home):
            lease = self._leases.at(home, now_ms)
            if lease.lines and lease.renew_at_ms <= now_ms and lease.end_ms < FOREVER_MS:
                self._renew(home, lease, now_ms)
        for node in congested:
            if node not in self._detector:  # The response to a read may be in transit.
                self._detector.on_message(node, now_ms)
        for node in self._detector.due(now_ms):
            if not self._detector.is_probed(node):
                self._probe(node, now_ms)
                continue
            self._expect_replacement(node, now_ms)
            for pending in self._detector.suspect(node):
                self._close_request(self._lines[pending.key])
                self._resume(self._lines[pending.key], pending.batch, now_ms)
        while self._pending:
            pending = next(iter(self._pending.values()))
            if pending.deadline_ms > now_ms:
                break
            self._fail(pending, f"the request to {pending.node} timed out", now_ms)
        while self._parked:
            key, parked = next(iter(self._parked.items()))
            if parked.until_ms > now_ms:
                break
            self._unpark(key, now_ms)

    def next_deadline_ms(self) -> int:
        """Return the next time at which `on_tick` has work to do."""
        due = self._detector.due_ms()
        for lease in self._leases.by_home.values():
            if lease.lines and lease.end_ms < FOREVER_MS:
                due = min(due, lease.renew_at_ms)
        for parked in self._parked.values():
            due = min(due, parked.until_ms)
            break
        for pending in self._pending.values():
            return min(due, pending.deadline_ms)
        return due

    def on_loading(self, key: str, until_ms: int) -> None:
        """Record that a client is reloading the key's value, which is about to expire.

        Until `until_ms`, reads on this node return the cached value without trying to start another
        reload.
        """
        line = self._lines.get(key)
        if line is not None:
            line.loading_until_ms = until_ms

    # --- transition handlers ----------------------------------------------------------------

    def _handle(self, line: Line, event: Any, now_ms: int) -> None:
        handler = TABLE.get((line.state, type(event)))
        if handler is None:
            raise IllegalTransition(
                f"{self.me}'s copy of {line.key!r}",
                line.state.name,
                type(event).__name__,
                self._trace,
            )
        handler(self, line, event, now_ms)

    def _begin(self, line: Line, batch: RequestBatch, now_ms: int) -> None:
        TABLE[(line.state, type(batch.op))](self, line, batch, now_ms)

    def _hit(self, line: Line, batch: RequestBatch, now_ms: int) -> None:
        line.visited = True
        self.counters.hits += len(batch.refs)
        left = line.ttl_left_ms(now_ms)
        for ref in batch.refs:
            self.effects.append(
                CacheResult(
                    ref,
                    200,
                    "",
                    "",
                    line.version,
                    line.value,
                    line.content_type,
                    ttl_left_ms=left,
                )
            )

    def _request_shared(self, line: Line, batch: RequestBatch, now_ms: int) -> None:
        """Send a read miss to the key's home node. The line moves from I to I_S (read pending)."""
        self.counters.misses += len(batch.refs)
        batch.since_ms = now_ms
        self._send_request(line, I_S, batch, now_ms)

    def _request_exclusive(self, line: Line, batch: RequestBatch, now_ms: int) -> None:
        """Send a write to the key's home node, and mark the cache line as having a write pending.

        The line moves from I to I_M, or from S, E or M to S_M.
        """
        self.counters.writes += len(batch.refs)
        batch.since_ms = now_ms
        line.previous_state = line.state
        self._send_request(line, I_M if line.state is INVALID else S_M, batch, now_ms)

    def _wait(self, line: Line, batch: RequestBatch, now_ms: int) -> None:
        op, waiting = batch.op, line.waiting
        if waiting is None:
            waiting = line.waiting = deque()
        if waiting and waiting[-1].try_add(op, now_ms):
            return
        if len(waiting) < limits.CACHE_LINE_QUEUE_MAX:
            waiting.append(batch)
        else:
            self._refuse_busy(line, batch, BUSY_KEY)

    def _granted(self, line: Line, grant: Grant, now_ms: int) -> None:
        """Complete the cache line's pending request with the home node's successful response.

        The line moves to the granted MESI state (S, E or M), or to I if the value may not be
        cached.
        """
        pending = self._close_request(line)
        keep = grant.state != INVALID and self._may_keep(pending, grant, now_ms)
        if line.state is S_M:
            self._drop(line, INVALID)
        line.state = INVALID
        if keep:
            self._install(line, grant, pending, now_ms)
        if grant.state != INVALID:
            self._send(
                pending.node, GrantAck(line.key, self.epoch, grant.home_boot, grant.txn, keep)
            )
        left = grant.ttl_left_ms and max(1, pending.sent_ms + grant.ttl_left_ms - now_ms)
        self.effects += pending.batch.results(grant, left)
        self._drain(line, now_ms)
        if self._sieve.held_bytes > self._sieve.capacity_bytes:
            self._evict_to_fit(now_ms)

    def _granted_directly(self, line: Line, grant: DirectGrant, now_ms: int) -> None:
        """Complete a direct write. The line moves to M, or to I if the value may not be cached."""
        pending = self._close_request(line)
        put, lease = pending.message, pending.lease
        assert type(put) is GetExclusive, put
        assert lease is not None, line.key
        if line.state is S_M:
            self._drop(line, INVALID)
        # An expired lease is never revived, so this one has been valid throughout the write.
        if self._caching_enabled and now_ms < lease.end_ms and now_ms < grant.expires_ms:
            line.state = MODIFIED
            line.expires_ms = grant.expires_ms
            self._keep(line, grant, put.value, put.content_type, lease)
        else:
            line.state = INVALID
            self._decline_direct(grant)
        left_ms = max(1, grant.expires_ms - now_ms) if put.ttl_ms else 0
        status = 201 if grant.created else 200
        self.effects.append(
            CacheResult(pending.batch.op.ref, status, "", "", grant.version, b"", "", 0, left_ms)
        )
        self._drain(line, now_ms)
        if self._sieve.held_bytes > self._sieve.capacity_bytes:
            self._evict_to_fit(now_ms)

    def _refused(self, line: Line, refuse: Refuse, now_ms: int) -> None:
        """Fail the cache line's pending request, or resend it if the home node asks for a retry.

        The line normally moves to state I (invalid). However, a write that is refused with 412
        (precondition failed) or 422 (invalid increment) has not changed the value. If the line
        still has a valid copy from before that write, it keeps the copy and returns to its previous
        state.
        """
        pending = self._close_request(line)
        waited_ms = now_ms - pending.batch.since_ms
        if refuse.should_retry and self._parking_enabled and waited_ms < limits.CACHE_HAND_OVER_MS:
            self._redirect(line, pending, now_ms)
            return
        if line.state is S_M:
            if refuse.status in (412, 422) and not self._is_expired(line, now_ms):
                line.state = line.previous_state
            else:
                self._drop(line, INVALID)
        line.state = line.state if line.state <= STABLE_MAX else INVALID
        if (refuse.status == 422 or refuse.code == ID_EXPIRED) and len(pending.batch.refs) > 1:
            line.waiting = deque((*pending.batch.split(now_ms), *(line.waiting or ())))
            self._drain(line, now_ms)
            return
        self._refuse(
            pending.batch.refs,
            refuse.status,
            refuse.code,
            refuse.message,
            version=refuse.version,
            retry_after_ms=refuse.retry_after_ms,
        )
        self._drain(line, now_ms)

    def _invalidated(self, line: Line, message: Invalidate, now_ms: int) -> None:
        """Drop the key's cached copy, and acknowledge the invalidation to the home node.

        A line in state S, E or M moves to I. A line with a write pending moves from S_M to I_M
        (write pending, no copy). Other states do not change.
        """
        if line.pending is not None:
            line.pending.voided_by = max(line.pending.voided_by, message.txn)
        if line.state in (SHARED, EXCLUSIVE, MODIFIED, S_M):
            if line.txn > message.txn:  # stale: this copy was granted by a later transaction
                return
            self.counters.invalidations += 1
            self._drop(line, I_M if line.state is S_M else INVALID)
        self._forget_if_idle(line)
        self._send(
            self._home_of(line.key),
            InvalidateAck(line.key, self.epoch, message.home_boot, message.txn),
        )

    def _downgraded(self, line: Line, message: Downgrade, now_ms: int) -> None:
        """Handle the home node's request to send it the cached value and give up exclusive access.

        A cache line in state M or E moves to S. If this node has no copy, it replies with version
        0.
        """
        version, value, kind = 0, b"", ""
        if line.state in (SHARED, EXCLUSIVE, MODIFIED, S_M) and line.txn < message.txn:
            if line.state is S_M:
                line.previous_state = SHARED
            else:
                line.state = SHARED
            version, value, kind = line.version, line.value, line.content_type
        elif line.pending is not None and line.pending.voided_by < message.txn:
            line.pending.voided_by = message.txn
        self._send(
            self._home_of(line.key),
            FetchReply(line.key, self.epoch, message.home_boot, message.txn, version, value, kind),
        )
        self._forget_if_idle(line)

    # --- requests ---------------------------------------------------------------------------

    def _send_request(self, line: Line, state: State, batch: RequestBatch, now_ms: int) -> None:
        """Send the batch of operations on one key, as one request, to the node that serves the key.

        If that node is unavailable, the request fails with 503. However, if some node is expected
        to serve the key soon, the request is held back until then.
        """
        op, refs = batch.op, batch.refs
        if len(self._pending) + len(self._parked) >= limits.CACHE_PENDING_MAX:
            self._refuse(refs, 429, "overloaded", "this node has too many pending cache requests")
            self._forget_if_idle(line)
            return
        home = self._home_of(line.key)
        node = self.routes.node_of(home)
        reason = ""
        owner = self.routes.unreachable_owner(home, now_ms) if self.routes.elsewhere else ""
        if owner:
            reason = f"{owner} serves it, but {self.me} cannot reach that node: retry there"
        elif not self.routes.reachable.get(node):
            reason = f"its home {home} is not reachable"
        elif self.routes.has_yielded and node == self.me:
            reason = f"{node} cannot reach the backing store: retry at another cache node"
        elif node in self.routes.silent:
            reason = f"its home {node} is not responding"
        elif node in self._detector and (type(op) is Read or self._may_park(home, now_ms)):
            self._probe_if_due(node, now_ms)
            reason = f"its home {node} is not responding"
        if reason and not owner and self._may_park(home, now_ms):
            line.state = state
            self._drop_retained_copy(line)
            self._park(line, batch, now_ms)
            return
        if reason:
            reason = f"{describe_key(line.key)}: {reason}"
            self._refuse(
                refs, 503, "home_unavailable", reason, retry_after_ms=RETRY_AFTER_MS, home=owner
            )
            self._forget_if_idle(line)
            return
        request = self._next_request
        self._next_request += 1
        floor = next(iter(self._pending), request)
        boot = self.routes.boots[node]
        wait_ms = limits.CACHE_REQUEST_MS
        message: Request
        if type(op) is Write:
            message = GetExclusive(
                line.key,
                self.epoch,
                boot,
                request,
                floor,
                wait_ms,
                op.op,
                op.value,
                op.content_type,
                op.ttl_ms,
                op.if_match,
                op.if_none_match,
                op.delta,
                op.keep_ttl,
                op.claim,
                len(refs),
                tuple(batch.ids) if batch.ids else (),
                tuple(batch.deltas) if batch.ids else (),
            )
        else:
            message = GetShared(line.key, self.epoch, boot, request, floor, wait_ms)
        lease = self._leases.at(node, now_ms)
        held = lease if now_ms < lease.end_ms else None
        pending = PendingRequest(line.key, node, message, batch, now_ms, held)
        line.state = state
        line.pending = pending
        self._pending[request] = pending
        if node != self.me and type(message) is GetShared:
            self._detector.add_read(pending)
        self._send(node, message)

    def _redirect(self, line: Line, pending: PendingRequest, now_ms: int) -> None:
        """Reroute a request that was refused because its receiver does not serve the key.

        If the routing table now names another node, resend the request there. Otherwise hold the
        request back until some node serves the key.
        """
        line.state = self._drop_retained_copy(line)
        if self.routes.on_refused(self._home_of(line.key), pending.node):
            self._resume(line, pending.batch, now_ms)
        else:
            self._park(line, pending.batch, now_ms)

    def _may_park(self, home: str, now_ms: int) -> bool:
        """Return True if a request for the unavailable node `home` may wait instead of failing.

        The request may wait (be *parked*) only if some node is expected to serve the key soon.
        Parked requests are limited to half of CACHE_PENDING_MAX, so that one failed node cannot
        starve the requests for other nodes.
        """
        has_capacity = len(self._parked) < limits.CACHE_PENDING_MAX // 2
        return self._parking_enabled and has_capacity and self.routes.is_expected(home, now_ms)

    def _park(self, line: Line, batch: RequestBatch, now_ms: int) -> None:
        until_ms = now_ms + limits.CACHE_HAND_OVER_MS
        self._parked[line.key] = ParkedRequest(batch, self._home_of(line.key), until_ms)

    def _unpark(self, key: str, now_ms: int) -> None:
        self._resume(self._lines[key], self._parked.pop(key).batch, now_ms)

    def _resume(self, line: Line, batch: RequestBatch, now_ms: int) -> None:
        state = self._drop_retained_copy(line)
        line.state = INVALID
        if now_ms - batch.since_ms < limits.CACHE_REQUEST_MS + self._failover_wait_ms:
            self._send_request(line, state, batch, now_ms)
        else:  # rerouted for too long, for example because the link is flapping
            reason = f"{describe_key(line.key)}: its home {self._home_of(line.key)} did not respond"
            self._refuse(batch.refs, 503, "home_unavailable", reason, retry_after_ms=RETRY_AFTER_MS)
        self._drain(line, now_ms)

    def _retry_parked(self, home: str, now_ms: int) -> None:
        """Retry the requests that are waiting for some node to serve the keys of node `home`."""
        for key in [key for key, parked in self._parked.items() if parked.home == home]:
            self._unpark(key, now_ms)

    def _close_request(self, line: Line) -> PendingRequest:
        pending = line.pending
        assert pending is not None, (line.key, line.state)
        del self._pending[pending.message.request]
        if type(pending.message) is GetShared:
            self._detector.remove_read(pending)
        line.pending = None
        return pending

    def _fail(self, pending: PendingRequest, reason: str, now_ms: int) -> None:
        """Stop waiting for a response. Fail a read with 503, and a write with 504.

        A write's outcome is unknown, because the key's home node may still execute it.
        """
        line = self._lines[pending.key]
        self._close_request(line)
        if line.state is S_M:
            self._drop(line, INVALID)
        line.state = INVALID
        if type(pending.message) is GetExclusive:
            self._refuse(
                pending.batch.refs,
                504,
                "indeterminate",
                f"{describe_key(pending.key)}: {reason}; the write may or may not have happened",
            )
        else:
            self._refuse(
                pending.batch.refs,
                503,
                "home_unavailable",
                f"{describe_key(pending.key)}: {reason}",
                retry_after_ms=RETRY_AFTER_MS,
            )
        self._drain(line, now_ms)

    def _fail_pending(self, node: str, reason: str, now_ms: int) -> None:
        # Mark the node unreachable first, so that operations queued behind these are not sent.
        self.routes.on_lost(node)
        for pending in [p for p in self._pending.values() if p.node == node]:
            other = self.routes.node_of(self._home_of(pending.key))
            moved = other != node or self.routes.is_expected(node, now_ms)
            if moved and type(pending.message) is GetShared:
                line = self._lines[pending.key]
                self._close_request(line)
                self._resume(line, pending.batch, now_ms)
            else:
                self._fail(pending, reason, now_ms)

    def _probe(self, home: str, now_ms: int) -> None:
        self._detector.on_probe_sent(home, now_ms)
        self._renew(home, self._leases.at(home, now_ms), now_ms)

    def _probe_if_due(self, node: str, now_ms: int) -> None:
        if self._detector.may_probe(node, now_ms):
            self._probe(node, now_ms)

    def _refuse_busy(self, line: Line, batch: RequestBatch, cause: str) -> None:
        reason = f"{describe_key(line.key)}: {cause}"
        self._refuse(batch.refs, 429, "overloaded", reason, retry_after_ms=RETRY_AFTER_MS)

    def _drain(self, line: Line, now_ms: int) -> None:
        """Process the cache line's queued operations, until one has to wait for the home node."""
        while line.waiting and line.state <= STABLE_MAX:
            batch = line.waiting.popleft()
            if batch.since_ms + limits.CACHE_REQUEST_MS <= now_ms:
                self._refuse_busy(line, batch, QUEUE_TIMEOUT)
            else:
                self._begin(line, batch, now_ms)
        line.waiting = line.waiting or None
        if line.state is INVALID:
            self._forget_if_idle(line)

    def _decline_direct(self, grant: DirectGrant) -> None:
        self._send(self.me, Evict(grant.key, self.epoch, self.boot, grant.txn))

    def _decline(self, peer: str, message: Grant | Refuse, line: Line | None) -> None:
        """Acknowledge a Grant (a home node's response) that matches no pending request.

        Such a Grant is late or a duplicate, and does not change the cache. The acknowledgement
        tells the home node whether this node holds a copy from an earlier delivery of that Grant.
        """
        if type(message) is not Grant or message.state == INVALID:
            return
        kept = line is not None and line.txn == message.txn and line.state != INVALID
        self._send(peer, GrantAck(message.key, self.epoch, message.home_boot, message.txn, kept))

    def _refuse(
        self,
        refs: list[int],
        status: int,
        code: str,
        message: str,
        *,
        version: int = 0,
        retry_after_ms: int = 0,
        home: str = "",
    ) -> None:
        for ref in refs:
            self.effects.append(
                CacheResult(
                    ref, status, code, message, version, retry_after_ms=retry_after_ms, home=home
                )
            )

    def emit(self, effect: Effect) -> None:
        self.effects.append(effect)

    def _send(self, peer: str, message: CacheMessage) -> None:
        self.effects.append(Send(peer, message))

    # --- leases -----------------------------------------------------------------------------

    def _is_expired(self, line: Line, now_ms: int) -> bool:
        return now_ms >= line.lease.end_ms or now_ms >= line.expires_ms

    def _may_keep(self, pending: PendingRequest, grant: Grant, now_ms: int) -> bool:
        if pending.voided_by > grant.txn:
            return False
        if not self._caching_enabled or self.routes.has_left(pending.node):
            return False
        lease = self._leases.extend(pending.node, pending.sent_ms, now_ms)
        unbroken = lease is pending.lease  # held without a gap since the request was sent
        if (
            not unbroken
            and pending.sent_ms + self._leases.length_ms(pending.node) <= now_ms
            and lease.end_ms != FOREVER_MS
        ):
            return False
        if grant.ttl_left_ms and pending.sent_ms + grant.ttl_left_ms <= now_ms:
            return False
        return now_ms < lease.end_ms

    def _renew(self, home: str, lease: Lease, now_ms: int) -> None:
        lease.renew_at_ms = now_ms + self._leases.length_ms(home) // 3
        if not self.routes.reachable.get(home):
            return
        request = self._next_request
        self._next_request += 1
        self._renewals[request] = (home, now_ms)
        while len(self._renewals) > RENEWALS_OPEN_MAX:
            del self._renewals[next(iter(self._renewals))]
        self._send(home, Renew(self.epoch, self.routes.boots[home], request))

    def _renewed(self, home: str, message: LeaseGrant, now_ms: int) -> None:
        renewal = self._renewals.pop(message.request, None)
        if renewal is not None and renewal[0] == home:
            self._leases.extend(home, renewal[1], now_ms)

    # --- lines ------------------------------------------------------------------------------

    def _install(self, line: Line, grant: Grant, pending: PendingRequest, now_ms: int) -> None:
        message = pending.message
        source = message if type(message) is GetExclusive and message.op == PUT else grant
        line.state = STATES[grant.state]
        left_ms = (
            grant.ttl_left_ms if pending.node == self.me else less_margin_ms(grant.ttl_left_ms)
        )
        line.expires_ms = pending.sent_ms + left_ms if grant.ttl_left_ms else FOREVER_MS
        lease = self._leases.by_home[pending.node]
        self._keep(line, grant, source.value, source.content_type, lease)

    def _keep(
        self, line: Line, grant: Grant | DirectGrant, value: bytes, content_type: str, lease: Lease
    ) -> None:
        """Store a granted value in its cache line, and count it against the capacity."""
        line.value = value
        line.content_type = intern(content_type)
        line.version = grant.version
        line.txn = grant.txn
        line.loading_until_ms = 0
        line.lease = lease
        lease.lines += 1
        # The key counts twice, because its home stores it too.
        payload_bytes = len(value) + len(content_type) + 2 * len(line.key)
        self._sieve.add(line, payload_bytes + CACHE_LINE_OVERHEAD_BYTES)

    def _drop(self, line: Line, state: State) -> None:
        """Discard the cache line's value, and move the line to `state`."""
        self._sieve.remove(line)
        line.lease.lines -= 1
        line.lease = NO_LEASE
        line.value = b""
        line.version = 0
        line.state = state

    def _drop_retained_copy(self, line: Line) -> State:
        """Drop the old value that a cache line keeps during a pending write (state S_M), if any.

        Return the line's resulting state.
        """
        if line.state is S_M:
            self._drop(line, I_M)
        return line.state

    def _forget_if_idle(self, line: Line) -> None:
        if line.state is INVALID and line.pending is None and not line.waiting:
            self._lines.pop(line.key, None)

    def _evict_to_fit(self, now_ms: int) -> None:
        while True:
            victim = self._sieve.victim(self._is_evictable)
            if victim is None:
                return
            assert type(victim) is Line
            home, txn = self._home_of(victim.key), victim.txn
            alive = not self._is_expired(victim, now_ms)
            self._drop(victim, INVALID)
            self._forget_if_idle(victim)
            self.counters.evictions += 1
            if alive and self.routes.reachable.get(home):
                self._send(home, Evict(victim.key, self.epoch, self.routes.boots[home], txn))

    def _is_evictable(self, link: Link) -> bool:
        return type(link) is Line and 0 < link.state <= STABLE_MAX and link.key not in self.pinned

    def check_invariants(self) -> None:
        """Raise AssertionError if cache lines, eviction queue and requests are inconsistent."""
        held = 0
        for line in self._lines.values():
            has_data = line.state in (SHARED, EXCLUSIVE, MODIFIED, S_M)
            held += line.size
            assert has_data == (line.size > 0), (line.key, line.state, line.size)
            is_requesting = line.pending is not None or line.key in self._parked
            assert is_requesting == (line.state > STABLE_MAX), (line.key, line.state)
            assert line.state is not INVALID or line.waiting, line.key
            assert line.state in (I_S, I_M) or line.key not in self._parked, line.key
            if line.pending is not None:
                assert line.key not in self._parked, line.key
                assert self._pending[line.pending.message.request] is line.pending, line.key
        assert held == self._sieve.held_bytes, (held, self._sieve.held_bytes)


TABLE: Final = _table()  # built last, because it refers to the methods of Agent
