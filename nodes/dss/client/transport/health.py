"""The health policy: when a client leaves a node, and which node it tries next.

All services and transports follow the same steps:

1. When a response is late, the connection's `Watchdog` sends a ping, which finds a node that is
   paused or unreachable. It also sends a probe, a read, which finds a node that runs but cannot
   reach its leaders. A node that responds to both is healthy, however long a request takes.
   A lock node that responds with `no_quorum` is probed too, because it may be the only one.
2. After SUSPECT_S without a response, the client tries other connections (hedging.py). A node that
   keeps responding late is busy, and gets ABANDON_S: the handshakes, probes and abandoned receives
   of many clients would only add to its load. After a mass reconnect, only pings judge a lock node
   for up to CROWDED_S, because probes and searches would delay the election and the keepalives.
3. The client leaves the node only if another connection responds while the first still does not. It
   thus stays if the service has one node, if all nodes are slow, or if its own network is down.
4. Idempotent requests are then retried. The other requests in flight keep waiting until ABANDON_S,
   because abandoning a write makes its outcome unknown.
5. `NodeHealth` lists the node last for AVOID_S, and the routers ignore hints that name it.
"""

import random
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec

from dss.base.backoff import Backoff
from dss.base.limits import KIB
from dss.client.clock import clock_s
from dss.client.transport.operations import OPERATIONS

TICK_S: Final = 0.25
"""How often a watchdog checks its connection. It measures time by counting these checks, so that a
period in which the client was blocked or frozen does not count against the node.
"""
SUSPECT_S: Final = 0.75
"""How long a node may take to respond to a ping or a probe. It allows a few TCP retransmissions."""
ABANDON_S: Final = 2.5
"""The same limit for a write that cannot be retried. It keeps the caller's pause below 4 s."""
RESUME_S: Final = 0.5
"""Such a write also gets this long after another connection has worked. That connection may lead to
the same node, which has just resumed.
"""
BUSY_S: Final = 10.0
"""A node counts as busy if it has completed two late requests within this time."""
CROWDED_S: Final = (3.0, 8.0)
"""The range of the random time without probes after a mass reconnect."""
DEAD_S: Final = 6.0
"""A connection ends if a ping gets no response for this long, even if no other node responds."""
PING_WAITING_S: Final = 1.0
"""The ping interval while only long polls and lock waits are in flight."""
PING_IDLE_S: Final = 4.0
"""The ping interval of an idle connection."""
PROBE_WAITING_S: Final = 2.0
"""The shortest interval between probes for long polls and lock waits. Each such request causes at
most one probe before its wait ends, so that idle consumers cost the nodes little.
"""
STALE_S: Final = 5.0
"""A connection that nothing has checked for this long, as in a frozen process, gets no request
until it has proved to be alive. A node or a NAT gateway may have dropped it meanwhile.
"""
SLOW_LINK_BYTES_PER_S: Final = 16 * KIB
"""The slowest expected upload. A ping reaches the node only after the requests ahead of it."""
CONNECT_S: Final = 3.0
"""The timeout of one connection attempt."""
HEDGE_S: Final = 0.25
"""How long a connection attempt runs before the next one starts beside it, as in RFC 8305."""
ATTEMPTS_MAX: Final = 8
"""A proxy is tried repeatedly, up to this total, because it may pick the faulty node each time."""
REFUSALS_MAX: Final = 4
"""How many of those attempts may be refused. It limits the load from a client with a bad token."""
SEARCH_BACKOFF: Final = Backoff(0.25, 4.0, jitter=True)
"""The delay after a failed search for another connection, which spares nodes without a leader."""
AVOID_S: Final = 10.0
"""How long a faulty node is tried last."""
AVOID_CLOSED_S: Final = 1.0
"""How long a node is tried last after it has merely closed a connection, as in a restart."""

Request = tuple[str, Any]
"""An operation's name and its arguments."""


# Garbage collection stays on, because `future` leads back to the stream through the calling task.
# Without it, a client that is dropped with requests in flight would never be freed.
class InFlight(msgspec.Struct):
    """A request that is queued, or that has been sent and awaits its response."""

    id: int
    future: Any
    """The future for the response, or None on a blocking connection."""
    encoded: bytes
    """The request as an item of a WebSocket message. It is empty for a candidate link's probe."""
    op: str
    args: Any


