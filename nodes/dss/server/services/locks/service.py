"""One node's lock service, which turns WebSocket and HTTP requests into Raft commands and reads.

Writes are handed to the consensus layer, which forwards them to the leader.
"""

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final, Protocol, get_args

import msgspec

from dss.base.errors import DssError, Invalid
from dss.base.ids import LOCK_GROUP
from dss.base.limits import BATCH_ITEMS_MAX
from dss.base.tasks import TaskSet
from dss.server.core.locks.commands import (
    CLIENT_CODEC,
    KEYED_CODEC,
    LOCAL_OPS,
    READ_OPS,
    Break,
    Keyed,
    Read,
    SessionCreate,
    SessionKeepalive,
    WatchSession,
    Withdraw,
    Write,
)
from dss.server.core.machine import Result, join_items, strip_array_header
from dss.server.engine.ports import Consensus, Sink
from dss.server.observe.metrics import Registry
from dss.server.services.locks.disconnects import DisconnectCleanup, Waiting
from dss.server.services.locks.events import LockEvents, Watcher
from dss.server.services.locks.reads import LockReads, lock_machine
from dss.server.services.locks.subscriptions import Subscriber, Subscriptions
from dss.server.transport.ports import Transport

WITHDRAW_POLL_INTERVAL_S: Final = 0.01
"""How often a node that is shutting down checks whether its clients' waits have ended."""

_NOT_LOGGED: Final = READ_OPS | LOCAL_OPS
_WAITING: Final = frozenset(get_args(Waiting))

_encode = msgspec.msgpack.Encoder().encode


class LockSink(Watcher, Subscriber, Protocol):
    """A client's WebSocket connection, as the lock service uses it. See api/locks/stream.py."""

    def track_wait(self, request_id: int, command: Waiting) -> None:
        """Register a request that may wait, so that it is cancelled if the client disconnects."""


