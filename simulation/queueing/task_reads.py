"""Looks up tasks on every replica as the queue service does: it reads the pages through the engine.

A replica may lag, and applies further log entries during a read. Its answer must therefore be some
true ending of the task, and exactly the model's answer if the replica is up to date.
"""

from functools import partial
from typing import TYPE_CHECKING, Final

from dss.server.core.payloads import Payloads
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.task_lookup import Found, Unread, look_up
from simulation.queueing.queue_model import QueueModel
from simulation.queueing.task_checks import check_found, record_problem
from simulation.queueing.task_model import Wanted
from simulation.simnode import SimNode

if TYPE_CHECKING:
    from simulation.queueing.load import QueueWorkload

READ_EVERY_MS: Final = 60.0


class TaskReader:
    """Reads the records of recent tasks, for as long as faults are injected."""

    def __init__(self, load: QueueWorkload) -> None:
        self._load = load
        self._sim = load.sim
        self._model = load.model
        self._rng = load.sim.world.rng("task reads")

    def start(self) -> None:
        self._sim.world.after(self._rng.expovariate(1.0) * READ_EVERY_MS, self._read_one)

    def _read_one(self) -> None:
        if self._sim.chaos.active:
            self.start()
        node = self._rng.choice(list(self._sim.nodes.values()))
        state = node.engine.payloads.groups.get(self._load.gid) if node.engine else None
        queues = [queue for queue in self._model.queues.values() if queue.tasks.endings]
        if state is None or state.reading.busy or node.paused or not queues:
            return
        queue = self._rng.choice(queues)
        wanted = self._rng.choice(list(queue.tasks.endings)[-60:])
        node.guard(partial(self._look_up, node, queue, wanted, {}))

    def _look_up(self, node: SimNode, queue: QueueModel, wanted: Wanted, pages: Payloads) -> None:
        gid = self._load.gid
        raft = node.raft(gid)
        if node.engine is None or raft is None or self._model.queues.get(queue.name) is not queue:
            return
        machine = node.machine(gid)
        assert isinstance(machine, QueueMachine)
        replica = machine.queue(queue.name)
        if replica is None or replica.incarnation != queue.incarnation:
            return
        found = look_up(machine, queue.name, wanted, self._model.unix_ms, pages)
        if not isinstance(found, Unread):
            self._check(queue, wanted, found, raft.applied_index)
            return
        damage = self._sim.payload_files.damage
        was_damaged, left = node.node_id in damage, node.left[gid]
        spilled = machine.payloads.spilled

        def read(payloads: Payloads) -> None:
            for number, page in payloads.items():
                assert self._model.is_payload_of(number, page), f"page {number} has changed"
                self._model.counts["pages_read_from_disk"] += number <= spilled
            if lost := [number for number in found.sequences if number not in payloads]:
                may_fail = was_damaged or node.node_id in damage or left != node.left[gid]
                assert may_fail or not any(map(self._model.exists, lost)), (
                    f"{node.node_id} cannot read the pages {lost}"
                )
            else:
                self._look_up(node, queue, wanted, pages | payloads)

        node.engine.payloads.reader.read(gid, found.sequences, read)

    def _check(self, queue: QueueModel, wanted: Wanted, found: Found | None, index: int) -> None:
        if index >= self._sim.witnesses[self._load.gid].top:
            check_found(self._model, queue, wanted, found)
        elif found is not None and (record := found.record) is not None:
            is_own = found.is_alias or wanted in (record.key, record.sequence)
            assert is_own, f"{wanted!r} leads to {record}, another task"
            ended = queue.tasks.endings[record.sequence]
            problems = [record_problem(record, each) for each in ended]
            assert not all(problems), f"{wanted!r} leads to {record}: {problems}"
