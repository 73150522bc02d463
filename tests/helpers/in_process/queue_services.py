"""An in-process cluster for testing the queue and metadata services, with fake consensus and links.

Each fake Raft group has one state machine per member, and a command is applied to all of those
state machines at once. A test can move a group's leader. Commands and results are encoded and
decoded, as they would be between processes. A node's replicas survive a restart unless the node
gets a new disk.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import msgspec

from dss.base.errors import NoQuorum
from dss.base.ids import META_GROUP
from dss.base.levels import FEATURE_LEVEL, TASK_RECORDS_LEVEL
from dss.base.limits import MIB
from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.core.machine import join_items
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.payloads import Payloads
from dss.server.core.queues.unix_clock import UnixClock
from dss.server.core.raft.messages import Configuration, Member
from dss.server.engine.levels import refusal
from dss.server.engine.ports import Admission
from dss.server.observe.resources import Resources
from dss.server.services.metadata.queue_nodes import QueueNodes
from dss.server.services.metadata.service import MetadataService
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.service import QueueService
from dss.server.transport.ports import Peer
from dss.server.transport.reachability import REACH
from helpers.fakes.transport import FakeTransport
from helpers.waiting import until

_encode = msgspec.msgpack.Encoder().encode


class Group:
    """The state of one fake Raft group on all nodes. A `leader` of None means no quorum.

    Attributes:
        machines: the state machine of each member that has caught up with the leader.
        others: the state machines of nodes that are still joining, or that have been removed.
        configuration: the current membership. All members see a change immediately.
        last_known: the membership as each removed node last saw it.
        ends: the last log index of each node.
        spilled: the payloads that the members have spilled. They all read from this one copy.
    """

    def __init__(self) -> None:
        self.machines: dict[str, Any] = {}
        self.others: dict[str, Any] = {}
        self.configuration = Configuration(())
        self.last_known: dict[str, Configuration] = {}
        self.ends: dict[str, int] = {}
        self.spilled: Payloads = {}
        self.leader: str | None = None
        self.index = 0


class World:
    """An in-process cluster on fake Raft groups. `level` is their initial data format version."""

    def __init__(
        self, locks: int = 1, queues: int = 3, level: int = FEATURE_LEVEL, **settings: Any
    ) -> None:
        self.level = level
        self.loop = asyncio.get_running_loop()
        self.groups: dict[int, Group] = {META_GROUP: Group()}
        self.nodes: dict[str, Node] = {}
        self.cut: dict[str, None] = {}
        """Nodes whose links are down."""
        self.slow: dict[str, None] = {}
        """Nodes that receive no data from the Raft groups they join, and so remain learners."""
        self.bootstrapped: list[tuple[str, int]] = []
        """A (node, Raft group) pair for each time that a node bootstrapped a group."""
        self.spills = False
        """If True, a partition at feature level 4 spills its payloads after every log entry."""
        self.settings = {"partitions": 8, **settings}
        self.configs: dict[str, NodeConfig] = {}
        self.list_nodes(locks, queues)
        self._clock = UnixClock()
        """Gives all partitions the same offset, so that their times are comparable."""
        self._ticker = self.loop.call_later(0.01, self._tick)

    def list_nodes(self, locks: int, queues: int) -> None:
        """Set RAFT_PEERS and QUEUE_NODES for all nodes that start from now on."""
        lock_nodes = _specs("lock", locks)
        queue_nodes = _specs("queue", queues)
        self.configs = {
            spec.id: NodeConfig(
                node_id=spec.id,
                role=role,
                data_dir="/nowhere",
                raft_peers=lock_nodes,
                queue_nodes=queue_nodes,
                **self.settings,
            )
            for role, specs in (("lock", lock_nodes), ("queue", queue_nodes))
            for spec in specs
        }

    def node(self, node_id: str, incarnation: str = "") -> Node:
        node = self.nodes[node_id] = Node(self, self.configs[node_id], incarnation)
        return node

    async def restart(self, node_id: str, *, new_disk: str = "") -> Node:
        """Restart a node with the current RAFT_PEERS and QUEUE_NODES (see `list_nodes`).

        If `new_disk` is given, the node gets an empty disk with that id. Otherwise, it keeps its
        data.
        """
        before = self.nodes.pop(node_id)
        await before.stop()
        for number, group in self.groups.items():
            if new_disk:
                for known in (group.machines, group.others, group.last_known, group.ends):
                    known.pop(node_id, None)
            if group.leader == node_id and number != META_GROUP:
                voters = [member.node_id for member in group.configuration.voters]
                successors = [
                    name for name in voters if name in group.machines and name in self.nodes
                ]
                self.lead(number, successors[0] if successors else None)
        node = self.node(node_id, new_disk or before.peer.incarnation)
        await node.start()
        for number, group in self.groups.items():
            if group.leader is None and node_id in group.machines:
                self.lead(number, node_id)
        return node

    def now_ms(self) -> int:
        return int(self.loop.time() * 1_000)

    def _tick(self) -> None:
        for number, group in list(self.groups.items()):
            if group.leader is not None:
                for command in group.machines[group.leader].due(self.now_ms()):
                    self.apply(number, [command])
                self.catch_up(number)
        self._ticker = self.loop.call_later(0.01, self._tick)

    def apply(self, number: int, commands: Sequence[Any]) -> list[tuple[int, Any]]:
        group = self.groups[number]
        assert group.leader is not None
        group.index += 1
        results: list[tuple[int, Any]] = []
        # The check scans the whole state, so it rotates among the identical replicas.
        checked = list(group.machines)[group.index % len(group.machines)]
        log_ms = self.now_ms()
        self._clock.record(log_ms, round(time.time() * 1_000), 0)
        for node_id, machine in group.machines.items():
            # A real leader logs its clock first. Without that, each task record would have expired.
            has_records = number != META_GROUP and machine.level >= TASK_RECORDS_LEVEL
            if has_records and not machine.unix_clock.offsets:
                machine.unix_clock.record(log_ms, self._clock.unix_ms(log_ms), 0)
            payload = join_items(
                len(commands), [machine.codec.encode_item(1, command) for command in commands]
            )
            applied = machine.apply(group.index, self.now_ms(), machine.codec.decode(payload))
            if node_id == checked:
                machine.check_invariants()
            if self.spills and number != META_GROUP and machine.can_spill:
                group.spilled |= machine.payloads.copy()
                machine.payloads.evict(machine.payloads.newest)
            if node_id == group.leader:
                results = applied
        self.notify_applied(number)
        return results

    def change(self, number: int, member: Member, *, remove: bool) -> None:
        """Commit a membership change in the fake Raft group `number`."""
        group = self.groups[number]
        before = group.configuration
        if remove:
            name = member.node_id
            assert name != group.leader, "the leader must transfer leadership first"
            group.configuration = Configuration(
                tuple(m for m in before.voters if m != member),
                tuple(m for m in before.learners if m != member),
            )
            if name in group.machines:
                group.others[name] = group.machines.pop(name)
                group.last_known[name] = group.configuration
        else:
            assert not before.learners, "one change at a time"
            group.configuration = Configuration(before.voters, (member,))
        group.index += 1
        self.notify_applied(number)

    def catch_up(self, number: int) -> None:
        """Advance each new member of the fake Raft group `number` by one step.

        The first step copies the leader's state to the member. The second promotes it to voter.
        """
        group = self.groups[number]
        voters, learners = group.configuration.voters, group.configuration.learners
        for member in voters + learners:
            name = member.node_id
            node = self.nodes.get(name)
            if node is None or name in self.cut or name in self.slow or group.leader is None:
                continue
            if name in group.others and node.peer.incarnation == member.incarnation:
                machine = group.others.pop(name)
                machine.restore(group.machines[group.leader].snapshot())
                group.machines[name] = machine
                group.last_known.pop(name, None)
                self.notify_applied(number)
            elif name in group.machines and member in learners:
                both = sorted((*voters, member), key=lambda member: member.node_id)
                group.configuration = Configuration(tuple(both))
                group.index += 1
                self.notify_applied(number)

    def notify_applied(self, number: int) -> None:
        """Advance a Raft group's members to its newest entry, and call their apply listeners."""
        group = self.groups[number]
        for node_id in group.machines:
            group.ends[node_id] = group.index
            if node_id in self.nodes:
                self.nodes[node_id].consensus.applied(number)

    def reach(self, origin: str, target: str) -> FakeTransport | None:
        """Return the transport of `target`, or None if `origin` has no link to it."""
        node = self.nodes.get(target)
        return None if node is None or origin in self.cut or target in self.cut else node.transport

    def lead(self, number: int, leader: str | None) -> None:
        """Make `leader` the leader of the fake Raft group `number`, and notify the members."""
        group = self.groups[number]
        group.leader = leader
        for node_id, node in list(self.nodes.items()):
            if node_id in group.machines:
                role = "leader" if node_id == leader else "follower"
                for listener in node.consensus.role_listeners:
                    listener(number, role, 1, leader)

    def outage(self) -> Callable[[], None]:
        """Make every queue partition lose its quorum. Return a function that ends the outage."""
        leaders = {number: self.groups[number].leader for number in self.queue_groups()}
        for number in leaders:
            self.lead(number, None)

        def end() -> None:
            for number, leader in leaders.items():
                self.lead(number, leader)

        return end

    def queue_groups(self) -> list[int]:
        return [number for number in self.groups if number != META_GROUP]

    def link(self, node_id: str, up: bool) -> None:
        if up:
            self.cut.pop(node_id, None)
        else:
            self.cut[node_id] = None
        for other, node in self.nodes.items():
            if other != node_id:
                for listener in node.transport.link_listeners:
                    listener(node_id, up, "test")

    async def start(self, locks: int = 1, queues: int = 3) -> list[QueueService]:
        """Start all nodes, wait until they are ready, and return their queue services."""
        for number in range(1, locks + 1):
            await self.node(f"lock-{number}").start()
        for number in range(1, queues + 1):
            await self.node(f"queue-{number}").start()
        await until(lambda: all(node.readiness() is None for node in self.nodes.values()))
        return [self.nodes[f"queue-{number}"].queues for number in range(1, queues + 1)]

    async def stop(self) -> None:
        self._ticker.cancel()
        for node in list(self.nodes.values()):
            await node.stop()


