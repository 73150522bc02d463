"""The service through which a lock node shares and updates the cluster metadata.

Other nodes call it to register, to long-poll for metadata changes and to propose changes. It also
stores this node's address in the metadata. The leader of the metadata Raft group assigns the queue
partitions to nodes, once all queue nodes have registered.
"""

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

from dss.base.errors import Invalid, NoQuorum, Unavailable
from dss.base.ids import META_GROUP
from dss.base.levels import SERVED_LEVEL_MIN
from dss.base.tasks import TaskSet, supervised
from dss.server.common.periodic import aligned_delay_s
from dss.server.config.nodes import NodeConfig
from dss.server.core.machine import join_items
from dss.server.core.metadata.commands import (
    VACANT,
    Address,
    AnnounceAddress,
    ChangeQueue,
    ConfirmDrop,
    DeleteQueue,
    ExpireQueue,
    ForgetNode,
    InstallationId,
    Member,
    Origin,
    Partition,
    PutQueue,
    RecordCacheLease,
    RegisterNode,
    Replica,
    SetInstallation,
    SetTable,
    StoreRoles,
    SwapStoreRoles,
    Sync,
    meta_codec,
)
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.ring.placement import place
from dss.server.engine.ports import Consensus
from dss.server.services.metadata.calls import (
    CACHE_LEASES,
    INSTALLATION,
    PROPOSE,
    REGISTER,
    STORE_ROLES,
    WATCH,
    WATCH_MS,
    Response,
    address_of,
    assigned_nodes,
    with_active,
    with_discovered,
)
from dss.server.transport.ports import Peer, Reply, Transport

log = logging.getLogger("dss.metadata")

_PROPOSABLE: Final = (PutQueue, ChangeQueue, DeleteQueue, ExpireQueue, ConfirmDrop, Sync)
"""The metadata commands that another node may propose. Node registration is excluded because it has
its own RPC, which uses the caller's authenticated identity. Partition assignment is excluded
because only lock nodes may change it.
"""

ANNOUNCE_INTERVAL_S: Final = 1.0
"""How often a lock node checks that the metadata has its current address."""
LEADER_WAIT_S: Final = 1.0
"""How long a registration waits for a leader, before its sender tries another lock node."""
FORGET_AFTER_MS: Final = 3_600_000
"""A node that is in no Raft group is removed from the metadata after being unreachable this long.
"""

_decode_address = msgspec.msgpack.Decoder(Address).decode


class _ReplySink:
    """Sends the result of a proposal to the peer that submitted it."""

    __slots__ = ("_incarnation", "_reply")

    def __init__(self, reply: Reply, incarnation: str) -> None:
        self._reply = reply
        self._incarnation = incarnation

    def respond(self, request_id: int, status: int, body: Any) -> None:
        self._reply(200, PROPOSE.response.encode(Response(status, body, self._incarnation)))

    def flush(self) -> None:
        """Do nothing, because responses are not buffered."""


class _Watcher(msgspec.Struct):
    since: int
    reply: Reply
    timer: asyncio.TimerHandle


