"""The partition replicas of a queue node: their lifecycle and roles, and routing to them."""

import asyncio
from collections.abc import Awaitable, Callable, Container, Iterator, Sequence
from functools import partial
from random import choice
from typing import Final

import msgspec

from dss.base.errors import Conflict, NoQuorum, RemoteError, Unavailable
from dss.base.ids import FIRST_PARTITION_GROUP, GroupId, group_partition, partition_group
from dss.base.levels import SERVED_LEVEL_MIN, TASK_RECORDS_LEVEL
from dss.base.slots import point
from dss.server.config.nodes import NodeConfig
from dss.server.core.machine import Result
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import (
    Delivered,
)
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.unix_clock import UnixClock
from dss.server.core.queues.views import STATES
from dss.server.core.raft.messages import Configuration
from dss.server.engine.ports import Consensus, Seeds
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.replicas.bootstrap import Bootstrap
from dss.server.services.queues.replicas.forwarding import Forwarder
from dss.server.services.queues.types import as_kind
from dss.server.transport.ports import Transport

LEADER_CLOCK_EVERY_S: Final = 1.0
"""How often a leader records its partition's clock, which it needs only after it steps down."""

OnResult = Callable[[Result], None]
ResultFuture = asyncio.Future[Result]


async def gather_results(pending: Sequence[Awaitable[Result]]) -> list[Result]:
    """Await all results concurrently. A single one is awaited directly, which is faster."""
    return [await pending[0]] if len(pending) == 1 else await asyncio.gather(*pending)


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
        self._consensus = consensus
        self._transport = transport
        self._view = view
        self._me = config.node_id
        self._on_ready = on_ready
        self._on_orphaned = on_orphaned
        self.machines: dict[int, QueueMachine] = {}
        """The state machines of this node's replicas, by partition."""
        self.non_voting: dict[int, QueueMachine] = {}
        """The state machines of partitions that this node is joining, bypasses or has left."""
        self.led: list[int] = []
        """The partitions that this node leads, in ascending order."""
        self.occupied: dict[int, QueueMachine] = {}
        """The part of `machines` that holds messages, so that a receive can skip the others."""
        self.before_propose: Callable[[], None] = lambda: None
        """Called just before a command is proposed through a local replica."""
        self._clock_offsets_ms: dict[int, int] = {}
        """How far each partition's clock is ahead of this node's. A follower sees that clock only
        in log entries, so the messages of an idle partition would otherwise never seem to age.
        """
        self._leader_clock_due_s: dict[int, float] = {}
        self._stale: Container[int] = ()
        self._opened = False
        self._caught_up = False
        """True once this process has been a voter in all of its assigned partitions. From then on,
        joining further partitions does not make the node unready.
        """
        self.on_lead: Callable[[], None] = lambda: None
        """Called when this node becomes the leader of a partition."""
        self.on_step_down: Callable[[int], None] = lambda partition: None
        """Called when this node stops leading a partition."""
        self.on_ended: Callable[[QueueMachine], None] = lambda machine: None
        """Called when a leader has applied entries whose ended tasks may need an action."""
        self.on_workflows: Callable[[QueueMachine], None] = lambda machine: None
        """Called when a leader that has runs or links has applied entries."""
        self.confirmed: set[int] = set()
        """The part of `led` in which this node has applied all commits of earlier leaders."""
        self._role_changes: dict[int, asyncio.Future[None]] = {}
        self.has_task_records = False
        """True once all replicas of this node have reached TASK_RECORDS_LEVEL."""
        self.unix_ms = consensus.unix_ms
        self._bootstrap = Bootstrap(consensus, view, self, self._me, seeds)
        self._forwarder = Forwarder(consensus, transport, view, self._me, self.machines)

    async def start(self) -> None:
        """Open the partitions found on disk. Those that are open are served meanwhile."""
        self._loop = asyncio.get_running_loop()
        self._forwarder.start()
        self._consensus.on_role(self._role_changed)
        for group in sorted(self._consensus.recovered_groups()):
            if group >= FIRST_PARTITION_GROUP:
                partition = group_partition(GroupId(group))
                machine = self.new_machine(partition)
                await self._consensus.load_group(group, machine)
                self.adopt(partition, machine)
        self._opened = True
        self._view.on_change(self._view_changed)
        self._view_changed()

    def stop(self) -> None:
        self._bootstrap.stop()

    @property
    def has_table(self) -> bool:
        """True once this node has received the partition assignments."""
        return bool(self._view.table)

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

    def better_node(self, entry: QueueEntry, client_id: str) -> str | None:
        """Return the node to which a client should send the queue's requests, if not this one.

        The client's id selects one of the queue's partitions, so the clients spread over their
        leaders. Without an id, or while a leader may be unreachable, any of the leaders will do.
        Without a replica, this node assumes that a partition is on its preferred leader.
        """
        if not self._view.table:
            return None
        layout, unreached = entry.layout, self._unreached_node(entry)
        if layout and client_id and not unreached:
            layout = (self.partition_for(entry, client_id),)
        return self._leading_node(layout) or unreached

    def _unreached_node(self, entry: QueueEntry) -> str | None:
        """Return a disconnected node that may lead a partition of the queue.

        A receive here would miss that partition's messages, but the client may reach the node.
        """
        table, reached = self._view.table, {self._me, *self.reachable_peers(0)}
        if reached.issuperset(self._view.queue_nodes):
            return None
        nodes = [
            node
            for partition in self.layout(entry)
            if partition not in self.machines or self.leader(partition) not in reached
            for node in table[partition].nodes
            if node not in reached
        ]
        return choice(nodes) if nodes else None  # noqa: S311  # not used for security

    def _leading_node(self, layout: Sequence[int]) -> str | None:
        if not layout or any(p in self.led for p in layout):
            return None
        partition = choice(layout)  # noqa: S311  # not used for security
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
            first = ", which first restore any cache values: see their logs"
            reason = "waiting for the partition table from the lock nodes"
            return reason + first if self._view.state.origin else reason
        if self._bootstrap.problem:
            return self._bootstrap.problem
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
        if self.awaits_level():
            return "waiting for the new partitions to reach their members' feature level"
        return None

    def awaits_level(self) -> bool:
        """Return True while a new partition is about to reach its members' feature level."""
        return any(self._consensus.awaits_level(partition_group(each)) for each in self.machines)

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
        if not self.has(partition):
            return False
        return any(member.node_id == self._me for member in self.members(partition).voters)

    def held(self) -> list[int]:
        """Return the partitions for which this node stores any data.

        A replica whose move was cancelled may have log entries, but none that lists the members.
        """
        joining = [
            each
            for each in self.non_voting
            if self.members(each).voters or self._consensus.log_end(partition_group(each))[0]
        ]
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

    async def confirm_leadership(self, partition: int) -> bool:
        """Return True if this node still leads `partition`, and has applied all its commits."""
        try:
            await self._consensus.read(partition_group(partition))
        except NoQuorum, Unavailable:
            return False
        if partition in self.led:
            self.confirmed.add(partition)
        return True

    def next_role_change(self, partition: int) -> asyncio.Future[None]:
        """Return a shared future that completes when the local replica learns of an election."""
        if partition not in self._role_changes:
            self._role_changes[partition] = self._loop.create_future()
        return self._role_changes[partition]

    def require_task_records(self) -> None:
        """Raise unless the partitions index task ids and keep records. This needs no leader.

        Raises:
            Conflict: `feature_level`, because a queue node runs an older release.
            Unavailable: this node or the cluster is still starting.
        """
        if self.has_task_records:
            return
        level = self._update_level()
        if level >= TASK_RECORDS_LEVEL:
            return
        if level < SERVED_LEVEL_MIN or self.awaits_level():
            raise Unavailable("the partitions are still starting", retry_after_ms=200)
        raise Conflict(
            "feature_level",
            f"tasks of this release need feature level {TASK_RECORDS_LEVEL}, and the queue nodes "
            f"are at {level}: it rises by itself once all of them run a release that supports it "
            "(dss members list)",
            feature_level=level,
            needed_level=TASK_RECORDS_LEVEL,
        )

    def _update_level(self) -> int:
        """Return the lowest feature level of the partitions, or 0 if this node cannot tell."""
        if not self._opened:
            return 0
        if not self.machines:
            # Without a replica, this node can tell only what its peers support.
            peers = filter(None, map(self._transport.peer, self._view.queue_nodes))
            return min((peer.feature_level for peer in peers if self.has_table), default=0)
        # After a restart, a replica knows its level from its log before it may apply that log.
        level = min(
            max(machine.level, self.members(partition).feature_level)
            for partition, machine in self.machines.items()
        )
        self.has_task_records = level >= TASK_RECORDS_LEVEL
        return level

    def assigned_nodes(self, partition: int) -> Sequence[str]:
        return self._view.table[partition].nodes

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

    def to_read(self, reported: Container[int]) -> list[int]:
        """Return the local replicas to read, given the partitions that other leaders `reported`."""
        return [each for each in self.machines if each in self.led or each not in reported]

    def log_ms(self, partition: int) -> int:
        """Return the current time on the partition's clock. A follower estimates it."""
        offset_ms = self._clock_offsets_ms.get(partition)
        if offset_ms is None or partition in self.led:
            return self._consensus.log_ms(partition_group(partition))
        return self._now_ms() + offset_ms

    def unix_clock(self, machine: QueueMachine) -> UnixClock:
        """Return a replica's clock, or one without outages if it has recorded no offset yet."""
        if machine.unix_clock.offsets:
            return machine.unix_clock
        return UnixClock([(0, self._consensus.unix_ms() - self.log_ms(machine.partition), 0)])

    def _now_ms(self) -> int:
        return int(self._loop.time() * 1_000)

    def _set_clock(self, partition: int) -> None:
        log_ms = self._consensus.log_ms(partition_group(partition))
        self._clock_offsets_ms[partition] = log_ms - self._now_ms()

    # --- commands -----------------------------------------------------------------------

    def submit(
        self, partition: int, command: msgspec.Struct, on_result: OnResult | None = None
    ) -> asyncio.Future[Result]:
        """Propose `command` through the local replica, or through a node that has one.

        The returned future resolves to (status, body). It never raises: errors are results too.
        For `on_result`, see `Consensus.call`. It requires that this node leads the partition.
        """
        if partition in self.led or (
            partition in self.machines and not self._seems_removed(partition)
        ):
            self.before_propose()
            result = self._consensus.call(partition_group(partition), command, on_result)
            return result if isinstance(result, asyncio.Future) else asyncio.ensure_future(result)
        assert on_result is None
        return asyncio.ensure_future(self._forwarder.forward(partition, command))

    async def execute[Body](
        self, partition: int, command: msgspec.Struct, kind: type[Body]
    ) -> Body:
        """Submit a command, and return its result as `kind`. Raise RemoteError for an error."""
        status, body = await self.submit(partition, command)
        if status >= 400:
            raise RemoteError(status, body)
        return as_kind(kind, body)

    async def execute_for(self, entry: QueueEntry, command: msgspec.Struct) -> None:
        """Submit a command to each partition that may deliver the queue's messages.

        A partition outside the queue's layout holds only messages that have failed in other queues,
        so its errors are ignored.
        """
        own = self.layout(entry)
        targets = own if entry.settings.has_flow_control else range(self.count)
        pending = {partition: self.submit(partition, command) for partition in targets}
        for status, body in await gather_results([pending[partition] for partition in own]):
            if status >= 400:
                raise RemoteError(status, body)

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

    def reachable_peers(self, partition: int) -> list[str]:
        """Return the other reachable queue nodes, with the partition's assigned replicas first."""
        return self._forwarder.reachable_peers(partition)

    def possible_leaders(self, partition: int) -> Iterator[str]:
        """Yield the connected peer that leads a partition, or all of them if none is known to."""
        leader = self.leader(partition) if partition in self.machines else None
        return filter(self._transport.peer, [leader] if leader else self.reachable_peers(partition))

    # --- groups -------------------------------------------------------------------------

    def has(self, partition: int) -> bool:
        """Return True if this node has a replica of `partition`, even one that is not a voter."""
        return partition in self.machines or partition in self.non_voting

    def new_machine(self, partition: int) -> QueueMachine:
        return QueueMachine(partition)

    def join(self, partition: int) -> None:
        """Create an empty local replica of `partition`, which the partition's leader then fills."""
        if self.has(partition):
            return
        machine = self.new_machine(partition)
        self._consensus.create_group(partition_group(partition), Configuration(()), machine)
        self.adopt(partition, machine)

    def leave(self, partition: int, log_end: tuple[int, int], left_at: int) -> bool:
        """Delete the local replica of a partition that has moved. See `Consensus.leave_group`."""
        machine = self.new_machine(partition)
        group = partition_group(partition)
        if not self._consensus.leave_group(group, machine, log_end, left_at):
            return False
        self.machines.pop(partition, None)
        self.occupied.pop(partition, None)
        if partition in self.led:
            self._step_down(partition)
        self._note_role_change(partition)
        self.adopt(partition, machine)
        return True

    def members(self, partition: int) -> Configuration:
        """Return the Raft configuration of a partition, as the local replica knows it."""
        return self._consensus.members(partition_group(partition))

    def adopt(self, partition: int, machine: QueueMachine) -> None:
        """Start tracking a replica whose Raft group has just been created or opened."""
        self.non_voting[partition] = machine
        self._set_clock(partition)
        self._consensus.on_applied(
            partition_group(partition), partial(self._applied, partition, machine)
        )
        self._promote(partition, machine)

    def bypass(self, stale: Container[int]) -> None:
        """Serve the partitions of the `stale` Raft groups as if this node had no replica."""
        before, self._stale = self._stale, stale
        for partition in filter(self._is_bypassed, list(self.machines) if stale else ()):
            self.non_voting[partition] = self.machines.pop(partition)
            self.occupied.pop(partition, None)
        for partition, machine in list(self.non_voting.items()):
            if partition_group(partition) in before:
                self._promote(partition, machine)

    def _is_bypassed(self, partition: int) -> bool:
        group = partition_group(partition)
        return group in self._stale and not self._consensus.is_leader(group)

    def _promote(self, partition: int, machine: QueueMachine) -> None:
        """Start serving requests from the local replica of `partition`, if it has become a voter.

        A replica that is not a voter yet is still catching up, and is too stale to use.
        """
        if self.is_voter(partition) and not self._is_bypassed(partition):
            del self.non_voting[partition]
            self.machines[partition] = machine
            self._update_occupied(partition, machine)
            self._check_caught_up()
            if self._consensus.is_leader(partition_group(partition)):
                self._lead(partition)

    # --- metadata and role changes ------------------------------------------------------

    def _view_changed(self) -> None:
        if self._view.is_current:
            self._bootstrap.run()
        self._check_caught_up()

    def _role_changed(self, group: int, role: str, term: int, leader: str | None) -> None:
        partition = group_partition(GroupId(group))
        if partition not in self.machines:
            return
        self._note_role_change(partition)
        if role == "leader":
            self._lead(partition)
        elif partition in self.led:
            self._step_down(partition)

    def _note_role_change(self, partition: int) -> None:
        self.confirmed.discard(partition)
        if (future := self._role_changes.pop(partition, None)) is not None:
            future.set_result(None)

    def _step_down(self, partition: int) -> None:
        self.led.remove(partition)
        self.on_step_down(partition)

    def _lead(self, partition: int) -> None:
        if partition not in self.led:
            self.led = sorted([*self.led, partition])
        self._leader_clock_due_s.pop(partition, None)
        self.on_lead()
        for queue in self.machines[partition].queues():
            self._on_ready(queue, partition)
        if self.machines[partition].workflows.usages.queues:
            self.on_workflows(self.machines[partition])

    def _update_occupied(self, partition: int, machine: QueueMachine) -> None:
        if machine.messages_held:
            self.occupied[partition] = machine
        else:
            self.occupied.pop(partition, None)

    def _applied(self, partition: int, machine: QueueMachine) -> None:
        if partition not in self.led:
            self._set_clock(partition)
        elif (now_s := self._loop.time()) >= self._leader_clock_due_s.get(partition, now_s):
            self._leader_clock_due_s[partition] = now_s + LEADER_CLOCK_EVERY_S
            self._set_clock(partition)
        if partition in self.non_voting:
            self._promote(partition, machine)
        else:
            self._update_occupied(partition, machine)
        if not self.has_task_records and machine.level >= TASK_RECORDS_LEVEL:
            self._update_level()
        machine.attaches_payloads = partition in self.led
        if partition in self.led:
            for queue in machine.take_ready():
                self._on_ready(queue, partition)
            if machine.awaited or machine.cancelled_later or machine.lifted:
                self.on_ended(machine)
            if machine.workflows.usages.queues:
                self.on_workflows(machine)
        for queue, messages in machine.take_orphaned():
            self._on_orphaned(queue, partition, messages)