class Node:
    """The real services of one node, wired to the fake consensus and transport."""

    def __init__(self, world: World, config: NodeConfig, incarnation: str) -> None:
        self.config = config
        disk = incarnation or f"{config.node_id}-disk"
        self.peer = Peer(config.node_id, disk, "boot", world.level, config.role)
        self.consensus = FakeConsensus(world, config.node_id)
        self.transport = FakeTransport(self.peer, partial(world.reach, self.peer.node_id))
        REACH.serve(self.transport, lambda _, others: list(filter(self.transport.peer, others)))
        if config.role == "lock":
            self.metadata = MetadataService(
                self.consensus,
                self.transport,
                config,
                partitions_of=self._partitions_of,
                is_restoring=lambda: False,
                on_installation=lambda installation: None,
            )
            self.queue_nodes = QueueNodes(self.consensus, self.transport, config)
            machines = world.groups[META_GROUP].machines
            if config.node_id not in machines:
                machine = MetaMachine()
                machine.set_level(0, 0, world.level)
                for other in machines.values():
                    machine.restore(other.snapshot())
                machines[config.node_id] = machine
            world.groups[META_GROUP].leader = world.groups[META_GROUP].leader or config.node_id
            self.services: list[Any] = [self.metadata]
        else:
            self.view = MetadataView(
                self.transport, config, installation=None, on_reverted=lambda problem: None
            )
            self.resources = Resources(memory_limit=4096 * MIB)
            self.queues = QueueService(
                self.consensus,
                self.transport,
                self.view,
                config,
                self.resources,
                refusal=lambda group: None,
            )
            self.services = [self.view, self.queues]

    async def _partitions_of(self, backup: str) -> int:
        return self.config.partitions

    async def start(self) -> None:
        for service in self.services:
            await service.start()

    async def stop(self) -> None:
        for service in reversed(self.services):
            await service.stop()

    def readiness(self) -> str | None:
        reasons = [service.readiness() for service in self.services]
        return next((reason for reason in reasons if reason is not None), None)