class MetadataService:
    """Serves the cluster metadata, which lock nodes store, to the other nodes.

    Those nodes register with `meta.register`, long-poll for changes with `meta.watch`, and submit
    changes with `meta.propose`.

    Args:
        partitions_of: returns the number of partitions to create for the named backup (or ""), or
            None if the partition table must not be created yet.
        is_restoring: returns True while the partition table must wait for a backup's cache values.
        on_installation: called with the installation id whenever the metadata has one.
    """

    def __init__(
        self,
        consensus: Consensus,
        transport: Transport,
        config: NodeConfig,
        *,
        partitions_of: Callable[[str], Awaitable[int | None]],
        is_restoring: Callable[[], bool],
        on_installation: Callable[[str], None],
    ) -> None:
        self._consensus = consensus
        self._transport = transport
        self._config = config
        self._codec = meta_codec()
        self._watchers: dict[str, _Watcher] = {}
        """Each node's pending long poll for metadata changes. A new poll from the same node ends
        the previous one.
        """
        self._encoded: tuple[int, bytes] = (0, b"")
        self._making_table = False
        self._partitions_of = partitions_of
        self._is_restoring = is_restoring
        self._notify_installation = on_installation
        self._started_unix_us = time.time_ns() // 1_000
        self._waiting_for = ""
        self._announcing: asyncio.Future[tuple[int, Any]] | None = None
        self._role_change = asyncio.Event()
        self._tasks = TaskSet()

    async def start(self) -> None:
        self._transport.on_call(WATCH.name, self._on_watch)
        self._transport.on_call(PROPOSE.name, self._on_propose)
        self._transport.on_call(REGISTER.name, self._on_register)
        self._transport.on_call(STORE_ROLES.name, self._on_store_roles)
        self._transport.on_call(CACHE_LEASES.name, self._on_cache_leases)
        INSTALLATION.serve(self._transport, self._on_installation)
        self._consensus.on_applied(META_GROUP, self._applied)
        self._consensus.on_role(self._role_changed)
        self._applied()  # Process any state that was restored from a snapshot.
        self._tasks.spawn(self._announce_loop())

    async def stop(self) -> None:
        await self._tasks.stop()
        for node_id in list(self._watchers):
            self._respond_to_watcher(node_id, b"")

    def readiness(self) -> str | None:
        """Return why this node is not ready, or None once it has the metadata Raft group.

        Readiness does not require a leader.
        """
        if self._machine() is None:
            return "the metadata group is not bootstrapped yet"
        return None

    def status(self) -> dict[str, Any]:
        machine = self._machine()
        if machine is None:
            return {"version": 0}
        return {
            "version": machine.version,
            "table_version": machine.table_version,
            "queues": len(machine.queues),
            "members": {key: value.incarnation for key, value in machine.members.items()},
            "watchers": len(self._watchers),
        }

    def nodes(self) -> NodeConfig:
        """Return this node's configuration, with nodes from the metadata added to its peer lists.

        A node is added if it is assigned a partition, is a member of the metadata Raft group, or is
        connected to this node.
        """
        machine = self._machine()
        if machine is None:
            return self._config
        needed = self._needed(machine)
        return with_active(self._config, machine.members.values(), needed, self._transport)

    def _needed(self, machine: MetaMachine) -> frozenset[str]:
        group = self._consensus.members(META_GROUP)
        return assigned_nodes(machine.table).union(m.node_id for m in group.voters + group.learners)

    def _machine(self) -> MetaMachine | None:
        try:
            machine: MetaMachine = self._consensus.machine(META_GROUP)
        except KeyError:
            return None
        return machine

    # --- watches ------------------------------------------------------------------------

    def _on_watch(self, peer: Peer, body: bytes, reply: Reply) -> None:
        since = WATCH.request.decode(body)
        self._respond_to_watcher(peer.node_id, b"")
        machine = self._machine()
        if machine is not None and _has_news(machine, since):
            reply(200, self._state(machine))
            return
        timer = asyncio.get_running_loop().call_later(
            WATCH_MS / 1_000, self._respond_to_watcher, peer.node_id, b""
        )
        self._watchers[peer.node_id] = _Watcher(since, reply, timer)

    def _respond_to_watcher(self, node_id: str, state: bytes) -> None:
        watcher = self._watchers.pop(node_id, None)
        if watcher is not None:
            watcher.timer.cancel()
            watcher.reply(200, state)

    def _state(self, machine: MetaMachine) -> bytes:
        if self._encoded[0] != machine.version:
            self._encoded = (machine.version, machine.snapshot())
        return self._encoded[1]

    def _applied(self) -> None:
        machine = self._machine()
        if machine is None:
            return
        if machine.installation is not None:
            self._notify_installation(machine.installation.id)
        for node_id, watcher in list(self._watchers.items()):
            if _has_news(machine, watcher.since):
                self._respond_to_watcher(node_id, self._state(machine))
        self._transport.learn(with_discovered(self._config, machine.members.values()).peers)
        self._make_table()

    # --- proposals ----------------------------------------------------------------------

    def _on_propose(self, peer: Peer, body: bytes, reply: Reply) -> None:
        items = self._codec.split(join_items(1, [body]))
        command = self._codec.decode_args(items[0][1], items[0][2])
        if not isinstance(command, _PROPOSABLE):
            raise Invalid(f"{items[0][1]!r} cannot be proposed by a peer")
        sink = _ReplySink(reply, "")
        self._consensus.submit(META_GROUP, (items[0][0],), body, (command,), sink)

    def _on_store_roles(self, peer: Peer, body: bytes, reply: Reply) -> None:
        machine, sink = self._machine(), _ReplySink(reply, "")
        # A machine that has not replayed its log would report the roles of a new pair.
        if machine is None or machine.level < SERVED_LEVEL_MIN:
            raise Unavailable("this node has not loaded the metadata yet")
        if body:
            command = SwapStoreRoles(msgspec.msgpack.decode(body, type=StoreRoles))
            item = self._codec.encode_item(1, command)
            self._consensus.submit(META_GROUP, (1,), item, (command,), sink)
        else:
            sink.respond(1, 200, {"roles": machine.store_roles})

    def _on_cache_leases(self, peer: Peer, body: bytes, reply: Reply) -> None:
        machine, sink = self._machine(), _ReplySink(reply, "")
        if machine is None:
            raise Unavailable("the metadata group is not bootstrapped yet")
        arguments = {"node_id": peer.node_id, "lease_ms": CACHE_LEASES.request.decode(body)}
        command = msgspec.convert(arguments, RecordCacheLease)
        item = self._codec.encode_item(1, command)
        self._consensus.submit(META_GROUP, (1,), item, (command,), sink)

    def _on_register(self, peer: Peer, body: bytes, reply: Reply) -> None:
        role = self._config.role_of(peer.node_id) or peer.role
        if not role:
            raise Invalid(f"{peer.node_id} is in none of the peer lists of {self._config.node_id}")
        arguments = {"node_id": peer.node_id, "role": role, "incarnation": peer.incarnation}
        command = msgspec.convert(arguments, RegisterNode)
        address = _decode_address(body)
        self._tasks.spawn(self._register(command, address, _ReplySink(reply, peer.incarnation)))

    async def _register(self, command: RegisterNode, address: Address, sink: _ReplySink) -> None:
        """Propose a registration once there is a leader, if the node still has that disk.

        A proposal that waited for the leader could register a disk that has been replaced
        meanwhile, for example by a restore. The new disk would then be refused.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEADER_WAIT_S):
                while not self._reaches_leader():
                    self._role_change.clear()
                    await self._role_change.wait()
        peer = self._transport.peer(command.node_id)
        if not self._reaches_leader():
            sink.respond(1, 503, NoQuorum("the metadata group has no reachable leader").body())
        elif peer is None or peer.incarnation != command.incarnation:
            sink.respond(1, 503, Unavailable(f"{command.node_id} has disconnected").body())
        else:
            item = self._codec.encode_item(1, command)
            self._consensus.submit(META_GROUP, (1,), item, (command,), sink)
            self._announce(AnnounceAddress(command.node_id, address))

    def _reaches_leader(self) -> bool:
        leader = self._consensus.leader_of(META_GROUP)
        return leader == self._config.node_id or bool(leader and self._transport.peer(leader))

    @supervised
    async def _announce_loop(self) -> None:
        """Keep this node's address in the metadata, and remove nodes that have long been absent.

        Queue and cache nodes enter the metadata by registering. A lock node does not register: it
        enters the metadata by announcing its address here.
        """
        command = AnnounceAddress(self._config.node_id, address_of(self._config.me), "lock")
        while True:
            self._announce(command)
            self._make_table()  # The wait for the feature level can end without a log entry.
            await self._forget_departed()
            # A new voter announces itself at once. If it failed first, no node would list it.
            self._role_change.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(aligned_delay_s(ANNOUNCE_INTERVAL_S)):
                    await self._role_change.wait()

    async def _forget_departed(self) -> None:
        """Remove long-unreachable nodes from the cluster metadata, so that peers stop dialing them.

        Only the leader of the metadata Raft group does this.
        """
        machine = self._machine()
        if machine is None or not self._consensus.is_leader(META_GROUP):
            return
        # The initial table needs all registrations.
        waits = self._config.queue_nodes and not machine.table
        if waits:
            return
        needed, links = self._needed(machine), self._transport.links()
        for member in list(machine.members.values()):
            link = links.get(member.node_id)
            is_gone = link is not None and not link["up"] and link["since_ms"] >= FORGET_AFTER_MS
            may_rejoin = (member.role, member.incarnation) == ("lock", VACANT)
            if is_gone and member.node_id not in needed and not may_rejoin:
                command = ForgetNode(member.node_id, member.incarnation)
                status, _ = await self._consensus.call(META_GROUP, command)
                if status == 200:
                    log.info(
                        "forgot %s: it has no replicas and is long unreachable", member.node_id
                    )

    def _announce(self, command: AnnounceAddress) -> None:
        """Propose storing a node's address in the cluster metadata, unless it is already there."""
        machine = self._machine()
        # After a restart, the machine knows no address until it has replayed its log.
        if machine is not None and machine.level >= SERVED_LEVEL_MIN:
            member = machine.members.get(command.node_id)
            if member is None or member.address != command.address:
                self._announcing = asyncio.ensure_future(self._consensus.call(META_GROUP, command))

    # --- the installation id ------------------------------------------------------------

    def _on_installation(self, peer: Peer, _: bytes) -> InstallationId:
        machine = self._machine()
        if machine is None or not (machine.version and self._reaches_leader()):
            raise NoQuorum("the metadata group has no reachable leader")
        return machine.installation or InstallationId("", self._is_new_restore(machine))

    def _is_new_restore(self, machine: MetaMachine) -> bool:
        """Return True during a restore, and False for a restored cluster that is upgraded later."""
        if machine.origin is None or machine.table:
            return False
        return bool(self._config.queue_nodes) or machine.origin.floor > self._started_unix_us

    def _awaits_installation(self, machine: MetaMachine) -> bool:
        """Return True if an installation id is due. The leader then proposes one."""
        if machine.installation is not None:
            return False
        if machine.level < SERVED_LEVEL_MIN:
            return True  # Part of an old log could make a restore that has finished look new.
        if self._consensus.is_leader(META_GROUP) and not self._tasks.is_running("installation"):
            chosen = InstallationId(secrets.token_hex(8), self._is_new_restore(machine))
            self._tasks.spawn(self._propose_installation(chosen), "installation")
        return True

    async def _propose_installation(self, chosen: InstallationId) -> None:
        await self._consensus.call(META_GROUP, SetInstallation(chosen))

    # --- the partition table ------------------------------------------------------------

    def _role_changed(self, group: int, role: str, term: int, leader: str | None) -> None:
        self._role_change.set()
        if group == META_GROUP and role == "leader":
            self._make_table()

    def _make_table(self) -> None:
        """Make the initial assignment of partitions once all queue nodes have registered.

        Only the leader of the metadata Raft group does this. The table lets the queue nodes become
        ready, so the group must first reach the feature level that queue settings need.
        """
        machine = self._machine()
        if (
            machine is None
            or self._awaits_installation(machine)
            or machine.table
            or self._making_table
            or self._is_restoring()
            or not self._consensus.is_leader(META_GROUP)
            or self._consensus.awaits_level(META_GROUP)
        ):
            return
        nodes = [node.id for node in self._config.queue_nodes]
        missing = [node for node in nodes if node not in machine.members]
        if missing or not nodes:
            self._note_missing(missing)
            return
        self._making_table = True
        self._tasks.spawn(self._propose_table(dict(machine.members), nodes, machine.origin))

    def _note_missing(self, missing: list[str]) -> None:
        waiting_for = ", ".join(missing)
        if waiting_for and waiting_for != self._waiting_for:
            log.info("waiting for %s to register before creating the partition table", waiting_for)
        self._waiting_for = waiting_for

    async def _propose_table(
        self, members: dict[str, Member], nodes: list[str], origin: Origin | None
    ) -> None:
        try:
            # Keys are placed by the number of partitions, so the backup overrides PARTITIONS.
            partitions = await self._partitions_of(origin.backup if origin else "")
            if partitions is None:
                return
            config = msgspec.structs.replace(self._config, partitions=partitions)
            command = make_table(members, nodes, config)
            status, body = await self._consensus.call(META_GROUP, command)
        finally:
            self._making_table = False
        if status == 200:
            log.info(
                "partition table created: %d partitions on %d queue nodes",
                config.partitions,
                len(nodes),
            )
        else:
            log.info("could not create the partition table: %s", body.get("message", status))


def make_table(members: dict[str, Member], nodes: list[str], config: NodeConfig) -> SetTable:
    """Return the command that makes the initial assignment of queue partitions to `nodes`."""
    rows = place(config.partitions, nodes, config.replication_factor)
    return SetTable(
        expected_version=0,
        partitions=tuple(
            Partition(tuple(Replica(node, members[node].incarnation) for node in row))
            for row in rows
        ),
    )


def _has_news(machine: MetaMachine, since: int) -> bool:
    """Return True if a watcher lacks this state. One of an old level cannot be encoded."""
    return machine.version > since and machine.level >= SERVED_LEVEL_MIN
