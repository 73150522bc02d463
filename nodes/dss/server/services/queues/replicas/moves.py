"""Partition moves: adding and removing replicas until each partition is on its assigned nodes.

The partition table in the cluster metadata assigns partitions to queue nodes. Each leader moves its
own partitions step by step (core/ring/moves.py). A leader adds one replica at a time, and a node
receives at most two replicas at a time. Each step is computed from the current state, not from a
stored plan, so a move resumes after any crash.

A node deletes its replica only when two sources confirm its removal: the partition's leader, and
the node's copy of the partition table. That copy must include every change made before the node's
process started.

The leader's confirmation can arrive late, after the node has rejoined the Raft group and
acknowledged new log entries. The node then keeps its replica: it rejoins only after its copy of the
table assigns it the partition again, so the table no longer confirms the removal.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final

from dss.base.errors import Conflict, DssError, Indeterminate, Unavailable
from dss.base.ids import partition_group
from dss.base.levels import BASE_LEVEL
from dss.base.tasks import TaskSet, supervised
from dss.server.core.raft.messages import Member
from dss.server.core.ring.moves import ADD, TRANSFER, Step, next_step
from dss.server.engine.ports import Consensus
from dss.server.services.metadata.calls import LED
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.replicas.leadership import REACH_TIMEOUT_MS
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Peer, Transport
from dss.server.transport.reachability import REACH
from dss.server.transport.rpc import Method

log = logging.getLogger("dss.queues")

JOIN: Final = Method[tuple[int, int], bytes]("queue.join", 2_000)
IS_MEMBER: Final = Method[int, int]("queue.member", 2_000)
BUSY_INTERVAL_S: Final = 0.05
"""The interval between reconcile passes while a move is in progress."""
IDLE_INTERVAL_S: Final = 1.0
"""The interval between checks for replicas to move, while no move is making progress. It is also
the delay before a failed membership change is retried.
"""
RESERVATION_S: Final = 2.0
"""After a node agrees to receive a replica, the transfer counts towards the limit on concurrent
transfers (JOINS_MAX) for this long, even if the partition's leader has not started it yet.
"""
JOINS_MAX: Final = 2
"""The maximum number of replicas that a node receives at once. More would take too much disk and
network bandwidth from its clients.
"""


class Moves:
    """Moves partition replicas to the queue nodes that the cluster metadata assigns them to.

    It also serves three RPCs: `queue.join` (create an empty replica), `queue.member` (check whether
    the caller was removed from a partition) and `queue.led` (list the partitions that this node
    leads).

    Args:
        check_capacity: called with a node and a partition. It raises DssError if the node has no
            capacity for a replica, and the move is retried later.
    """

    def __init__(
        self,
        consensus: Consensus,
        transport: Transport,
        view: MetadataView,
        partitions: Partitions,
        node_id: str,
        check_capacity: Callable[[str, int], None],
    ) -> None:
        self._check_capacity = check_capacity
        self._consensus = consensus
        self._transport = transport
        self._view = view
        self._partitions = partitions
        self._me = node_id
        self._tasks = TaskSet()
        self._changed = asyncio.Event()
        self._logged_errors: dict[int, str] = {}
        """The last error logged for each partition, so that it is not logged repeatedly."""
        self._reserved_s: dict[int, float] = {}
        """When this node agreed to receive a replica of each partition. It is used to limit
        concurrent transfers to JOINS_MAX.
        """

    def start(self) -> None:
        JOIN.serve(self._transport, self._on_join, self._tasks)
        IS_MEMBER.serve(self._transport, self._on_is_member, self._tasks)
        LED.serve(self._transport, self._on_led)
        self._view.on_change(self._changed.set)
        self._tasks.spawn(self._run())

    async def stop(self) -> None:
        await self._tasks.stop()

    def desired(self, partition: int) -> list[Member]:
        """Return the nodes that the metadata assigns to `partition`, preferred leader first."""
        row = self._view.table[partition].replicas
        return [Member(replica.node_id, replica.incarnation) for replica in row]

    def missing(self, partition: int) -> list[str]:
        """Return the nodes assigned to `partition` that are not voters yet or are unreachable.

        This node must lead `partition`. The result is empty until the assignments are known.
        """
        if not self._view.table:
            return []
        voters = self._partitions.members(partition).voters
        return [
            member.node_id
            for member in self.desired(partition)
            if member not in voters or not self._is_reachable(member)
        ]

    def _is_reachable(self, member: Member) -> bool:
        peer = self._transport.peer(member.node_id)
        return member.node_id == self._me or (
            peer is not None and peer.incarnation == member.incarnation
        )

    # --- the reconcile loop -------------------------------------------------------------

    @supervised
    async def _run(self) -> None:
        while True:
            self._changed.clear()
            delay_s = IDLE_INTERVAL_S
            if self._view.is_current and self._view.state.founded:
                delay_s = await self._reconcile()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await self._changed.wait()

    async def _reconcile(self) -> float:
        """Make the next membership change that each partition needs to reach its assigned nodes.

        Return the delay in seconds until the next pass.
        """
        moved = False
        learners = [m for p in self._partitions.led for m in self._partitions.members(p).learners]
        adding = any(self._is_reachable(member) for member in learners)
        unresponsive: dict[str, None] = {}
        for partition in list(self._partitions.led):
            if partition not in self._partitions.led:
                continue  # Leadership was lost during this pass.
            current = self._partitions.members(partition)
            step = next_step(self.desired(partition), current, self._me, self._is_reachable)
            if step is None:
                continue
            if step.kind == ADD and (adding or step.member.node_id in unresponsive):
                continue
            failure = await self._try_step(partition, step)
            moved |= failure is None
            adding |= failure is None and step.kind == ADD
            # Wait for this node's timeout only once per pass.
            if isinstance(failure, Indeterminate):
                unresponsive[step.member.node_id] = None
        for partition in self._partitions.held():
            leads = partition in self._partitions.led
            if not leads and self._me not in self._view.table[partition].nodes:
                moved |= await self._leave(partition)
        await self._expire_reservations()
        return BUSY_INTERVAL_S if moved or adding else IDLE_INTERVAL_S

    async def _try_step(self, partition: int, step: Step) -> DssError | None:
        """Execute and log one membership change. Return the error, or None on success."""
        description = f"partition {partition}: {step.kind} {step.member.node_id}"
        try:
            await self._execute(partition, step)
        except DssError as error:
            if self._logged_errors.get(partition) != error.message:
                self._logged_errors[partition] = error.message
                log.info("%s: will retry: %s", description, error.message)
            return error
        self._logged_errors.pop(partition, None)
        log.info("%s: done", description)
        return None

    async def _execute(self, partition: int, step: Step) -> None:
        group, member = partition_group(partition), step.member
        if step.kind == TRANSFER:
            self._consensus.transfer(group, await self._successor(partition))
            return
        level = BASE_LEVEL
        if step.kind == ADD:
            peer = self._transport.peer(member.node_id)
            if peer is None or peer.incarnation != member.incarnation:
                raise Unavailable(f"{member.node_id} cannot be reached")
            self._check_capacity(member.node_id, partition)
            level = peer.feature_level
            request = partition, self._view.state.table_version
            await JOIN.call(self._transport, member.node_id, request)
        code = await self._consensus.change_member(
            group, member, remove=step.kind != ADD, feature_level=level
        )
        if code:
            raise Conflict(code, f"the Raft group refused the change ({code})")

    async def _successor(self, partition: int) -> str | None:
        """Choose the next leader: the first assigned voter that is reachable and able to lead.

        A transfer to any other node, such as one with a full disk, blocks the partition until it
        times out. Return None if no assigned node is a voter, and raise Unavailable if none fits.
        """
        voters = self._partitions.members(partition).voters
        candidates = [member.node_id for member in self.desired(partition) if member in voters]
        for node in candidates:
            with contextlib.suppress(DssError):
                if await REACH.call(self._transport, node, [self._me], REACH_TIMEOUT_MS):
                    return node
        if candidates:
            raise Unavailable(f"{', '.join(candidates)} cannot be reached, or cannot lead")
        return None

    # --- the joining node ---------------------------------------------------------------

    def _on_join(self, peer: Peer, request: tuple[int, int]) -> Coroutine[Any, Any, bytes]:
        partition, table_version = request
        if not self._view.is_current or self._view.state.table_version < table_version:
            raise Unavailable(f"{self._me} has an older partition table than {peer.node_id}")
        if Member(self._me, self._view.incarnation) not in self.desired(partition):
            raise Conflict("not_wanted", f"partition {partition} is not assigned to {self._me}")
        if sum(self._is_joining(p) for p in self._reserved_s if p != partition) >= JOINS_MAX:
            raise Unavailable(f"{self._me} is already receiving {JOINS_MAX} other replicas")
        self._reserved_s[partition] = asyncio.get_running_loop().time()
        self._partitions.join(partition)
        return self._joined()

    def _is_joining(self, partition: int) -> bool:
        """Return True if this node is receiving a replica of `partition`, or has just agreed to.

        A new replica does not know the Raft group's members until the leader's whole snapshot has
        arrived. This node therefore counts as receiving the replica if it knows the partition's
        leader but is not a voter yet.
        """
        if self._partitions.is_voter(partition):
            return False
        return self._is_fresh(partition) or self._partitions.leader(partition) is not None

    def _is_fresh(self, partition: int) -> bool:
        return asyncio.get_running_loop().time() - self._reserved_s[partition] < RESERVATION_S

    async def _expire_reservations(self) -> None:
        """Forget incoming replica transfers that the partition's leader has cancelled.

        A node accepts at most JOINS_MAX transfers at a time, so cancelled transfers would otherwise
        block new ones.
        """
        for partition in list(self._reserved_s):
            waits = self._is_joining(partition) and not self._is_fresh(partition)
            if waits and await self._left_at(partition) and not self._is_fresh(partition):
                del self._reserved_s[partition]

    async def _joined(self) -> bytes:
        """Wait until this node's new, empty replica is on disk, then respond to `queue.join`.

        The partition's leader sends that RPC to ask this node to create the replica. The response
        tells the leader that it may start to send log entries.
        """
        await self._consensus.durable()
        return b""

    # --- the removed node ---------------------------------------------------------------

    async def _leave(self, partition: int) -> bool:
        """Delete the local replica if this node is no longer a member. Return True if deleted."""
        log_end = self._consensus.log_end(partition_group(partition))
        left_at = await self._left_at(partition)
        return left_at > 0 and await self._delete_replica(partition, log_end, left_at)

    async def _left_at(self, partition: int) -> int:
        """Ask the partition's leader to confirm that this node was removed from the Raft group.

        Return a committed log index at which this node is not a member. Return 0 if this node is
        still a member, or if the leader is unreachable.
        """
        for node in self._partitions.reachable_peers(partition):
            with contextlib.suppress(DssError):
                return await IS_MEMBER.call(self._transport, node, partition)
        return 0

    async def _delete_replica(self, partition: int, log_end: tuple[int, int], left_at: int) -> bool:
        left: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        def delete() -> None:
            # Check again. If this node has rejoined in the meantime, its table lists it, and it may
            # already have acknowledged an entry.
            assigned = self._me in self._view.table[partition].nodes
            if not left.done():
                left.set_result(
                    not assigned and self._partitions.leave(partition, log_end, left_at)
                )

        self._consensus.between_cycles(delete)
        if await left:
            log.info("partition %d has moved: deleted the local replica", partition)
        return left.result()

    def _on_led(self, peer: Peer, _: bytes) -> dict[int, int]:
        return {p: self._partitions.machines[p].level for p in self._partitions.led}

    def _on_is_member(self, peer: Peer, partition: int) -> Coroutine[Any, Any, int]:
        if partition not in self._partitions.led:
            raise Unavailable(f"{self._me} does not lead partition {partition}")
        return self._outside(partition, peer.node_id)

    async def _outside(self, partition: int, node: str) -> int:
        """As the partition's leader, tell `node` whether it has been removed from the Raft group.

        Return a committed log index at which `node` is not a member, or 0 if there is none. An
        uncommitted removal does not count, because it may never commit. A ReadIndex round first
        ensures that this node is still the leader.
        """
        group = partition_group(partition)
        await self._consensus.read(group)
        return self._consensus.non_member_at(group, node)
