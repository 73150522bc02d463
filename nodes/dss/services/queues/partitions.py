"""The partitions of a queue node: opened, founded, kept at the registry's settings, reached.

The partition table says where partitions should be; a group is founded from it only where the first
table names this node with its own incarnation, later it is only joined (moves.py). Whoever leads a
partition brings it to the queue registry: a PUT or DELETE does it at once, this repairs what that
missed. What must not live here: what a client asks for (service.py), who waits for messages
(polls.py).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from dss.base.errors import DssError, Indeterminate, RemoteError, Unavailable
from dss.base.ids import FIRST_PARTITION_GROUP, GroupId, group_partition, partition_group
from dss.base.levels import BASE_LEVEL
from dss.core.machine import join_items
from dss.core.meta.commands import Origin, QueueEntry, Replica
from dss.core.queueing.commands import (
    Configure,
    Delivered,
    Nack,
    QueueSettings,
    Release,
    queue_codec,
)
from dss.core.queueing.machine import QueueMachine
from dss.core.queueing.records import QUEUES_LEVEL
from dss.core.queueing.views import HELD
from dss.core.raft.messages import Configuration, Member
from dss.core.ring.ring import point
from dss.engine.levels import is_too_new, refusal
from dss.engine.ports import Consensus, Seeds
from dss.observe.logs import log_unexpected
from dss.services.metadata.view import MetadataView
from dss.services.queues.repairs import configure, repairs
from dss.services.queues.rides import Rides
from dss.topology.nodes import NodeConfig
from dss.transport.ports import Peer, Transport
from dss.transport.reachability import decode_reachable, probe_via

log = logging.getLogger("dss.queues")

COMMAND: Final = "queue.command"
COMMAND_TIMEOUT_MS: Final = 5_000
NO_REPLICA: Final = "no_replica"
REACH_TIMEOUT_MS: Final = 1_000
REPAIR_EVERY_S: Final = 5.0
"""How often a leader compares its partitions with the registry, besides on every change, and
hands some of those that another node should lead to it."""
TRANSFERS_AT_ONCE: Final = 4
"""Leaderships handed over per turn: each makes its partition wait for a round trip."""
TRANSFER_AGAIN_S: Final = 60.0
"""A hand-over that did not happen, or came back, is not repeated before this time."""

Answers = tuple[int, Any]
AnswerFuture = asyncio.Future[Answers]

_encode = msgspec.msgpack.Encoder().encode
_decode_command = msgspec.msgpack.Decoder(tuple[int, bytes]).decode
_decode_answer = msgspec.msgpack.Decoder(tuple[int, Any]).decode


async def all_of(asked: Sequence[Awaitable[Answers]]) -> list[Answers]:
    """Side by side. Mostly there is one, which then costs no turn of the loop."""
    return [await asked[0]] if len(asked) == 1 else await asyncio.gather(*asked)


class _ReplySink:
    __slots__ = ("_reply",)

    def __init__(self, reply: Callable[[int, bytes], None]) -> None:
        self._reply = reply

    def respond(self, request_id: int, status: int, body: Any) -> None:
        self._reply(200, _encode((status, body)))

    def flush(self) -> None:
        """Nothing is buffered."""


class Partitions:
    """This node's replicas, and the way to those it has none of.

    Args:
        on_ready: called with (queue, partition) when a message became visible in a partition
            that this node leads, and for each queue with visible ones when it begins to lead.
        on_late: called with (queue, partition, messages): a receive has leased them that nobody
            waits for any more.
        seeds: where `dss restore` has left a backup.
    """

    def __init__(
        self,
        consensus: Consensus,
        transport: Transport,
        view: MetadataView,
        config: NodeConfig,
        on_ready: Callable[[str, int], None],
        on_late: Callable[[str, int, list[Delivered]], None],
        seeds: Seeds | None = None,
    ) -> None:
        self._seeds = seeds
        self._restoring: asyncio.Task[None] | None = None
        self._unfit = ""
        """Why this node must not found its partitions."""
        self._consensus = consensus
        self._transport = transport
        self._view = view
        self._me = config.node_id
        self._on_ready = on_ready
        self._on_late = on_late
        self._codec = queue_codec()
        self.machines: dict[int, QueueMachine] = {}
        """The replicas of this node, by partition."""
        self.empty: dict[int, QueueMachine] = {}
        """Partitions that are on their way to this node, or that it has left."""
        self.led: list[int] = []
        """Those of them that this node leads, in order."""
        self.prioritized: dict[str, None] = {}
        """The queues that have or had messages with a priority."""
        self.rides = Rides()
        self._opened = False
        self._filled = False
        """Whether all partitions that should be here have been, since this process began."""
        self._repair_timer: asyncio.TimerHandle | None = None
        self._repairing: dict[tuple[int, str], None] = {}
        self._offered_s: dict[int, float] = {}
        """When a partition's leadership was last offered to its preferred leader."""

    async def start(self) -> None:
        """One partition after another: peers are heard while many messages are read in."""
        self._transport.on_call(COMMAND, self._on_command)
        self._consensus.on_role(self._role_changed)
        for group in sorted(self._consensus.recovered_groups()):
            if group >= FIRST_PARTITION_GROUP:
                self._open(group_partition(GroupId(group)))
                await asyncio.sleep(0)
        self._opened = True
        self._view.on_change(self._view_changed)
        self._view_changed()
        self._arm()

    def stop(self) -> None:
        if self._restoring is not None:
            self._restoring.cancel()
        if self._repair_timer is not None:
            self._repair_timer.cancel()

    @property
    def count(self) -> int:
        """The number of partitions of the cluster.

        Raises:
            Unavailable: the table is not known here yet.
        """
        count = len(self._view.table)
        if not count:
            raise Unavailable(
                "the partition table is not known yet: it comes from the lock nodes once all "
                "queue nodes have registered",
                retry_after_ms=500,
            )
        return count

    def of(self, queue: str, name: str) -> int:
        """Where a key or `dedup_id` of a queue belongs: BLAKE2b-64 of `queue NUL name`, modulo the
        number of partitions."""
        return point(f"{queue}\0{name}".encode("utf-8", "surrogatepass")) % self.count

    def readiness(self) -> str | None:
        if not self._opened:
            return f"reading in its partitions: {len(self.machines)} so far"
        if self._view.problem:
            return self._view.problem
        if not self._view.table:
            return "waiting for the partition table from the lock nodes"
        if self._unfit:
            return self._unfit
        mine, here = self._note_filled()
        if not self._filled and here < len(mine):
            return f"being filled: {here} of {len(mine)} partitions are here"
        leaderless = [
            partition
            for partition in mine
            if partition in self.machines and self.leader(partition) is None
        ]
        if leaderless:
            return f"{len(leaderless)} of {len(mine)} partitions have no leader yet"
        return None

    def _note_filled(self) -> tuple[list[int], int]:
        """The partitions that should be here, and how many of them are. Who has had them all is
        ready, whatever else it takes in: with a lost disk the others have a copy less till then."""
        mine = [p for p, row in enumerate(self._view.table) if self._me in row.nodes]
        here = sum(self.votes(partition) for partition in mine)
        self._filled = self._filled or (bool(mine) and here == len(mine))
        return mine, here

    def votes(self, partition: int) -> bool:
        """Whether this node is one of its voters, as far as it knows."""
        if partition not in self.machines and partition not in self.empty:
            return False
        return any(member.node_id == self._me for member in self.members(partition).voters)

    def held(self) -> list[int]:
        """The partitions of which this node has any data."""
        coming = [partition for partition in self.empty if self.members(partition).voters]
        return [*self.machines, *coming]

    def all_machines(self) -> list[QueueMachine]:
        """Return this node's replicas, including those that are still being filled."""
        return [*self.machines.values(), *self.empty.values()]

    def counts(self, queue: str) -> dict[str, int]:
        """Count a queue's messages by state, in this node's replicas."""
        parts = [machine.stats(queue) or {} for machine in self.machines.values()]
        return {state: sum(part.get(state, 0) for part in parts) for state in (*HELD, "dead")}

    def leader(self, partition: int) -> str | None:
        """The leader's node id, as far as this node knows."""
        return self._consensus.leader_of(partition_group(partition))

    def leaders(self) -> dict[str, None]:
        """The other nodes that lead something, and those that may: any one, where this node lacks a
        replica. The table does not tell who leads a partition that is on its way."""
        if len(self.machines) < len(self._view.table):
            return dict.fromkeys(self._view.queue_nodes)
        leaders = (self.leader(partition) for partition in self.machines)
        return dict.fromkeys(node for node in leaders if node not in (None, self._me))

    def log_ms(self, partition: int) -> int:
        return self._consensus.log_ms(partition_group(partition))

    # --- commands -----------------------------------------------------------------------

    def submit(self, partition: int, command: msgspec.Struct) -> asyncio.Future[Answers]:
        """(status, body) of `command`, here or at a node that has a replica.

        The future never fails: errors are answers, as consensus gives them.
        """
        if partition in self.led or (partition in self.machines and not self._has_lost(partition)):
            self.rides.leave()
            return asyncio.ensure_future(self._consensus.call(partition_group(partition), command))
        return asyncio.ensure_future(self._elsewhere(partition, command))

    def _has_lost(self, partition: int) -> bool:
        """Whether its group seems to go on without this node, which has not given it up yet."""
        return (
            self.leader(partition) is None
            and bool(self._view.table)
            and self._me not in self._view.table[partition].nodes
        )

    async def release(
        self, partition: int, queue: str, deliveries: tuple[tuple[int, int], ...]
    ) -> Answers:
        """Give back what nobody has begun with. Below feature level 3 that counts as a try: there
        is no other way to give something back."""
        newer, older = Release(queue, deliveries), Nack(queue, deliveries)
        return await self.submit_or(partition, newer, older)

    async def submit_or(
        self, partition: int, newer: msgspec.Struct, older: msgspec.Struct | None
    ) -> Answers:
        """`newer`, or, where the partition is below its feature level, `older`."""
        answer = await self.submit(partition, newer)
        if older is not None and is_too_new(*answer):
            answer = await self.submit(partition, older)
        return answer

    def knows_runs(self, partition: int) -> bool:
        """Whether it takes SendBodies and AckRuns for certain."""
        return partition in self.machines and self.machines[partition].level >= QUEUES_LEVEL

    def check_level(self, settings: QueueSettings) -> None:
        """Every queue node reads every queue's settings: what one of them does not know is refused.

        Raises:
            RemoteError: 409 `feature_level`.
        """
        need = self._codec.level_of(Configure("", 0, 0, settings))
        if need == BASE_LEVEL:
            return
        vouched: dict[str, None] = {self._me: None}
        for partition, machine in self.machines.items():
            if machine.level < need:
                refused = refusal(partition_group(partition), machine.level, need)
                raise RemoteError(409, refused)
            row = self._view.table[partition].replicas
            vouched.update((replica.node_id, None) for replica in row)
        for node in self._view.queue_nodes:
            peer = self._transport.peer(node)
            if node not in vouched and (peer is None or peer.feature_level < need):
                raise Unavailable(
                    f"{node} does not answer, and may be of a release that does not know these "
                    "settings: repeat it when it is back",
                    retry_after_ms=1_000,
                )

    async def configure(self, entry: QueueEntry) -> None:
        """Bring all partitions to a registry entry; those that have no quorum follow later."""
        known = (entry.incarnation, entry.version)
        behind = [
            partition
            for partition in range(self.count)
            if partition not in self.machines
            or (self.machines[partition].configured(entry.name) or (0, 0)) < known
        ]
        await asyncio.gather(*(self.submit(p, configure(entry)) for p in behind))

    def others(self, partition: int) -> list[str]:
        """The other queue nodes that can be reached, first those that the table names."""
        named = [replica.node_id for replica in self._view.table[partition].replicas]
        nodes = dict.fromkeys([*named, *self._view.queue_nodes])
        return [n for n in nodes if n != self._me and self._transport.peer(n) is not None]

    async def _elsewhere(self, partition: int, command: msgspec.Struct) -> Answers:
        """Those that the table names come first; while the partition moves, another one has it."""
        named = self._view.table[partition].replicas
        body = _encode((partition, self._codec.encode_item(1, command)))
        refusal: DssError | None = None
        for node in self.others(partition) or [named[0].node_id]:
            try:
                return _decode_answer(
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
            # No second hop: the asker goes on to the next one.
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
        """Make room for a partition that its leader is about to bring here."""
        if partition in self.machines or partition in self.empty:
            return
        machine = QueueMachine(partition, self.prioritized)
        self._consensus.create_group(partition_group(partition), Configuration(()), machine)
        self._adopt(partition, machine)

    def leave(self, partition: int, log_end: tuple[int, int], left_at: int) -> bool:
        """Give up the data of a partition that is elsewhere now: see Consensus.leave_group."""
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
        """Of a partition that this node has a replica of: see Consensus.members."""
        return self._consensus.members(partition_group(partition))

    def _adopt(self, partition: int, machine: QueueMachine) -> None:
        self.empty[partition] = machine
        self._consensus.on_applied(
            partition_group(partition), lambda: self._applied(partition, machine)
        )
        self._show(partition, machine)

    def _show(self, partition: int, machine: QueueMachine) -> None:
        """It is a replica from when it votes: before, its state is one of long ago."""
        if self.votes(partition):
            del self.empty[partition]
            self.machines[partition] = machine
            if self._consensus.is_leader(partition_group(partition)):
                self._lead(partition)

    def _found(self) -> None:
        """Found the partitions that the first table puts on this node.

        Once they are founded it only makes room: the others may count it in since the first table,
        and then nobody asks it to join.
        """
        if self._restoring is not None and not self._restoring.done():
            return
        if self._view.state.founded:
            for partition in self._unfounded():
                self.join(partition)
        unfounded, origin = self._unfounded(), self._view.state.origin
        wanted, here = origin.backup if origin else "", self._seeds.backup if self._seeds else ""
        self._unfit = ""
        if unfounded and wanted != here:
            self._unfit = (
                f"the lock nodes began with backup {wanted or 'none'}, this node has "
                f"{here or 'none'}: empty all data directories, and run dss restore in each"
            )
        elif here and self._view.table:
            self._restoring = asyncio.ensure_future(self._restore(unfounded, origin))
            self._restoring.add_done_callback(self._restored)
        else:
            for partition, voters in unfounded.items():
                machine = QueueMachine(partition, self.prioritized)
                self._consensus.create_group(partition_group(partition), voters, machine)
                self._adopt(partition, machine)

    def _unfounded(self) -> dict[int, Configuration]:
        """The voters of each partition that the table puts here, and that is not here."""
        me = Replica(self._me, self._view.incarnation)
        found = {}
        for partition, row in enumerate(self._view.table):
            if me not in row.replicas or partition in self.machines or partition in self.empty:
                continue
            voters = sorted(
                (Member(replica.node_id, replica.incarnation) for replica in row.replicas),
                key=lambda member: member.node_id,
            )
            found[partition] = Configuration(tuple(voters))
        return found

    async def _restore(self, unfounded: dict[int, Configuration], origin: Origin | None) -> None:
        """Found them with the backup's messages, one after another. A node that came later has
        none to found."""
        assert self._seeds is not None
        for partition, voters in unfounded.items():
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
        elif self._view.state.founded:  # the table may have changed meanwhile
            self._found()

    # --- what changes -------------------------------------------------------------------

    def _view_changed(self) -> None:
        for queue in [queue for queue in list(self.prioritized) if self._is_gone(queue)]:
            del self.prioritized[queue]
        if self._view.is_current:
            self._found()
        for partition in self.led:
            self._repair(partition)

    def _is_gone(self, queue: str) -> bool:
        """An empty or old copy of the registry says nothing of queues that are here."""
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
        self._repair(partition)
        for queue in self.machines[partition].ready_queues():
            self._on_ready(queue, partition)

    def _applied(self, partition: int, machine: QueueMachine) -> None:
        if partition in self.empty:
            self._show(partition, machine)
        if partition in self.led:
            for queue in machine.take_ready():
                self._on_ready(queue, partition)
        for queue, messages in machine.take_late():
            self._on_late(queue, partition, messages)

    # --- the registry -------------------------------------------------------------------

    def _arm(self) -> None:
        loop = asyncio.get_running_loop()
        self._repair_timer = loop.call_later(REPAIR_EVERY_S, self._repair_all)

    def _repair_all(self) -> None:
        for partition in self.led:
            self._repair(partition)
        self._note_filled()
        self._hand_over()
        self._arm()

    def _hand_over(self) -> None:
        """Offer partitions to their preferred leaders, where these have a link to this node."""
        now_s = asyncio.get_running_loop().time()
        offers = 0
        for partition in self.led:
            row = self._view.table[partition].replicas if self._view.table else ()
            if not row or row[0].node_id == self._me or offers == TRANSFERS_AT_ONCE:
                continue
            voters = [voter.node_id for voter in self.members(partition).voters]
            if row[0].node_id not in voters:
                continue  # it is still on its way there
            peer = self._transport.peer(row[0].node_id)
            if peer is None or peer.incarnation != row[0].incarnation:
                continue
            if now_s - self._offered_s.get(partition, -TRANSFER_AGAIN_S) >= TRANSFER_AGAIN_S:
                self._offered_s[partition] = now_s
                told = probe_via(self._transport, row[0].node_id, voters, REACH_TIMEOUT_MS)
                told.add_done_callback(partial(self._offer, partition, row[0].node_id, voters))
                offers += 1

    def _offer(
        self, partition: int, node: str, voters: list[str], told: asyncio.Future[bytes]
    ) -> None:
        """Not to a node that is silent: the partition would take nothing until it is given up. Nor
        to one that does not reach all that this node has links to: their clients need a leader."""
        if told.cancelled():
            return
        refusal = told.exception()  # a node of an older release refuses, and is there
        sight = decode_reachable(told.result()) if refusal is None else dict.fromkeys(voters)
        others = [voter for voter in voters if voter not in (self._me, node, *sight)]
        if isinstance(refusal, Indeterminate | Unavailable) or any(
            self._transport.peer(other) is not None for other in others
        ):
            self._offered_s.pop(partition, None)
        elif partition in self.led:
            self._consensus.transfer(partition_group(partition), node)

    def _repair(self, partition: int) -> None:
        """Propose what the registry has and this partition has not, and the other way round."""
        for command in repairs(self._view.queues, self._view.version, self.machines[partition]):
            key = (partition, command.queue)
            if key in self._repairing:
                continue
            self._repairing[key] = None
            future = self.submit(partition, command)
            future.add_done_callback(partial(self._repaired, key))

    def _repaired(self, key: tuple[int, str], future: asyncio.Future[Answers]) -> None:
        del self._repairing[key]