class LockService:
    """Serves the session and lock requests of one lock node.

    Args:
        read_timeout_ms: how long a read tries to reach a leader before failing with 503
            `no_quorum`. It should be about one election timeout.
    """

    def __init__(
        self,
        consensus: Consensus,
        transport: Transport,
        *,
        read_timeout_ms: int = 1_000,
    ) -> None:
        self._consensus = consensus
        self._read_timeout_ms = read_timeout_ms
        self._tasks = TaskSet()
        self.events = LockEvents(consensus)
        self._subscriptions = Subscriptions(self.events)
        self.disconnects = DisconnectCleanup(consensus, self.write, self._tasks)
        self._reads = LockReads(consensus, transport, self._tasks, read_timeout_ms)

    async def start(self) -> None:
        """Start serving reads that other nodes forward, and start publishing lock events.

        This does not open the lock Raft group; consensus/bootstrap.py does.
        """
        self._reads.start()
        self.events.start()

    async def stop(self) -> None:
        """End event streams and background tasks.

        Pending write requests are not affected. They fail later, when the node's Raft groups stop.
        """
        self.disconnects.stopped = True
        self.events.stop()
        await self._tasks.stop()

    async def end_waits(self) -> None:
        """Cancel the waiting acquire requests of this node's clients, so that they retry elsewhere.

        Call this during graceful shutdown, after leadership has been transferred. The cancellation
        is a Raft command, so each client gets a definite result: 503 `stopping`, or the lock if it
        was granted first. Without a quorum, the requests instead fail with 504 when the node's Raft
        groups stop.
        """
        loop = asyncio.get_running_loop()
        until = loop.time() + self._read_timeout_ms / 1_000
        while loop.time() < until:
            waits = self._consensus.local_waits(LOCK_GROUP)[:BATCH_ITEMS_MAX]
            if not waits:
                return
            with contextlib.suppress(DssError, TimeoutError):
                async with asyncio.timeout_at(until):
                    await self._consensus.call(LOCK_GROUP, Withdraw(waits))
            await asyncio.sleep(WITHDRAW_POLL_INTERVAL_S)

    def readiness(self) -> str | None:
        """Return None if this node has opened the lock Raft group, or else why it is not ready.

        Readiness does not require a leader
        (docs/internals/decisions.md#readiness-without-a-leader).
        """
        if lock_machine(self._consensus) is None:
            return "the lock group is not bootstrapped yet: waiting for all lock nodes to respond"
        return None

    def remote_leader(self) -> str | None:
        """Return the leader's node id, or None if this node leads or knows no leader."""
        consensus = self._consensus
        if lock_machine(consensus) is None or consensus.is_leader(LOCK_GROUP):
            return None
        return consensus.leader_of(LOCK_GROUP)

    def status(self) -> dict[str, Any]:
        """Return the current numbers of sessions and locks, and operation counts since startup."""
        machine = lock_machine(self._consensus)
        if machine is None:
            return {"leader": None}
        return {
            "leader": self._consensus.leader_of(LOCK_GROUP),
            "sessions": machine.sessions,
            "locks": machine.locks,
            "held": machine.held,
            "waiting": machine.waiting,
            "grants": machine.grants,
            "releases": machine.releases,
            "timeouts": machine.timeouts,
            "expirations": machine.expirations,
            "deadlocks": machine.deadlocks,
            "idempotency_keys": len(machine.keys),
        }

    def new_session(self, command: SessionCreate, process: str = "") -> SessionCreate:
        """Return `command` with a session id, and with `process` unless it names one.

        The id is generated before the command is proposed, so that all replicas apply the same id.
        """
        session = command.session or secrets.token_hex(16)
        return SessionCreate(command.ttl_ms, command.name, session, command.process or process)

    # --- streams ------------------------------------------------------------------------

    def submit_stream(
        self,
        sink: LockSink,
        requests: Sequence[tuple[int, str, msgspec.Raw]],
        payload: bytes | None = None,
        decode: Callable[[str, msgspec.Raw], Any] = CLIENT_CODEC.decode_args,
        process: str = "",
    ) -> None:
        """Execute a stream's requests, each of which is `(request_id, op, args)`.

        If every request is a valid write, the client's bytes are proposed without re-encoding.

        Args:
            payload: the encoded requests, if they are a whole message.
            decode: returns the command for an op and its args, or raises DssError to refuse it.
            process: the client's `host:pid`, to record in its new sessions.
        """
        untouched = True
        request_ids: list[int] = []
        commands: list[Write] = []
        reads: list[tuple[int, Read]] = []
        for request_id, op, args in requests:
            try:
                command = decode(op, args)
            except DssError as error:
                sink.respond(request_id, error.status, error.body())
                untouched = False
                continue
            if op in _NOT_LOGGED:
                untouched = False
                if op in LOCAL_OPS:
                    self._subscriptions.handle(sink, request_id, command)
                    continue
                reads.append((request_id, command))
                if type(command) is WatchSession:
                    self.events.watch(sink, command.session, grants=True)
                continue
            kind = type(command)
            if kind in _WAITING:
                if command.wait_ms:
                    sink.track_wait(request_id, command)
            elif kind is SessionCreate:
                if command.session is None or process:
                    command = self.new_session(command, process)
                    untouched = False
                self.events.watch(sink, command.session)
            elif kind is SessionKeepalive:
                self.events.watch(sink, command.session)
            request_ids.append(request_id)
            commands.append(command)
        if untouched:
            _, items = strip_array_header(payload or _encode(requests))
        else:
            sink.flush()
            encode = CLIENT_CODEC.encode_item
            items = b"".join(map(encode, request_ids, commands, strict=False))
        if commands:
            self._consensus.submit(LOCK_GROUP, request_ids, items, commands, sink)
        if reads:
            self._tasks.spawn(self._serve_reads(sink, reads))

    def stream_ended(self, sink: LockSink, waits: Mapping[int, Waiting]) -> None:
        """Clean up after a client's WebSocket connection has closed.

        This ends its session notifications and lock event subscriptions, and schedules the
        cancellation of its lock waits.

        Args:
            waits: a live view of the connection's waiting requests. Completed ones disappear.
        """
        self.events.unwatch(sink)
        self._subscriptions.end(sink)
        if waits:
            self.disconnects.on_stream_disconnect(waits)

    async def _serve_reads(self, sink: Sink, reads: Sequence[tuple[int, Read]]) -> None:
        """Serve all reads of one WebSocket message with one ReadIndex round or forwarded call."""
        results: Sequence[Result]
        try:
            results = await self._reads.read([read for _, read in reads])
        except DssError as error:
            results = [(error.status, error.body())] * len(reads)
        for (request_id, _), (status, body) in zip(reads, results, strict=True):
            sink.respond(request_id, status, body)
        sink.flush()

    # --- single requests (HTTP) ---------------------------------------------------------

    def write(
        self, command: Write | Break, key: str = "", *, valid: bool = False
    ) -> Awaitable[Result]:
        """Propose one command. Errors from the state machine are returned as results, not raised.

        Args:
            key: an `Idempotency-Key`. A retry with the same key is not executed again.
            valid: True if the fields have already been validated by decoding. Otherwise they are
                validated here, because the log must never contain a command that a follower cannot
                decode.
        """
        if not valid:
            command = _validated(command)
        if isinstance(command, SessionCreate) and command.session is None:
            command = self.new_session(command)
        return self._consensus.call(LOCK_GROUP, _keyed(command, key) if key else command)

    async def read(self, query: Read, *, unredacted: bool = False) -> Result:
        """Perform one linearizable read. With `unredacted`, the result shows full session ids."""
        return (await self._reads.read([_validated(query)], unredacted=unredacted))[0]