class NodeHealth:
    """Remembers which of one service's URLs have failed recently."""

    def __init__(self) -> None:
        self._until_s: dict[str, float] = {}

    def avoid(self, url: str, duration_s: float | None = None) -> None:
        """Try `url` last for `duration_s`, which is AVOID_S by default."""
        now_s = clock_s()
        self._until_s = {other: at_s for other, at_s in self._until_s.items() if at_s > now_s}
        self._until_s[url] = now_s + max(duration_s or AVOID_S, self.avoided_s(url))

    def restore(self, url: str) -> None:
        """Stop avoiding `url`, because it has accepted a connection."""
        self._until_s.pop(url, None)

    def clear(self) -> None:
        """Forget all failures."""
        self._until_s = {}

    def avoided_s(self, url: str) -> float:
        """Return how much longer `url` is avoided, which is 0 for a healthy node."""
        return max(0.0, self._until_s[url] - clock_s()) if url in self._until_s else 0.0

    def ordered(self, urls: Iterable[str]) -> list[str]:
        """Return `urls` with the avoided ones last."""
        now_s = clock_s()
        return sorted(urls, key=lambda url: max(now_s, self._until_s.get(url, now_s)))


def is_retryable(role: str, op: str, args: Any) -> bool:
    """Return True if abandoning the request causes a retry, and no error for the application."""
    operation = OPERATIONS[role].get(op)
    # The unlisted operations belong to one connection, and an unused session just expires.
    return operation is None or op == "session.create" or operation.is_idempotent(args)


def wait_s(role: str, op: str, args: Any) -> float:
    """Return how long a node may delay its response on purpose, as in a long poll."""
    operation = OPERATIONS[role].get(op)
    if operation is None or not isinstance(args, dict):
        return 0.0
    return max(float(args.get("wait_ms", 0)), operation.wait_ms) / 1_000


def upload_s(size_bytes: int) -> float:
    """Return how long a slow link needs for requests of this size."""
    return size_bytes / SLOW_LINK_BYTES_PER_S


def probe_for(role: str, args: Any) -> Request | None:
    """Return a read that involves the leaders that a request with these arguments needs.

    Only the lock probe goes through Raft. A queue node whose disk hangs while its event loop runs
    passes the probe, but closes its streams itself.

    A cache node needs no probe: it has no log, and it limits the duration of each request itself.
    """
    if role == "cache" or not isinstance(args, dict):
        return None
    if role == "lock":
        return "session.get", {"session": args.get("session", "probe")}
    return ("queue.stats", {"queue": args["queue"]}) if "queue" in args else None


