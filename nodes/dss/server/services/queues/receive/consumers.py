"""The consumers of each queue: the connections that receive or settle its messages.

Each node tracks its own connections in memory. A request only updates a few fields. Whether a
connection still counts as a consumer is decided when the list is read, so no timer runs.

An SDK client can use several connections for one queue, for example before and after a leader hint.
Connections with the same client id therefore count as one consumer.
"""

import asyncio
from collections.abc import Iterable, Sequence
from heapq import nsmallest
from itertools import islice
from time import monotonic
from typing import Final
from weakref import WeakValueDictionary

import msgspec

from dss.base.client_identity import HEARTBEATS_MARK
from dss.base.limits import LIST_ITEMS_MAX
from dss.base.websocket import Pongs
from dss.server.common.internal_limits import CONSUMERS_MAX
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.types import Leased
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

IDLE_S: Final = 60.0
"""How long a connection that holds no lease counts as a consumer after its last request."""
RECONNECT_S: Final = 5.0
"""The same period for a closed HTTP connection. Many HTTP clients connect for each request."""
SUCCESSOR_SEARCH: Final = 64
"""How many of a queue's newest consumers are searched for one that an HTTP client resumes."""
LATEST_MAX: Final = 8
"""How many messages of a worker's last receive are remembered."""
SWEEP_INTERVAL_S: Final = 10.0
"""The least time between two passes that delete former consumers."""


class Client(msgspec.Struct, frozen=True):
    """The connection on which a request arrived."""

    connection: asyncio.BaseTransport | None
    protocol: str
    """`stream` or `http`."""
    host: str
    port: int
    id: str
    """The id that the client sent, or ""."""
    name: str
    process: str = ""
    pongs: Pongs | None = None

    @classmethod
    def of(
        cls,
        connection: asyncio.BaseTransport | None,
        protocol: str,
        *identity: str,
        pongs: Pongs | None = None,
    ) -> Client:
        """Describe a connection, given the id, name and process that its client sent."""
        address = connection.get_extra_info("peername") if connection is not None else None
        host, port = address[:2] if address else ("", 0)
        client_id, name, process = (*identity, "")[:3]
        return cls(connection, protocol, host, port, client_id, name, process, pongs)

    @property
    def is_connected(self) -> bool:
        return self.connection is not None and not self.connection.is_closing()

    def resumes(self, other: Client) -> bool:
        """Return True if `other` seems to be an earlier HTTP connection of the same program."""
        return (
            self.protocol == other.protocol == "http"
            and (self.host, self.id, self.name) == (other.host, other.id, other.name)
            and self.process == other.process
            and not other.is_connected
        )


NO_CLIENT: Final = Client.of(None, "", "", "")
"""Stands for a caller without a connection, which is never listed."""


class Leases:
    """The messages of a queue that a client has received and not yet settled.

    A client's connections share one object, because it may settle on another connection.

    Attributes:
        renewed_s: when the client last received a message or extended a lease.
        visibility_ms: the length of that lease, or None for the queue's default.
        known: see `Heartbeat.known`.
        received: counts the settled messages too, and those of connections that have closed.
    """

    __slots__ = ("__weakref__", "count", "known", "received", "renewed_s", "visibility_ms")

    def __init__(self) -> None:
        self.count = 0
        self.received = 0
        self.known: Sequence[int] = ()
        self.renewed_s = 0.0
        self.visibility_ms: int | None = None