def _keyed(command: Write | Break, key: str) -> Keyed:
    """Wrap `command` with its idempotency key and a digest of the request.

    For a request that creates a session, the digest omits the session id and the process. The node
    generates a new id on every retry, and the process only describes the caller.
    """
    item = request = KEYED_CODEC.encode_item(0, command)
    if isinstance(command, SessionCreate):
        request = KEYED_CODEC.encode_item(0, SessionCreate(command.ttl_ms, command.name))
    digest = blake2b(request, digest_size=16).digest()
    [(_, op, args)] = KEYED_CODEC.split(join_items(1, [item]))
    return Keyed(key, digest, op, args)


def _validated(command: Any) -> Any:
    """Encode and decode `command` to check its fields. Raise Invalid if a field is invalid."""
    try:
        return msgspec.msgpack.decode(_encode(command), type=type(command))
    except (msgspec.ValidationError, UnicodeEncodeError) as error:
        raise Invalid(str(error)) from error


def register_metrics(registry: Registry, service: LockService) -> None:
    """Register the `dss_lock_*` metrics, which are read from the service at scrape time."""

    def reader(name: str) -> Callable[[], int | None]:
        return lambda: service.status().get(name)

    for name, key, text in (
        ("dss_lock_grants_total", "grants", "Lock grants applied by this node."),
        ("dss_lock_releases_total", "releases", "Lock releases applied, session ends included."),
        ("dss_lock_timeouts_total", "timeouts", "Acquires that ended in lock_timeout."),
        ("dss_lock_deadlocks_total", "deadlocks", "Waits that ended because of a deadlock."),
        ("dss_lock_session_expirations_total", "expirations", "Sessions ended by their TTL."),
    ):
        registry.counter_callback(name, text, reader(key))
    for name, key, text in (
        ("dss_lock_sessions", "sessions", "Live sessions."),
        ("dss_lock_held", "held", "Holders of locks (a shared lock has several)."),
        ("dss_lock_locks", "locks", "Locks with at least one holder or waiter."),
        ("dss_lock_idempotency_keys", "idempotency_keys", "Idempotency keys currently stored."),
        ("dss_lock_waiting", "waiting", "Acquires waiting for a lock."),
    ):
        registry.gauge(name, text, reader(key))
