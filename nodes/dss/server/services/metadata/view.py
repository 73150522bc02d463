"""The metadata client that runs on queue and cache nodes.

The lock nodes store the cluster metadata: registered nodes, partition assignments and queue
definitions. This client registers its node with them, and long-polls them to keep a local copy. It
retries indefinitely, so nodes can start in any order.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Any, Final

import msgspec

from dss.base.backoff import Backoff
from dss.base.errors import ConfigProblem, DssError, Unavailable
from dss.base.tasks import TaskSet, supervised
from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.core.metadata.commands import (
    Address,
    ChangeQueue,
    ConfirmDrop,
    DeleteQueue,
    ExpireQueue,
    Partition,
    PutQueue,
    QueueEntry,
    State,
    Sync,
    meta_codec,
)
from dss.server.services.installation import Installation
from dss.server.services.metadata.calls import (
    INSTALLATION,
    PROPOSE,
    REGISTER,
    WATCH,
    Response,
    address_of,
    assigned_nodes,
    with_active,
    with_discovered,
)
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

log = logging.getLogger("dss.metadata")

RETRY: Final = Backoff(0.05, 1.0)
ADDRESS_CHECK_INTERVAL_S: Final = 5.0
CATCH_UP_S: Final = 2.0
"""How long this node waits for its copy of the metadata to reflect a committed change."""

_encode = msgspec.msgpack.Encoder().encode
_decode_state = msgspec.msgpack.Decoder(State).decode


class MetadataView:
    """This node's copy of the cluster metadata, and the means to propose changes to it."""

    def __init__(
        self,
        transport: Transport,
        config: NodeConfig,
        *,
        installation: Installation | None,
        on_reverted: Callable[[ConfigProblem], None],
    ) -> None:
        self._installation = installation
        self.on_reverted = on_reverted
        """Called with the evidence that the lock nodes have lost committed metadata."""
        self._transport = transport
        self._config = config
        self._codec = meta_codec()
        self._nodes = config
        """The configuration, with its peer lists extended by the nodes found in the metadata."""
        self._next = 0
        self._tasks = TaskSet()
        self._listeners: list[Callable[[], None]] = []
        self._updated = asyncio.Event()
        self._link_up = asyncio.Event()
        self._refreshing = asyncio.Lock()
        self._refreshes = 0
        self._current = False
        self.state = State(version=0)
        self.queues: dict[str, QueueEntry] = {}
        self.incarnation = ""
        """The id of this node's data directory, as the lock nodes authenticated it. Empty until
        this node has registered.
        """
        self.registered_at: int | None = None
        """The version of the lock nodes' metadata when this process registered."""
        self.unconfirmed = ""
        """Why this node's metadata may be too old to accept sends, or "" (see saved.py)."""
        self._assigned = frozenset(node.id for node in config.queue_nodes)
        self.problem = "waiting for a lock node to respond"
        """The reason why this node is not registered, or an empty string if it is."""

    @property
    def version(self) -> int:
        return self.state.version

    @property
    def table(self) -> tuple[Partition, ...]:
        """The queue nodes assigned to each partition. Empty until this node has received them."""
        return self.state.table

    @property
    def queue_nodes(self) -> list[str]:
        """The ids of the other queue nodes that are assigned partitions or are connected.

        An unreachable node without partitions is omitted: it has left, or cannot be used anyway.
        """
        return [
            node.id
            for node in self._nodes.queue_nodes
            if node.id != self._config.node_id
            and (node.id in self._assigned or self._transport.peer(node.id) is not None)
        ]

    def queue_node_count(self) -> int:
        """Count the queue nodes, including this one. Until the table is known, use QUEUE_NODES."""
        return 1 + len(self.queue_nodes) if self.table else len(self._config.queue_nodes)

    @property
    def _lock_nodes(self) -> list[str]:
        return [node.id for node in self._nodes.raft_peers]

    def set_cache_peers(self, peers: tuple[NodeSpec, ...]) -> None:
        """Connect to a reloaded list of cache nodes."""
        self._config = msgspec.structs.replace(self._config, cache_peers=peers)
        self._nodes = with_discovered(self._config, self.state.members)
        self._transport.learn(self._nodes.peers)

    def nodes(self) -> NodeConfig:
        """Return this node's configuration, with nodes from the metadata added to its peer lists.

        Only nodes that are assigned a partition or are connected to this node are added.
        """
        return with_active(self._config, self.state.members, self._assigned, self._transport)

    @property
    def is_current(self) -> bool:
        """True if the local metadata includes everything committed before this process registered.

        While this is False, the metadata may have come from a lock node that is arbitrarily far
        behind. It must then not be used to bootstrap a partition or to delete a replica.
        """
        return self.registered_at is not None and self.version >= self.registered_at

    @property
    def is_cut_off(self) -> bool:
        """True if this process has not registered yet, or has no link to a lock node."""
        return self.registered_at is None or not any(map(self._transport.peer, self._lock_nodes))

    async def start(self) -> None:
        self._transport.on_link(self._on_link)
        self._tasks.spawn(self._register())
        self._tasks.spawn(self._follow())

    async def stop(self) -> None:
        await self._tasks.stop()

    def readiness(self) -> str | None:
        return self.problem or None

    def on_change(self, listener: Callable[[], None]) -> None:
        """Call `listener` when this node registers with the lock nodes or gets new metadata."""
        self._listeners.append(listener)

    async def propose(
        self, command: PutQueue | ChangeQueue | DeleteQueue | ExpireQueue | ConfirmDrop | Sync
    ) -> tuple[int, Any]:
        """Propose a metadata change, and return its result once this node's copy reflects it.

        The wait for the local copy lasts at most CATCH_UP_S. Errors are returned as results: 503
        `no_quorum` means that nothing changed, and 504 `indeterminate` that the outcome is unknown.
        """
        try:
            response = await self._call(PROPOSE, self._codec.encode_item(1, command))
        except DssError as error:
            return error.status, error.body()
        if response.status < 400:
            await self.wait_for_version(response.body["version"])
        return response.status, response.body

    async def refresh(self) -> bool:
        """Update this node's metadata to include everything that was committed before this call.

        Concurrent callers share one round trip. Return False if the metadata may still be stale,
        because no lock node with a quorum responded or the update did not arrive within CATCH_UP_S.
        """
        wanted = self._refreshes + 1
        async with self._refreshing:
            if self._refreshes < wanted:
                self._refreshes += 1
                status, body = await self.propose(Sync())
                self._current = status == 200 and self.version >= body["version"]
        return self._current

    async def wait_for_version(self, version: int) -> None:
        """Wait until this node's metadata has reached `version`, for at most CATCH_UP_S."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CATCH_UP_S):
                while self.version < version:
                    await self._updated.wait()

    def adopt(self, state: State) -> None:
        """Replace this node's metadata with `state`, unless `state` is no newer."""
        if state.version <= self.version:
            return
        self.state = state
        self.queues = {queue.name: queue for queue in state.queues}
        self._nodes = with_discovered(self._config, state.members)
        self._transport.learn(self._nodes.peers)
        if state.table:
            self._assigned = assigned_nodes(state.table)
        self._updated.set()
        self._updated.clear()
        self._changed()

    # --- helpers ------------------------------------------------------------------------

    def _on_link(self, node_id: str, up: bool, reason: str) -> None:
        if up and node_id in self._lock_nodes:
            self._link_up.set()

    async def _call(self, method: Method[bytes, Response], body: bytes) -> Response:
        """Send an RPC to one lock node, and try the next one if the call fails.

        After a 504 error the request may have been executed, so no further node is tried.
        """
        error: DssError | None = None
        lock_nodes = self._lock_nodes
        for _ in lock_nodes:
            node = lock_nodes[self._next % len(lock_nodes)]
            try:
                response = await method.call(self._transport, node, body)
            except DssError as failure:
                self._next += 1
                error = failure
                if failure.status == 504:
                    break
            else:
                if response.status == 503:  # This lock node knows no leader, but another one may.
                    self._next += 1
                return response
        assert error is not None, "the lock nodes' list is never empty"
        raise error

    async def _backoff(self, retries: int) -> None:
        """Sleep until the next retry is due, or until a lock node connects."""
        self._link_up.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RETRY.delay_s(retries)):
                await self._link_up.wait()

    @supervised
    async def _register(self) -> None:
        """Register with the lock nodes, and again if the metadata lacks this node's address."""
        retries = 0
        address = address_of(self._config.me)
        while True:
            try:
                response = await self._call(REGISTER, _encode(address))
            except DssError as error:
                if self.registered_at is None:  # Otherwise this was only an address update.
                    self.problem = f"not registered with the lock nodes: {error.message}"
            else:
                self.incarnation = response.incarnation
                if response.status == 200:
                    self.problem = ""
                    self.registered_at = response.body["version"]
                    self._changed()
                    await self._wait_until_address_missing(address)
                    continue
                lost_disk = response.body.get("code") == "lost_disk"
                if lost_disk or self.registered_at is None:
                    self.problem = (
                        f"not registered: {response.body.get('message', response.status)}"
                    )
                if lost_disk:
                    self.problem += ". If most queue nodes are lost, run dss recover instead"
                    log.error("%s", self.problem)
                    self._changed()
                    await self._wait_until_replaced()
                    continue
            await self._backoff(retries)
            retries += 1

    async def _wait_until_address_missing(self, address: Address) -> None:
        """Wait until this node needs to register again because the metadata lacks its address.

        That happens if the node was unreachable for so long that it was removed from the metadata.
        """
        while True:
            await asyncio.sleep(ADDRESS_CHECK_INTERVAL_S)
            addresses = [m.address for m in self.state.members if m.node_id == self._config.node_id]
            if self.is_current and addresses != [address]:
                return

    async def _wait_until_replaced(self) -> None:
        """After this node lost its disk, wait until an administrator runs `dss members replace`."""
        me = (self._config.node_id, self.incarnation)
        # This needs an administrator's action, so polling once a second is enough.
        while me not in ((m.node_id, m.incarnation) for m in self.state.members):  # noqa: ASYNC110
            await asyncio.sleep(RETRY.max_s)

    @supervised
    async def _follow(self) -> None:
        retries = 0
        number = 0
        while True:
            lock_nodes = self._lock_nodes
            node = lock_nodes[number % len(lock_nodes)]
            try:
                body = await WATCH.call(self._transport, node, self.version)
                state = _decode_state(body) if body else None
                if state is not None:
                    await self._check_installation(node, state)
            except DssError:
                number += 1
                await self._backoff(retries)
                retries += 1
                continue
            retries = 0
            if state is not None:
                self.adopt(state)
            else:
                # No change. Try another lock node, in case this one is cut off from its leader.
                number += 1

    async def _check_installation(self, node: str, state: State) -> None:
        """Raise DssError unless `state` is that of this node's installation.

        A node joins an installation with its first partition table. The lock nodes create none for
        queue nodes that already hold data.
        """
        own, theirs = self._installation, state.installation.id if state.installation else ""
        if own is None or own.id == theirs or not (own.id or state.table):
            return
        if own.id or (await INSTALLATION.call(self._transport, node, b"")).id != theirs:
            raise Unavailable(f"{node} does not have the metadata of this installation")
        own.adopt(theirs)

    def _changed(self) -> None:
        for listener in self._listeners:
            listener()