class Consumer:
    """The activity of one connection on one queue.

    Attributes:
        waiting: the number of receives in progress.
        is_worker: True if it takes provisional leases, as the SDK's workers do.
        latest: the (partition, sequence, deliveries) of the messages that a worker received last.
        listed_until_s: until when its last heartbeat keeps it listed, or 0 if it has sent none.
    """

    __slots__ = (
        "active_s", "client", "is_worker", "latest", "leases", "listed_until_s", "since_s",
        "waiting",
    )  # fmt: skip

    def __init__(self, client: Client, leases: Leases) -> None:
        self.client = client
        self.leases = leases
        self.since_s = self.active_s = monotonic()
        self.waiting = 0
        self.is_worker = False
        self.latest: list[tuple[int, int, int]] = []
        self.listed_until_s = 0.0

    @property
    def is_silent_worker(self) -> bool:
        """True for a worker without heartbeats, which may be busy with other queues for hours."""
        return self.is_worker and not (
            self.listed_until_s or self.client.id.endswith(HEARTBEATS_MARK)
        )

    def remember(self, leased: Sequence[Leased]) -> None:
        """Record which messages a worker has just received."""
        self.latest = [
            (one.partition, one.delivered.sequence, one.delivered.deliveries)
            for one in leased[:LATEST_MAX]
        ]

    def end_receive(self, count: int, visibility_ms: int | None) -> None:
        """Record that a receive has ended with `count` messages."""
        self.waiting -= 1
        self.active_s = monotonic()
        if count:
            leases = self.leases
            leases.received += count
            leases.count += count
            leases.renewed_s, leases.visibility_ms = self.active_s, visibility_ms

    def settle(self, count: int) -> None:
        """Record an ack, nack, reject or release of `count` messages."""
        self.active_s = monotonic()
        leases = self.leases
        leases.count = leases.count - count if leases.count > count else 0

    def extend(self, count: int, visibility_ms: int) -> None:
        """Record that the leases of `count` messages were extended."""
        self.active_s = self.leases.renewed_s = monotonic()
        self.leases.count = max(self.leases.count, count)
        self.leases.visibility_ms = visibility_ms

    def is_active(self, now_s: float, default_visibility_ms: int) -> bool:
        """Return True if the connection still counts as a consumer. Forget expired leases."""
        leases, connected = self.leases, self.client.is_connected
        if leases.count:
            lease_s = (leases.visibility_ms or default_visibility_ms) / 1_000
            if now_s - leases.renewed_s >= lease_s:
                leases.count = 0
        if self.waiting or not (connected or self.client.protocol == "http"):
            return connected
        if connected and (now_s < self.listed_until_s or self.is_silent_worker):
            return True
        return leases.count > 0 or now_s - self.active_s < (IDLE_S if connected else RECONNECT_S)


class ConsumerView(msgspec.Struct):
    """A client that is receiving messages from a queue, or has done so recently."""

    id: str
    """An id that stays the same for as long as the consumer is listed."""
    node: str
    """The queue node that serves the consumer."""
    name: str | None
    """The name from the SDK's `connect(name=…)` or the header `DSS-Client-Name`, or null."""
    address: str
    """The host and port from which the connection comes. That may be a proxy."""
    protocol: str
    """`stream` or `http`."""
    waiting: bool
    """True if the consumer has a receive request in progress."""
    received: int
    """The number of messages that the consumer has received from the queue."""
    idle_ms: int
    """The time since a receive of the consumer ended or it settled or extended a message, in ms."""
    connected_ms: int
    """The time since the consumer began to use the queue, in ms."""
    process: str | None = None
    """The `host:pid` from the SDK or the header `DSS-Client-Process`, or null."""
    working: bool = False
    """True if the consumer holds a lease."""


class ConsumerList(msgspec.Struct):
    """The consumers of a queue on all queue nodes."""

    items: list[ConsumerView]
    """Up to 1,000 consumers, sorted by name and then by the time at which they began."""
    total: int
    """The number of consumers, including those beyond the limit."""
    missing_nodes: list[str]
    """The queue nodes whose consumers are unknown, because they do not respond.
    """


LIST: Final = Method[str, list[ConsumerView]]("queue.consumers")
IDS: Final = Method[Sequence[str], dict[str, list[str]]]("queue.consumer_ids")