class Watchdog:
    """Judges one connection. It does no I/O, and its owner calls `tick` every TICK_S.

    Args:
        ping: sends a WebSocket ping.
        send_probe: sends a request and returns its id. The owner passes the response to `on_probe`.

    Attributes:
        probe: the read that would show that a late request can make progress, or None.
    """

    def __init__(
        self, role: str, ping: Callable[[], None], send_probe: Callable[[Request], int]
    ) -> None:
        self._role = role
        self._ping = ping
        self._send_probe = send_probe
        self._now_s = 0.0
        self._heard_s = 0.0
        self._probed_s = 0.0
        self._upload_s = 0.0
        self._pinged_s: float | None = None
        self._seen_s: dict[int, float] = {}
        """When a tick first saw each request in flight."""
        self._late_id = 0
        self._probe_id = 0
        self._other_works_s: float | None = None
        """When another connection was first known to work during this fault."""
        self._refused_until_s = 0.0
        self._busy_until_s = 0.0
        self._crowded_until_s = 0.0
        self._overdue_id = 0
        self._late_ends_s = (-BUSY_S, -BUSY_S)
        """When the last two overdue requests completed."""
        self._waits_probed_s = -PROBE_WAITING_S
        self.probe: Request | None = None

    @property
    def silent_s(self) -> float:
        """How long nothing has arrived since a ping."""
        return 0.0 if self._pinged_s is None else self._now_s - self._pinged_s

    @property
    def unresponsive_s(self) -> float:
        """How long the node has owed the response to a ping or a probe."""
        return max(self.silent_s, self._now_s - self._probed_s if self.probe else 0.0)

    @property
    def is_suspect(self) -> bool:
        """True if the client should try another connection."""
        limit_s = ABANDON_S if self._is_busy else max(SUSPECT_S, min(self._upload_s, ABANDON_S))
        return self.unresponsive_s >= limit_s

    @property
    def _is_busy(self) -> bool:
        return self._now_s < max(self._late_ends_s[0] + BUSY_S, self._busy_until_s)

    @property
    def is_dead(self) -> bool:
        """True if the connection must end, whether or not another one works."""
        return self.silent_s >= DEAD_S

    def should_abandon(self, request: InFlight) -> bool:
        """Return True if a request should fail now. Call it only if another connection works."""
        if is_retryable(self._role, request.op, request.args):
            return self.unresponsive_s >= min(upload_s(len(request.encoded)), DEAD_S)
        if self._other_works_s is None or not self.unresponsive_s:
            self._other_works_s = self._now_s
        if self._now_s - self._other_works_s < RESUME_S:
            return False
        return self.unresponsive_s >= max(ABANDON_S, min(self._upload_s, DEAD_S))

    def ping(self) -> None:
        """Send a ping, and count the silence from now unless an earlier ping is outstanding."""
        if self._pinged_s is None:
            self._pinged_s = self._now_s
        self._ping()

    def suspect(self) -> None:
        """Count the node as silent until anything arrives, for a caller that cannot wait."""
        self._late_ends_s = (-BUSY_S, -BUSY_S)
        self._pinged_s = self._now_s - max(self.silent_s, SUSPECT_S)
        self._ping()

    def on_slow_handshake(self) -> None:
        """Count the node as busy for BUSY_S, whatever else happens."""
        self._busy_until_s = self._now_s + BUSY_S

    def on_mass_reconnect(self) -> None:
        """Spare a node that seems to be taking over all clients of a failed one."""
        self._crowded_until_s = self._now_s + random.uniform(*CROWDED_S)  # noqa: S311
        self.on_slow_handshake()

    def on_no_quorum(self, args: Any) -> None:
        """Probe the node for up to DEAD_S, because it has refused a request with `no_quorum`."""
        self._refused_until_s = self._now_s + DEAD_S
        self._late_ends_s = (-BUSY_S, -BUSY_S)
        if self.probe is None:
            self.probe = probe_for(self._role, args)
            self._probed_s = self._now_s
            self._probe_id = 0

    def follow(self, request_id: int) -> None:
        """Apply the outstanding probe to this request, after the client has abandoned others."""
        self._late_id = request_id

    def on_activity(self, *, is_transferring: bool) -> None:
        """Record that bytes have moved. A probe has to wait for a transfer that is under way."""
        self._heard_s = self._now_s
        self._pinged_s = None
        if is_transferring:
            self._probed_s = self._now_s

    def on_probe(self, request_id: int, status: int) -> None:
        """Record the response to a probe. After a server error, the next tick probes again."""
        if request_id == self._probe_id:
            self._probe_id = 0
            if status < 500:
                self.probe = None
                self._refused_until_s = 0.0

    def tick(self, requests: Mapping[int, InFlight]) -> None:
        """Advance by TICK_S, and send a ping or a probe if one is due."""
        quiet_s = self._now_s - self._heard_s
        self._now_s += TICK_S
        now_s = self._now_s
        self._seen_s = {request_id: self._seen_s.get(request_id, now_s) for request_id in requests}
        if self._overdue_id and self._overdue_id not in requests:
            self._overdue_id = 0
            self._late_ends_s = (self._late_ends_s[1], now_s)
        if self._late_id not in requests and now_s > self._refused_until_s:
            self.probe = None
        late = None if self.probe else self._find_late(requests)
        if now_s < self._crowded_until_s:
            # After a mass reconnect, probes would delay the election and the keepalives.
            late = None
            self.probe = None
        ping_s = TICK_S if late or self.probe else PING_WAITING_S if requests else PING_IDLE_S
        if self._pinged_s is None and quiet_s >= ping_s:
            self._measure_upload(requests)
            self.ping()
        if self._is_busy and now_s - self._probed_s < PING_WAITING_S:
            late = None
        if late is not None and (probe := probe_for(self._role, late.args)):
            self._measure_upload(requests)
            self.probe = probe
            self._late_id = late.id
            self._probed_s = now_s
            self._probe_id = 0
            self._waits_probed_s = now_s
        if self.probe and not self._probe_id:
            self._probe_id = self._send_probe(self.probe)

    def _measure_upload(self, requests: Mapping[int, InFlight]) -> None:
        if not self.unresponsive_s:
            self._upload_s = upload_s(sum(len(request.encoded) for request in requests.values()))

    def _find_late(self, requests: Mapping[int, InFlight]) -> InFlight | None:
        """Return the oldest request that gives a reason to check the node."""
        may_probe_waits = self._now_s - self._waits_probed_s >= PROBE_WAITING_S
        for request_id, seen_s in self._seen_s.items():
            if seen_s == self._now_s:
                break
            request = requests[request_id]
            if self._now_s - seen_s > wait_s(self._role, request.op, request.args):
                self._overdue_id = request_id
                return request
            # Most acquires and receives that are allowed to wait complete at once.
            if may_probe_waits and seen_s >= self._waits_probed_s and self._role != "cache":
                return request
        return None
