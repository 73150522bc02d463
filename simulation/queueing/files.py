"""Damages the payload files of the simulated nodes, and checks what those files contain.

Unless a node has injected damage that is not repaired yet, these rules hold:

* The node's files contain the payloads of every snapshot that it recovers or installs, and
  of its durable snapshot whenever it deletes a file.
* The node needs no other replica to read an existing message, and reports no damage.

After the faults end, all damage must be repaired. After the queues are drained, the files must
shrink to about what the remaining dead letters need.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from dss.server.core.payloads import LivePayloads, Payloads
from dss.server.core.queues.commands import Expire
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.snapshots import LiveBlocks
from dss.server.engine.engine import Engine
from dss.server.engine.group import NULL_SINK, Group
from dss.server.engine.payload_files import GroupFiles, Range, Shortfall
from dss.server.storage.payloads import PayloadFile, PayloadStore, decode_file
from simulation.disk import SimFiles
from simulation.queueing.model import PartitionModel
from simulation.queueing.sizes import FILE_OVERHEAD_BYTES
from simulation.simnode import SimNode

if TYPE_CHECKING:
    from simulation.raftsim import Simulation

POLL_INTERVAL_MS: Final = 200.0
PEEK_EVERY_MS: Final = 100.0
SETTLE_MS_MAX: Final = 60_000.0
"""Without faults, the nodes must repair their files, or reclaim them, within this time."""


class Damage(msgspec.Struct):
    """Injected damage to some files of one group, on the disk with the id `incarnation`."""

    incarnation: str
    gid: int
    names: list[str]


def _read(disk: SimFiles, gid: int, name: str) -> Payloads | None:
    """Return the payloads in a file, or None if it is lost or damaged."""
    try:
        return decode_file(gid, disk.contents(name))[2]
    except KeyError, ValueError:
        return None


class PayloadFiles:
    """Injects faults into the payload files of all nodes, and checks the files.

    Attributes:
        models: the reference model of each Raft group that is a queue partition.
        damage: the injected damage that is not repaired yet, by node id.
    """

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._plan = sim.plan.queues
        self._rng = sim.world.rng("payload files")
        self.models: dict[int, PartitionModel] = {}
        self.damage: dict[str, Damage] = {}
        self.counts: Counter[str] = Counter()
        self._ever_damaged: set[str] = set()
        """The ids of the disks that have had injected damage."""

    def start(self) -> None:
        if self.models:
            self._poll()
            self._peek()
            self._schedule_fault()

    # --- observing ---

    def attach(self, node: SimNode, engine: Engine) -> None:
        """Configure a new engine, and watch its compactions, catch-ups, reads and deletions."""
        if not self.models:
            return
        manager: Any = engine.payloads
        self._plan.configure(manager)
        catch_up, build, read = manager.catch_up, manager.build, manager.reader._read_from_peers
        remove, empty_trash = manager.store.remove, manager.empty_trash
        spare_bytes = manager.store.spare_bytes

        def catching_up(group: Group, shortfall: Shortfall, done: Callable[[str], None]) -> None:
            def finished(problem: str) -> None:
                self.counts["catch_up_stalls" if problem else "catch_up_fetches"] += 1
                done(problem)

            self._interrupt_catch_up(node, group)
            catch_up(group, shortfall, finished)

        def building(
            state: GroupFiles, span: Range, compact: bool, done: Any, live: Any = None
        ) -> None:
            def finished(file: PayloadFile | None, problem: str) -> None:
                if compact and file is not None:
                    self.counts["catch_up_frees" if live else "compactions"] += 1
                done(file, problem)

            build(state, span, compact, finished, live)

        def measuring() -> int:
            is_full = self._sim.chaos.active and self._rng.random() < self._plan.full_disk_chance
            return -1 if is_full and self._sim.plan.kinds else int(spare_bytes())

        def reading(state: GroupFiles, wanted: list[int], found: Payloads, done: Any) -> None:
            def finished(payloads: Payloads) -> None:
                self.counts["peer_reads"] += any(each in payloads for each in wanted)
                done(payloads)

            model, newest = self.models[state.group.gid], state.machine.payloads.newest
            unread = [each for each in wanted if each <= newest and model.exists(each)]
            assert not unread or node.incarnation in self._ever_damaged, (
                f"{node.node_id} cannot read the payloads of {unread} from its own files"
            )
            read(state, wanted, found, finished)

        def removing(files: Sequence[PayloadFile]) -> None:
            remove(files)
            for gid in sorted({file.group for file in files} & manager.groups.keys()):
                self._check_durable_snapshot(node, engine, gid)

        def emptying(*done: Callable[[], None]) -> None:
            self.counts["reclaims_during_reads"] += any(file.readers for file in manager._trash)
            empty_trash(*done)

        manager.catch_up, manager.build, manager.empty_trash = catching_up, building, emptying
        manager.store.spare_bytes = measuring
        manager.reader._read_from_peers, manager.store.remove = reading, removing

    def detach(self, node: SimNode, engine: Engine) -> None:
        """Add the counters of an engine that is about to be discarded."""
        self.counts["spilled_bytes"] += engine.payloads.spilled_bytes
        self.counts["repairs"] += engine.payloads.repaired
        assert not engine.payloads.reader.damaged or node.incarnation in self._ever_damaged, (
            f"{node.node_id} reported damage to its payload files, but none was injected"
        )

    def _peek(self) -> None:
        """Read a few spilled payloads on every replica, as a user who browses a queue would."""
        if self._sim.chaos.active:
            self._sim.world.after(self._rng.expovariate(1.0) * PEEK_EVERY_MS, self._peek)
        for node, state in self._replicas():
            gid, spilled = state.group.gid, state.machine.payloads.spilled
            model = self.models[gid]
            existing = [each for each in model.sent if each <= spilled and model.exists(each)]
            if existing and node.engine and not node.paused and not state.reading.busy:
                wanted = self._rng.sample(existing, min(3, len(existing)))
                check = partial(self._check_read, gid)
                node.guard(partial(node.engine.payloads.reader.read, gid, wanted, check))

    def _check_read(self, gid: int, found: Payloads) -> None:
        for sequence, payload in found.items():
            assert self.models[gid].is_payload_of(sequence, payload), (sequence, payload)

    # --- faults ---

    def _schedule_fault(self) -> None:
        if self._plan.fault_every_ms and self._sim.plan.kinds and self._sim.chaos.active:
            delay_ms = self._rng.expovariate(1.0) * self._plan.fault_every_ms
            self._sim.world.after(delay_ms, self._inject_fault)

    def _inject_fault(self) -> None:
        self._schedule_fault()
        sim, rng = self._sim, self._rng
        gid = rng.choice(list(self.models))
        nodes = sim.leaders(gid) if rng.random() < 0.5 else list(sim.nodes.values())
        node = rng.choice(nodes) if nodes else None
        state = node.engine.payloads.groups.get(gid) if node and node.engine else None
        if node is None or state is None or not state.files or not sim.chaos.active:
            return
        kind = rng.choice(["corrupt", "corrupt", "truncate", "lose", "crash", "error"])
        if kind == "crash":
            node.snapshot_files.crash_after(rng.randrange(1, 12))
        elif kind == "error" and "disk_error" in sim.plan.kinds:
            node.snapshot_files.fail_after(rng.randrange(1, 12))
        elif kind == "error" or not self._damage(node, state, kind):
            return
        sim.chaos.counts[f"payload_{kind}"] += 1

    def _damage(self, node: SimNode, state: GroupFiles, kind: str) -> bool:
        """Damage some files of `node`, unless a majority could then lack a payload."""
        members, rng, disk = self._sim.chaos.members, self._rng, node.snapshot_files
        if node.node_id in members.endangered or not members.may_lose(node):
            return False
        files = rng.sample(state.files, min(len(state.files), rng.choice([1, 3, 10])))
        members.endangered[node.node_id] = None
        self._ever_damaged.add(node.incarnation)
        names = [file.name for file in files]
        self.damage[node.node_id] = Damage(node.incarnation, state.group.gid, names)
        for file in files:
            offset = rng.randrange(file.size)
            if kind == "lose":
                disk.lose(file.name)
            elif kind == "truncate":
                disk.cut(file.name, offset)
            else:
                disk.flip(file.name, offset, rng.randrange(8))
        if rng.random() < 0.3:
            self._sim.chaos.died(node, power=False)
        return True

    def _interrupt_catch_up(self, node: SimNode, group: Group) -> None:
        """Possibly crash a node that has begun to free and fetch payloads, or its leader."""
        chaos = self._sim.chaos

        def crash() -> None:
            if chaos.active and group.incoming is not None:
                chaos.counts["crash_in_catch_up"] += 1
                leaders = self._sim.leaders(group.gid)
                chaos.died(leaders[0] if leaders and self._rng.random() < 0.3 else node)

        if self._rng.random() < self._plan.catch_up_crash_chance:
            node.later(self._rng.expovariate(1.0) * 50.0, crash)

    def _poll(self) -> None:
        self._sim.world.after(POLL_INTERVAL_MS, self._poll)
        for name, damage in list(self.damage.items()):
            node = self._sim.nodes[name]
            if node.incarnation != damage.incarnation:
                del self.damage[name]  # The node stays endangered until it has rejoined.
            elif self._is_repaired(node, damage):
                del self.damage[name]
                del self._sim.chaos.members.endangered[name]

    def _is_repaired(self, node: SimNode, damage: Damage) -> bool:
        state = node.engine.payloads.groups.get(damage.gid) if node.engine else None
        if state is None or state.writing.busy:
            return False
        disk = node.snapshot_files
        present = {*disk.names(), *(file.name for file in state.files)}
        # After a restart, a new file may get the name of a lost one.
        if any(_read(disk, damage.gid, name) is None for name in damage.names if name in present):
            return False
        needs = [state.live, state.machine.live_payloads(), *(state.saved or ())[1:]]
        return not any(self._lacking(disk, damage.gid, live) for live in needs)

    # --- checks ---

    def _lacking(self, disk: SimFiles, gid: int, live: LivePayloads) -> list[int]:
        """Return the sequence numbers in `live` whose payloads a restart would not find on `disk`.

        A file may omit a message that a committed entry has deleted, because the file may come from
        a replica that has applied that entry.
        """
        wanted = live.sequences(0, live.through)
        if not wanted:
            return []
        model, stored, covered = self.models[gid], Payloads(), set[int]()
        for file in PayloadStore(disk.copy()).open_group(gid):
            if (payloads := _read(disk, gid, file.name)) is not None:
                stored |= payloads
                covered.update(each for each in wanted if file.after < each <= file.through)
        return [
            each
            for each in wanted
            if each not in covered
            or (model.exists(each) and not model.is_payload_of(each, stored.get(each)))
        ]

    def check_restored(self, name: str, gid: int, machine: QueueMachine, installed: bool) -> None:
        """Check that a node has the payloads of a snapshot, even if the power fails now."""
        if name not in self.damage:
            disk = self._sim.nodes[name].snapshot_files.crash(self._rng)
            lacking = self._lacking(disk, gid, machine.live_payloads())
            verb = "installed" if installed else "recovered"
            assert not lacking, f"{name} {verb} a snapshot, but lacks the payloads of {lacking}"

    def _check_durable_snapshot(self, node: SimNode, engine: Engine, gid: int) -> None:
        index = engine.wal.durable_snapshot(gid)
        if index and node.node_id not in self._sim.chaos.members.endangered:
            live = LiveBlocks.of_snapshot(engine.snapshots.load(gid, index))
            lacking = self._lacking(node.snapshot_files, gid, live)
            assert not lacking, f"{node.node_id} deleted {lacking}, which its snapshot needs"

    def check_repaired(self) -> None:
        """Wait for all repairs, then check that every replica has the payloads of its messages."""
        self._wait(lambda: f"{self.damage} was not repaired" if self.damage else "")
        for node, state in self._replicas():
            gid, machine = state.group.gid, node.machine(state.group.gid)
            assert isinstance(machine, QueueMachine)
            machine.check_invariants()  # Every message that is not spilled must be in the buffer.
            for sequence, payload in machine.payloads.items():
                assert self.models[gid].is_payload_of(sequence, payload), (node.node_id, sequence)
            lacking = self._lacking(node.snapshot_files, gid, machine.live_payloads())
            assert not lacking, f"{node.node_id} lacks the payloads of {lacking} after the heal"

    def check_reclaimed(self) -> None:
        """Wait until no node has much more in its files than its remaining messages need."""

        def excess() -> str:
            found = next(filter(None, (self._excess(*each) for each in self._replicas())), "")
            for gid in self.models if found else ():
                # Only a snapshot frees files, and a snapshot needs a new entry.
                for leader in self._sim.leaders(gid):
                    leader.run_now(partial(leader.propose, gid, 0, Expire(), NULL_SINK))
            return found

        self._wait(excess)

    def _excess(self, node: SimNode, state: GroupFiles) -> str:
        disk, prefix = node.snapshot_files, f"{state.group.gid:010d}-"
        names = [name for name in disk.names() if name.startswith(prefix) and ".pay" in name]
        if names != sorted(file.name for file in state.files):
            return f"{node.node_id} has not deleted all unused files of {names}"
        size, needed = sum(len(disk.contents(name)) for name in names), state.spilled_bytes
        # A file is rewritten once it is half garbage, and a few deletions cause no snapshot.
        allowed = 3 * (needed + self._plan.spill_bytes_min) + FILE_OVERHEAD_BYTES * len(names)
        if size > (allowed if state.machine.payload_bytes else 0):
            return f"{node.node_id} needs {needed} bytes, but keeps {size} in {names}"
        return ""

    def _replicas(self) -> Iterator[tuple[SimNode, GroupFiles]]:
        for node in self._sim.nodes.values():
            for state in node.engine.payloads.groups.values() if node.engine else ():
                yield node, state

    def _wait(self, problem: Callable[[], str]) -> None:
        world = self._sim.world
        until = world.now + SETTLE_MS_MAX
        while found := problem():
            assert world.now < until, found
            world.run_until(world.now + 500.0)
