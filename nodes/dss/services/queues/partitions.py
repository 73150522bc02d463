"""The partition replicas of a queue node: bootstrap, routing, reconciliation and leader balancing.

A node bootstraps a partition's Raft group only if the cluster's initial assignment gives it that
partition, and only if the node still has the data directory that it had then. After the first
reassignment, nodes only join existing groups (moves.py).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import choice
from typing import Any, Final

import msgspec

from dss.base.errors import DssError, Indeterminate, Unavailable
from dss.base.ids import FIRST_PARTITION_GROUP, GroupId, group_partition, partition_group
from dss.core.machine import Result, join_items
from dss.core.meta.commands import Origin, QueueEntry, Replica
from dss.core.queueing.commands import (
    Delivered,
    Nack,
    Release,
    queue_codec,
)
from dss.core.queueing.machine import QueueMachine
from dss.core.queueing.records import QUEUES_LEVEL
from dss.core.queueing.views import STATES
from dss.core.raft.messages import Configuration, Member
from dss.core.ring.ring import point
from dss.engine.levels import is_too_new
from dss.engine.ports import Consensus, Seeds
from dss.observe.logs import log_unexpected
from dss.services.metadata.view import MetadataView
from dss.services.queues.piggyback import Piggyback
from dss.topology.nodes import NodeConfig
from dss.transport.ports import Peer, Transport
from dss.transport.reachability import decode_reachable, probe_via

log = logging.getLogger("dss.queues")

COMMAND: Final = "queue.command"
COMMAND_TIMEOUT_MS: Final = 5_000
NO_REPLICA: Final = "no_replica"
REACH_TIMEOUT_MS: Final = 1_000
RECONCILE_INTERVAL_S: Final = 5.0
"""How often a node transfers leaderships to preferred leaders."""
TRANSFERS_MAX: Final = 4
"""The most leadership transfers that a node starts per RECONCILE_INTERVAL_S. Each stalls its
partition for a round trip.
"""
TRANSFER_RETRY_S: Final = 60.0
"""The minimum time before a leadership transfer that failed or was undone is tried again."""

ResultFuture = asyncio.Future[Result]

_encode = msgspec.msgpack.Encoder().encode
_decode_command = msgspec.msgpack.Decoder(tuple[int, bytes]).decode
_decode_result = msgspec.msgpack.Decoder(tuple[int, Any]).decode


async def gather_results(pending: Sequence[Awaitable[Result]]) -> list[Result]:
    """Await all results concurrently. A single one is awaited directly, which is faster."""
    return [await pending[0]] if len(pending) == 1 else await asyncio.gather(*pending)


class _ReplySink:
    __slots__ = ("_reply",)

    def __init__(self, reply: Callable[[int, bytes], None]) -> None:
        self._reply = reply

    def respond(self, request_id: int, status: int, body: Any) -> None:
        self._reply(200, _encode((status, body)))

    def flush(self) -> None:
        """Do nothing, because responses are not buffered."""


class Partitions:
    """Manages this node's partition replicas, and routes commands to remote partitions.

    Args:
        on_ready: called with (queue, partition) when a message becomes visible in a partition that
            this node leads. When the node becomes leader, it is called for each queue with visible
            messages.
        on_orphaned: called with (queue, partition, messages) when a receive command leases messages
            after this node has stopped waiting for the command's result.
        seeds: the backup that `dss restore` left in the data directory, if any.
    """

    def __init__(
        self,
        consensus: Consensus,
        transport: Transport,
        view: MetadataView,
        config: NodeConfig,
        on_ready: Callable[[str, int], None],
        on_orphaned: Callable[[str, int, list[Delivered]], None],
        seeds: Seeds | None = None,
    ) -> None:
        self._seeds = seeds
        self._restoring: asyncio.Task[None] | None = None
        self._bootstrap_problem = ""
        """The reason why this node must not bootstrap its partitions, or an empty string."""
        self._consensus = consensus
        self._transport = transport
        self._view = view
        self._me = config.node_id
        self._on_ready = on_ready
        self._on_orphaned = on_orphaned
        self._codec = queue_codec()
        self.machines: dict[int, QueueMachine] = {}
        """The state machines of this node's replicas, by partition."""
        self.non_voting: dict[int, QueueMachine] = {}
        """The state machines of partitions that this node is still joining, or has left."""
        self.led: list[int] = []
        """The partitions that this node leads, in ascending order."""
        self.prioritized: dict[str, None] = {}
        """The queues that have, or have had, messages with a priority."""
        self.piggyback = Piggyback()
        self._clock_offsets_ms: dict[int, int] = {}
        """How far each partition's clock is ahead of this node's. A follower sees that clock only
        in log entries, so the messages of an idle partition would otherwise never seem to age.
        """
        self._opened = False
        self._caught_up = False
        """True once this process has been a voter in all of its assigned partitions. From then on,
        joining further partitions does not make the node unready.
        """
        self._reconcile_timer: asyncio.TimerHandle | None = None
        self.on_lead: Callable[[], None] = lambda: None
        """Called when this node becomes the leader of a partition."""
        self._transferred_s: dict[int, float] = {}
        """For each partition, when a transfer to its preferred leader was last attempted."""

    async def start(self) -> None:
        """Open the partitions found on disk, yielding after each so that peers are still served."""
        self._loop = asyncio.get_running_loop()
        self._transport.on_call(COMMAND, self._on_command)
        self._consensus.on_role(self._role_changed)
        for group in sorted(self._consensus.recovered_groups()):
            if group >= FIRST_PARTITION_GROUP:
                self._open(group_partition(GroupId(group)))
                await asyncio.sleep(0)
        self._opened = True
        self._view.on_change(self._view_changed)
        self._view_changed()
        self._schedule_reconcile()

    def stop(self) -> None:
        if self._restoring is not None:
            self._restoring.cancel()
        if self._reconcile_timer is not None:
            self._reconcile_timer.cancel()

    @property
    def count(self) -> int:
        """The number of partitions in the cluster.

        Raises:
            Unavailable: this node has not received the partition assignments yet.
        """
        count = len(self._view.table)
        if not count:
            raise Unavailable(
                "the partition table is not known yet: it comes from the lock nodes once all "
                "queue nodes have registered",
                retry_after_ms=500,
            )
        return count

    @property
    def known(self) -> int:
        """The number of partitions, or of local replicas while the table is unknown."""
        return len(self._view.table or self.machines)

    def layout(self, entry: QueueEntry) -> Sequence[int]:
        """Return the partitions to which the queue's messages are sent.

        Any other partition may hold messages of the queue too, because a message stays in its
        partition when it moves to a dead-letter queue or is redriven to another queue.
        """
        return entry.layout or range(self.count)

    def partition_for(self, entry: QueueEntry, name: str) -> int:
        """Return the partition of a key or `dedup_id`, by hashing it with the queue's name.

        The hash is BLAKE2b-64 of `queue NUL name`, modulo the number of the queue's partitions.
        """
        layout = self.layout(entry)
        return layout[point(f"{entry.name}\0{name}".encode("utf-8", "surrogatepass")) % len(layout)]

    def better_node(self, entry: QueueEntry) -> str | None:
        """Return a node that leads one of the queue's partitions, unless this node leads one.

        Without a replica, this node assumes that a partition is on its preferred leader.
        """
        if not entry.layout or not self._view.table or any(p in self.led for p in entry.layout):
            return None
        partition = choice(entry.layout)  # noqa: S311  # not used for security
        if partition in self.machines:
            return self.leader(partition)
        return next(iter(self.reachable_peers(partition)), None)

    @property
    def has_all(self) -> bool:
        """True if this node has a replica of every partition."""
        return len(self.machines) >= len(self._view.table)

    def readiness(self) -> str | None:
        if not self._opened:
            return f"loading partitions: {len(self.machines)} so far"
        if self._view.problem:
            return self._view.problem
        if not self._view.table:
            return "waiting for the partition table from the lock nodes"
        if self._bootstrap_problem:
            return self._bootstrap_problem
        assigned, voting = self._check_caught_up()
        if not self._caught_up and voting < len(assigned):
            return f"catching up: {voting} of {len(assigned)} partitions are here"
        leaderless = [
            partition
            for partition in assigned
            if partition in self.machines and self.leader(partition) is None
        ]
        if leaderless:
            return f"{len(leaderless)} of {len(assigned)} partitions have no leader yet"
        return None

    def _check_caught_up(self) -> tuple[list[int], int]:
        """Return (the partitions assigned to this node, how many of them have it as a voter).

        Also set `_caught_up` once the node is a voter in all of them. Until then the node reports
        that it is not ready, because those partitions are one replica short, for example after a
        disk replacement. The flag is never cleared, so later assignments do not affect readiness.
        """
        assigned = [p for p, row in enumerate(self._view.table) if self._me in row.nodes]
        voting = sum(self.is_voter(partition) for partition in assigned)
        self._caught_up = self._caught_up or (bool(assigned) and voting == len(assigned))
        return assigned, voting

    def is_voter(self, partition: int) -> bool:
        """Return True if this node is a voter of `partition`, as far as it knows."""
        if partition not in self.machines and partition not in self.non_voting:
            return False
        return any(member.node_id == self._me for member in self.members(partition).voters)

    def held(self) -> list[int]:
        """Return the partitions for which this node stores any data."""
        joining = [partition for partition in self.non_voting if self.members(partition).voters]
        return [*self.machines, *joining]

    def all_machines(self) -> list[QueueMachine]:
        """Return this node's replicas, including those that are still catching up."""
        return [*self.machines.values(), *self.non_voting.values()]

    def counts(self, queue: str) -> dict[str, int]:
        """Count a queue's messages by state, in this node's replicas."""
        parts = [machine.counts(queue) for machine in self.machines.values()]
        return {state: sum(part.get(state, 0) for part in parts) for state in STATES}

    def leader(self, partition: int) -> str | None:
        """Return the node id of the partition's leader, or None if it is unknown."""
        return self._consensus.leader_of(partition_group(partition))

    def leaders(self) -> dict[str, None]:
        """Return the other nodes that may be leading a partition.

        This node knows the leaders of only those partitions that it has a replica of. Unless it has
        a replica of every partition, it therefore returns all other queue nodes. That includes
        nodes with no assigned partition, which may still lead one that is being moved.
        """
        if not self.has_all:
            return dict.fromkeys(self._view.queue_nodes)
        leaders = (self.leader(partition) for partition in self.machines)
        return dict.fromkeys(node for node in leaders if node not in (None, self._me))

    def log_ms(self, partition: int) -> int:
        """Return the current time on the partition's clock. A follower estimates it."""
        offset_ms = self._clock_offsets_ms.get(partition)
        if offset_ms is None or partition in self.led:
            return self._consensus.log_ms(partition_group(partition))
        return self._now_ms() + offset_ms

    def _now_ms(self) -> int:
        return int(self._loop.time() * 1_000)

    def _set_clock(self, partition: int) -> None:
        log_ms = self._consensus.log_ms(partition_group(partition))
        self._clock_offsets_ms[partition] = log_ms - self._now_ms()

    # --- commands -----------------------------------------------------------------------

    def submit(self, partition: int, command: msgspec.Struct) -> asyncio.Future[Result]:
        """Propose `command` through the local replica, or through a node that has one.

        The returned future resolves to (status, body). It never raises: errors are results too.
        """
        if partition in self.led or (
            partition in self.machines and not self._seems_removed(partition)
        ):
            self.piggyback.flush()
            return asyncio.ensure_future(self._consensus.call(partition_group(partition), command))
        return asyncio.ensure_future(self._forward(partition, command))

    def _seems_removed(self, partition: int) -> bool:
        """Return True if this node's replica seems to be left over from a move to other nodes.

        That is the case if the replica knows no leader and the partition is no longer assigned to
        this node.
        """
        return (
            self.leader(partition) is None
            and bool(self._view.table)
            and self._me not in self._view.table[partition].nodes
        )

    async def release(
        self, partition: int, queue: str, deliveries: tuple[tuple[int, int], ...]
    ) -> Result:
        """Make leased, unprocessed messages visible again, without counting a delivery attempt.

        If a replica runs a DSS version without this command (below feature level 3), nack the
        messages instead. A nack does count as an attempt.
        """
        newer, older = Release(queue, deliveries), Nack(queue, deliveries)
        return await self.submit_with_fallback(partition, newer, older)

    async def submit_with_fallback(
        self, partition: int, newer: msgspec.Struct, older: msgspec.Struct | None
    ) -> Result:
        """Submit the command `newer`. If the partition rejects it as too new, submit `older`.

        That happens while some of the partition's replicas run an older release.
        """
        result = await self.submit(partition, newer)
        if older is not None and is_too_new(*result):
            result = await self.submit(partition, older)
        return result

    def supports_batches(self, partition: int) -> bool:
        """Return True if all replicas support the batch commands `SendBodies` and `AckRanges`.

        The result is False if this node has no replica of the partition.
        """
        return partition in self.machines and self.machines[partition].level >= QUEUES_LEVEL

    def reachable_peers(self, partition: int) -> list[str]:
        """Return the other reachable queue nodes, with the partition's assigned replicas first."""
        assigned = [replica.node_id for replica in self._view.table[partition].replicas]
        nodes = dict.fromkeys([*assigned, *self._view.queue_nodes])
        return [n for n in nodes if n != self._me and self._transport.peer(n) is not None]

    async def _forward(self, partition: int, command: msgspec.Struct) -> Result:
        """Forward `command` to a node that has a replica of `partition`.

        The nodes that the metadata assigns to the partition are tried first. The other nodes are
        tried next, because a partition that is being moved may still be on its previous nodes.
        """
        assigned = self._view.table[partition].replicas
        body = _encode((partition, self._codec.encode_item(1, command)))
        refusal: DssError | None = None
        for node in self.reachable_peers(partition) or [assigned[0].node_id]:
            try:
                return _decode_result(
                    await self._transport.call(node, COMMAND, body, COMMAND_TIMEOUT_MS)
                )
            except DssError as error:
                refusal = refusal or error
                if error.code != NO_REPLICA:
                    return error.status, error.body()
        assert refusal is not None
        return refusal.status, refusal.body()

    def _on_command(self, peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
        partition, item = _decode_command(body)
        if partition not in self.machines:
            # Do not forward again. The caller tries the next node.
            error = Unavailable(f"{self._me} has no replica of partition {partition}")
            error.code = NO_REPLICA
            raise error
        [(request_id, op, arguments)] = self._codec.split(join_items(1, [item]))
        command = self._codec.decode_args(op, arguments)
        self._consensus.submit(
            partition_group(partition), (request_id,), item, (command,), _ReplySink(reply)
        )

    # --- groups -------------------------------------------------------------------------

    def _open(self, partition: int) -> None:
        machine = QueueMachine(partition, self.prioritized)
        if self._consensus.open_group(partition_group(partition), machine):
            self._adopt(partition, machine)

    def join(self, partition: int) -> None:
        """Create an empty local replica of `partition`, which the partition's leader then fills."""
        if partition in self.machines or partition in self.non_voting:
            return
        machine = QueueMachine(partition, self.prioritized)
        self._consensus.create_group(partition_group(partition), Configuration(()), machine)
        self._adopt(partition, machine)

    def leave(self, partition: int, log_end: tuple[int, int], left_at: int) -> bool:
        """Delete the local replica of a partition that has moved. See `Consensus.leave_group`."""
        machine = QueueMachine(partition, self.prioritized)
        group = partition_group(partition)
        if not self._consensus.leave_group(group, machine, log_end, left_at):
            return False
        self.machines.pop(partition, None)
        if partition in self.led:
            self.led.remove(partition)
        self._adopt(partition, machine)
        return True

    def members(self, partition: int) -> Configuration:
        """Return the Raft configuration of a partition, as the local replica knows it."""
        return self._consensus.members(partition_group(partition))

    def _adopt(self, partition: int, machine: QueueMachine) -> None:
        self.non_voting[partition] = machine
        self._set_clock(partition)
        self._consensus.on_applied(
            partition_group(partition), lambda: self._applied(partition, machine)
        )
        self._promote(partition, machine)

    def _promote(self, partition: int, machine: QueueMachine) -> None:
        """Start serving requests from the local replica of `partition`, if it has become a voter.

        A replica that is not a voter yet is still catching up, and is too stale to use.
        """
        if self.is_voter(partition):
            del self.non_voting[partition]
            self.machines[partition] = machine
            if self._consensus.is_leader(partition_group(partition)):
                self._lead(partition)

    def _bootstrap(self) -> None:
        """Create a local replica of each partition that is assigned to this node and lacks one.

        In a new cluster, each Raft group is bootstrapped with its assigned nodes as voters. If the
        groups already exist on other nodes, this node creates empty replicas instead, which the
        leaders then fill. It does not wait for a leader to ask for such a replica, because a leader
        never asks a node that is already a member.
        """
        if self._restoring is not None and not self._restoring.done():
            return
        if self._view.state.founded:
            for partition in self._missing_groups():
                self.join(partition)
        missing, origin = self._missing_groups(), self._view.state.origin
        cluster_backup, local_backup = (
            origin.backup if origin else "",
            self._seeds.backup if self._seeds else "",
        )
        self._bootstrap_problem = ""
        if missing and cluster_backup != local_backup:
            self._bootstrap_problem = (
                f"the lock nodes began with backup {cluster_backup or 'none'}, but this node has "
                f"{local_backup or 'none'}: empty all data directories, and run dss restore in each"
            )
        elif local_backup and self._view.table:
            self._restoring = asyncio.ensure_future(self._restore(missing, origin))
            self._restoring.add_done_callback(self._restored)
        else:
            for partition, voters in missing.items():
                machine = QueueMachine(partition, self.prioritized)
                self._consensus.create_group(partition_group(partition), voters, machine)
                self._adopt(partition, machine)

    def _missing_groups(self) -> dict[int, Configuration]:
        """Return the initial voters of each assigned partition that has no local Raft group yet."""
        me = Replica(self._me, self._view.incarnation)
        found = {}
        for partition, row in enumerate(self._view.table):
            if me not in row.replicas or partition in self.machines or partition in self.non_voting:
                continue
            voters = sorted(
                (Member(replica.node_id, replica.incarnation) for replica in row.replicas),
                key=lambda member: member.node_id,
            )
            found[partition] = Configuration(tuple(voters))
        return found

    async def _restore(self, missing: dict[int, Configuration], origin: Origin | None) -> None:
        """Bootstrap the `missing` partitions from a backup, then delete this node's copy of it.

        `dss restore` put that copy in the data directory. A node that joined the cluster after the
        restore has no partitions to bootstrap, and only deletes the copy.
        """
        assert self._seeds is not None
        for partition, voters in missing.items():
            assert origin is not None
            machine = QueueMachine(partition, self.prioritized)
            if not await self._seeds.bootstrap(
                {partition_group(partition): machine}, voters, origin
            ):
                return
            self._adopt(partition, machine)
        await self._seeds.discard()

    def _restored(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            return
        if (error := task.exception()) is not None:
            log_unexpected(log, "restoring partitions", error)
        elif self._view.state.founded:  # The table may have changed in the meantime.
            self._bootstrap()

    # --- metadata and role changes ------------------------------------------------------

    def _view_changed(self) -> None:
        for queue in [queue for queue in list(self.prioritized) if self._is_deleted(queue)]:
            del self.prioritized[queue]
        if self._view.is_current:
            self._bootstrap()

    def _is_deleted(self, queue: str) -> bool:
        """Return True if neither the cluster metadata nor any local partition has `queue`.

        The metadata alone is not enough, because this node's copy of it may be empty or stale.
        """
        machines = self.machines.values()
        return queue not in self._view.queues and not any(m.configured(queue) for m in machines)

    def _role_changed(self, group: int, role: str, term: int, leader: str | None) -> None:
        partition = group_partition(GroupId(group))
        if partition not in self.machines:
            return
        if role == "leader":
            self._lead(partition)
        elif partition in self.led:
            self.led.remove(partition)

    def _lead(self, partition: int) -> None:
        if partition not in self.led:
            self.led = sorted([*self.led, partition])
        self.on_lead()
        for queue in self.machines[partition].ready_queues():
            self._on_ready(queue, partition)

    def _applied(self, partition: int, machine: QueueMachine) -> None:
        self._set_clock(partition)
        if partition in self.non_voting:
            self._promote(partition, machine)
        if partition in self.led:
            for queue in machine.take_ready():
                self._on_ready(queue, partition)
        for queue, messages in machine.take_orphaned():
            self._on_orphaned(queue, partition, messages)

    # --- reconciliation and leader balancing --------------------------------------------

    def _schedule_reconcile(self) -> None:
        loop = asyncio.get_running_loop()
        self._reconcile_timer = loop.call_later(RECONCILE_INTERVAL_S, self._reconcile_all)

    def _reconcile_all(self) -> None:
        self._check_caught_up()
        self._rebalance_leaders()
        self._schedule_reconcile()

    def _rebalance_leaders(self) -> None:
        """Start transferring leadership of partitions to their preferred leaders, if connected.

        A partition's preferred leader is the first node that the metadata assigns to it.
        """
        now_s = asyncio.get_running_loop().time()
        transfers = 0
        for partition in self.led:
            row = self._view.table[partition].replicas if self._view.table else ()
            if not row or row[0].node_id == self._me or transfers == TRANSFERS_MAX:
                continue
            voters = [voter.node_id for voter in self.members(partition).voters]
            if row[0].node_id not in voters:
                continue  # The preferred leader is still joining the group.
            peer = self._transport.peer(row[0].node_id)
            if peer is None or peer.incarnation != row[0].incarnation:
                continue
            if now_s - self._transferred_s.get(partition, -TRANSFER_RETRY_S) >= TRANSFER_RETRY_S:
                self._transferred_s[partition] = now_s
                probe = probe_via(self._transport, row[0].node_id, voters, REACH_TIMEOUT_MS)
                probe.add_done_callback(
                    partial(self._transfer_if_reachable, partition, row[0].node_id, voters)
                )
                transfers += 1

    def _transfer_if_reachable(
        self, partition: int, node: str, voters: list[str], probe: asyncio.Future[bytes]
    ) -> None:
        """Transfer leadership to `node` if the `probe` of its connectivity succeeded.

        A transfer to an unresponsive node would block the partition until the transfer times out.
        `node` must also be able to reach every voter that this node reaches. Otherwise the clients
        connected to those voters could not reach the new leader.
        """
        if probe.cancelled():
            return
        # An older release refuses the probe, which shows that it is alive.
        refusal = probe.exception()
        reachable = decode_reachable(probe.result()) if refusal is None else dict.fromkeys(voters)
        others = [voter for voter in voters if voter not in (self._me, node, *reachable)]
        if isinstance(refusal, Indeterminate | Unavailable) or any(
            self._transport.peer(other) is not None for other in others
        ):
            self._transferred_s.pop(partition, None)
        elif partition in self.led:
            self._consensus.transfer(partition_group(partition), node)