class FakeConsensus:
    """A fake dss.server.engine.ports.Consensus that uses the in-memory Raft groups of a `World`."""

    def __init__(self, world: World, node_id: str) -> None:
        self.world = world
        self.node_id = node_id
        self.role_listeners: list[Callable[[int, str, int, str | None], None]] = []
        self.applied_listeners: dict[int, list[Callable[[], None]]] = {}
        self.admission: Admission = lambda group, command: None

    def set_admission(self, admission: Admission) -> None:
        self.admission = admission

    def log_bytes(self) -> int:
        return 0

    def applied(self, group: int) -> None:
        for listener in self.applied_listeners.get(group, []):
            listener()

    def _apply(self, group: int, command: Any) -> tuple[int, Any]:
        leader = self.world.groups[group].leader
        if leader is None or (leader != self.node_id and leader in self.world.cut):
            return 503, NoQuorum("no leader").body()
        machine = self.world.groups[group].machines[leader]
        need = machine.codec.level_of(command)
        if need > machine.level:
            return 409, refusal(group, machine.level, need)
        node = self.world.nodes.get(leader)
        refused = node.consensus.admission(group, command) if node is not None else None
        result = refused or self.world.apply(group, [command])[0]
        if leader != self.node_id:
            result = tuple(msgspec.msgpack.decode(_encode(result)))  # type: ignore[assignment]
        return result

    def call(
        self,
        group: int,
        command: msgspec.Struct,
        on_result: Callable[[tuple[int, Any]], None] | None = None,
    ) -> Awaitable[tuple[int, Any]]:
        self.machine(group)
        future: asyncio.Future[tuple[int, Any]] = self.world.loop.create_future()

        def run() -> None:
            result = self._apply(group, command)
            if not future.done():
                future.set_result(result)
            if on_result is not None:
                on_result(result)

        self.world.loop.call_soon(run)
        return future

    def submit(
        self, group: int, request_ids: Sequence[int], items: bytes, commands: Any, sink: Any
    ) -> None:
        def run() -> None:
            for request_id, command in zip(request_ids, commands, strict=True):
                sink.respond(request_id, *self._apply(group, command))
            sink.flush()

        self.world.loop.call_soon(run)

    async def read(self, group: int) -> None:
        if not self.is_leader(group):
            raise NoQuorum("not the leader")

    async def read_payloads(self, group: int, sequences: Sequence[int]) -> Payloads:
        buffered = self.machine(group).payloads.get(sequences)
        found = dict(zip(sequences, buffered, strict=True))
        if None in buffered:
            await asyncio.sleep(0)
        spilled = self.world.groups[group].spilled
        return {n: payload for n in sequences if (payload := found[n] or spilled.get(n))}

    def leader_of(self, group: int) -> str | None:
        found = self.world.groups.get(group)
        if found is None:
            return None
        learners = [member.node_id for member in found.configuration.learners]
        return found.leader if self.node_id in [*found.machines, *learners] else None

    def unix_ms(self) -> int:
        return round(time.time() * 1_000)

    def awaits_level(self, group: int) -> bool:
        return False

    def is_leader(self, group: int) -> bool:
        return self.leader_of(group) == self.node_id

    def machine(self, group: int) -> Any:
        found = self.world.groups[group]
        return found.machines.get(self.node_id) or found.others[self.node_id]

    def log_ms(self, group: int) -> int:
        return self.world.now_ms()

    def create_group(self, group: int, configuration: Any, machine: Any) -> None:
        assert [m.node_id for m in configuration.voters] == sorted(
            m.node_id for m in configuration.voters
        )
        found = self.world.groups.setdefault(group, Group())
        if self.node_id in found.machines or self.node_id in found.others:
            return
        if not configuration.voters:
            found.others[self.node_id] = machine
            return
        self.world.bootstrapped.append((self.node_id, group))
        if found.machines:
            assert configuration == found.configuration, "bootstrapped twice, with other members"
            machine.restore(next(iter(found.machines.values())).snapshot())
        else:
            found.configuration = configuration
            machine.set_level(0, 0, self.world.level)
        found.machines[self.node_id] = machine
        if len(found.machines) == len(configuration.voters):
            voters = [member.node_id for member in configuration.voters]
            leader = voters[group % len(voters)]
            self.world.loop.call_soon(self.world.lead, group, leader)

    def members(self, group: int) -> Configuration:
        found = self.world.groups[group]
        if self.node_id in found.machines:
            return found.configuration
        assert self.node_id in found.others
        return found.last_known.get(self.node_id, Configuration(()))

    async def change_member(
        self, group: int, member: Member, *, remove: bool, feature_level: int
    ) -> str:
        await asyncio.sleep(0)
        if not self.is_leader(group):
            return "not_leader"
        self.world.change(group, member, remove=remove)
        return ""

    def log_end(self, group: int) -> tuple[int, int]:
        return self.world.groups[group].ends.get(self.node_id, 0), 1

    def non_member_at(self, group: int, node_id: str) -> int:
        found = self.world.groups[group]
        listed = found.configuration.voters + found.configuration.learners
        return 0 if node_id in [member.node_id for member in listed] else found.index

    def between_cycles(self, action: Callable[[], None]) -> None:
        action()

    def leave_group(self, group: int, machine: Any, log_end: tuple[int, int], left_at: int) -> bool:
        found = self.world.groups[group]
        if self.log_end(group) != log_end:
            return False
        found.ends.pop(self.node_id, None)
        # If the node is still a member, this loses a replica.
        found.machines.pop(self.node_id, None)
        found.others[self.node_id] = machine
        found.last_known.pop(self.node_id, None)
        self.applied_listeners.pop(group, None)
        return True

    async def durable(self) -> None:
        await asyncio.sleep(0)

    async def load_group(self, group: int, machine: Any) -> None:
        await asyncio.sleep(0)
        found = self.world.groups[group]
        known = found.machines if self.node_id in found.machines else found.others
        machine.restore(known[self.node_id].snapshot())
        known[self.node_id] = machine

    def recovered_groups(self) -> dict[int, Any]:
        return {
            number: None
            for number, group in self.world.groups.items()
            if self.node_id in group.machines or self.node_id in group.others
        }

    def on_role(self, listener: Callable[[int, str, int, str | None], None]) -> None:
        self.role_listeners.append(listener)

    def on_applied(self, group: int, listener: Callable[[], None]) -> None:
        self.applied_listeners.setdefault(group, []).append(listener)

    def transfer(self, group: int, target: str | None) -> None:
        self.world.loop.call_soon(self.world.lead, group, target)

    def group_status(self) -> list[dict[str, Any]]:
        return []


def _specs(role: str, count: int) -> tuple[NodeSpec, ...]:
    return tuple(NodeSpec(f"{role}-{n}", "127.0.0.1", 1, 2) for n in range(1, count + 1))