class Consumers:
    """Tracks this node's consumers, and combines them with those of the other queue nodes."""

    def __init__(self, transport: Transport, view: MetadataView, node_id: str) -> None:
        self._transport = transport
        self._view = view
        self._me = node_id
        self._queues: dict[str, dict[object, Consumer]] = {}
        """Each queue's consumers, by connection."""
        self._leases = WeakValueDictionary[tuple[str, str], Leases]()
        """The leases of the clients that have an id, by (queue, client id)."""
        self._count = 0
        self._swept_s = monotonic()

    def start(self) -> None:
        LIST.serve(self._transport, lambda _, queue: self._local_views(queue))
        IDS.serve(self._transport, lambda _, queues: self._local_ids(queues))

    def of(self, queue: str, client: Client) -> Consumer:
        """Return the record in which to note a request of `client` for `queue`."""
        try:
            return self._queues[queue][client.connection]
        except KeyError:
            return self._add(queue, client)

    def _add(self, queue: str, client: Client) -> Consumer:
        leases = self._leases.setdefault((queue, client.id), Leases()) if client.id else Leases()
        consumer = Consumer(client, leases)
        if consumer.since_s - self._swept_s >= SWEEP_INTERVAL_S:
            self._sweep()
        for earlier in islice(reversed(self._queues.get(queue, {}).values()), SUCCESSOR_SEARCH):
            if client.resumes(earlier.client):
                consumer = self._queues[queue].pop(earlier.client.connection)
                consumer.client = client
                self._count -= 1
                break
        if self._count < CONSUMERS_MAX:
            self._queues.setdefault(queue, {})[client.connection] = consumer
            self._count += 1
        return consumer

    def _sweep(self) -> None:
        """Delete the records of former consumers and of deleted queues."""
        self._swept_s = monotonic()
        self._queues = {
            queue: {one.client.connection: one for one in active}
            for queue in self._queues
            if (active := self._active(queue))
        }
        self._count = sum(map(len, self._queues.values()))

    def _active(self, queue: str) -> list[Consumer]:
        consumers, entry = self._queues.get(queue), self._view.queues.get(queue)
        if consumers is None or entry is None:
            return []
        now_s, visibility_ms = monotonic(), entry.settings.visibility_ms
        return [one for one in consumers.values() if one.is_active(now_s, visibility_ms)]

    def silent_workers(self, queue: str) -> list[Consumer]:
        return [one for one in self._active(queue) if one.is_silent_worker]

    def id_of(self, consumer: Consumer) -> str:
        return consumer.client.id or f"{self._me}/{int(consumer.since_s * 1e9):x}"

    def local_ids(self, queue: str) -> set[str]:
        """Return the ids of the queue's consumers on this node."""
        return set(map(self.id_of, self._active(queue)))

    def _local_ids(self, queues: Sequence[str]) -> dict[str, list[str]]:
        return {queue: list(self.local_ids(queue)) for queue in queues if queue in self._queues}

    def _local_views(self, queue: str) -> list[ConsumerView]:
        oldest = nsmallest(LIST_ITEMS_MAX, self._active(queue), key=lambda one: one.since_s)
        now_s = monotonic()
        return [
            ConsumerView(
                self.id_of(one),
                self._me,
                one.client.name or None,
                _address(one.client),
                one.client.protocol,
                one.waiting > 0,
                one.leases.received,
                int(1_000 * (now_s - one.active_s)),
                int(1_000 * (now_s - one.since_s)),
                one.client.process or None,
                one.leases.count > 0,
            )
            for one in oldest
        ]

    async def counts(self, queues: Sequence[str]) -> dict[str, int]:
        """Return the number of each queue's consumers on the nodes that respond."""
        responses, _ = await IDS.call_each(self._transport, self._view.queue_nodes, queues)
        ids: dict[str, set[str]] = {}
        for part in (self._local_ids(queues), *responses.values()):
            for queue, some in part.items():
                ids.setdefault(queue, set()).update(some)
        return {queue: len(ids.get(queue, ())) for queue in queues}

    async def collect(self, queue: str, timeout_ms: int | None = None) -> ConsumerList:
        """Return the queue's consumers on the nodes that respond."""
        nodes = self._view.queue_nodes
        responses, _ = await LIST.call_each(self._transport, nodes, queue, timeout_ms)
        parts = [self._local_views(queue), *responses.values()]
        items = _merged(one for part in parts for one in part)
        items.sort(key=lambda one: (one.name is None, one.name, -one.connected_ms))
        total = len(items)
        if any(len(part) == LIST_ITEMS_MAX for part in parts):
            total = (await self.counts([queue]))[queue]
        missing = [node for node in nodes if node not in responses]
        return ConsumerList(items[:LIST_ITEMS_MAX], total, missing)


def _merged(connections: Iterable[ConsumerView]) -> list[ConsumerView]:
    """Combine each client's connections. The one that is in use supplies the node and address."""
    clients: dict[str, ConsumerView] = {}
    counted: set[tuple[str, str]] = set()
    for one in sorted(connections, key=lambda one: (not one.waiting, one.idle_ms)):
        first = clients.setdefault(one.id, one)
        if first is not one:
            if (one.id, one.node) not in counted:  # A node has one count for each client.
                first.received += one.received
            first.working = first.working or one.working
            first.idle_ms = min(first.idle_ms, one.idle_ms)
            first.connected_ms = max(first.connected_ms, one.connected_ms)
        counted.add((one.id, one.node))
    return list(clients.values())


def _address(client: Client) -> str:
    return (
        f"[{client.host}]:{client.port}" if ":" in client.host else f"{client.host}:{client.port}"
    )
