"""Runs the simulated users directly against a partition, without Raft, a network or disks.

That is many times faster than a seed, and so reaches the rare rules of the state machine.
"""

import random
from collections import Counter
from collections.abc import Iterable
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final

from dss.base.levels import FEATURE_LEVEL, SERVED_LEVEL_MIN
from dss.server.core.machine import Result
from dss.server.core.queues.commands import SetClock
from dss.server.core.queues.machine import QueueMachine
from simulation.queueing import flow_users, history_users, restore_users, task_users, users
from simulation.queueing.history_users import with_history
from simulation.queueing.life_cycles import check_life_cycles
from simulation.queueing.model import PartitionModel
from simulation.queueing.promptness import Promptness
from simulation.queueing.replica import logical_state
from simulation.queueing.sizes import QueuePlan
from simulation.queueing.task_checks import TaskChecks
from simulation.queueing.task_model import PartitionTasks
from simulation.queueing.task_users import with_tasks
from simulation.queueing.users import User

RESTORE_EVERY: Final = 23
OUTAGE_EVERY: Final = 300
"""Both are numbers of log entries."""
ENTRIES_PER_S: Final = 100
"""Converts the duration of a seed to the length of a `TaskRun`."""


class _EveryId(dict[bytes | int, None]):
    """A `QueueMachine.awaited` in which a caller waits for every task."""

    def __contains__(self, wanted: object) -> bool:
        return True

    def __bool__(self) -> bool:
        return True


class DirectRun:
    """Applies commands to the model, a machine, and a copy that is often restored.

    Users take it in place of a `QueueWorkload`.

    Attributes:
        log: the (log time, command) of each entry.
    """

    def __init__(self, seed: int, level: int = FEATURE_LEVEL, *, tasks: bool = False) -> None:
        self.rng = random.Random(seed)
        self.plan = QueuePlan(self.rng)
        self.plan.tasks = tasks
        self.model = PartitionModel(self.plan.due_items_max, self.plan.sweep_items_max)
        self.model.tasks = PartitionTasks(self.plan.retention_ms, self.plan.tombstone_ms)
        self.task_checks = TaskChecks(self.model)
        self.machine = QueueMachine(0)
        if tasks:  # The copy has no waiting callers, and must reach the same state.
            self.machine.awaited = _EveryId()
        self.log: list[tuple[int, Any]] = []
        self.now = 1
        self._copy = QueueMachine(0)
        self._promptness = Promptness(self.model)
        self._numbers = count()
        self._waiting: list[tuple[int, int, User, Any]] = []
        """A heap of (time, tie-breaker, user, the result to send into it)."""
        self._offset_ms = 1_800_000_000_000
        self.raise_level(level)

    def raise_level(self, level: int) -> None:
        self.model.level_raised(0, self.now, level)
        for machine in (self.machine, self._copy):
            machine.set_level(0, self.now, level)

    def think(self) -> float:
        return self.rng.expovariate(1 / 150)

    def next_body(self) -> bytes:
        return b"%d" % next(self._numbers)

    def _ignore(self, *arguments: object) -> None:
        """Skip a check of what clients observe, which without a network the model covers."""

    record_sent = record_acked = record_cancelled = record_delay = check_received = _ignore

    def start(self, users: Iterable[User]) -> None:
        for user in users:
            heappush(self._waiting, (self.now, next(self._numbers), user, None))

    def run(self, entries: int) -> None:
        """Run the users for this many further log entries."""
        waiting, end = self._waiting, len(self.log) + entries
        with self.plan.constants():
            while len(self.log) < end:
                self.now, _, user, result = heappop(waiting)
                step = user.send(result)
                if isinstance(step, float):
                    heappush(waiting, (self.now + int(step), next(self._numbers), user, None))
                    continue
                if len(self.log) % OUTAGE_EVERY == 1:
                    self._offset_ms += self.rng.choice([100, 60_000])
                    self._apply(SetClock(self.now + self._offset_ms))
                if self.plan.history:
                    step = with_history(self, step)  # type: ignore[arg-type]
                if self.plan.tasks:
                    step = with_tasks(self, step)  # type: ignore[arg-type]
                result = self._apply(step)
                resume_ms = self.now + self.rng.choice([0, 2])
                heappush(waiting, (resume_ms, next(self._numbers), user, result))

    def _apply(self, command: Any) -> Result:
        self.log.append((self.now, command))
        index, machine, copy = len(self.log), self.machine, self._copy
        [result] = machine.apply(index, self.now, [command])
        assert copy.apply(index, self.now, [command]) == [result]
        self.model.applied(index, self.now, [(command, result, ())])
        self.task_checks.check_first(index, machine)
        self.task_checks.check_other(index, copy)
        if machine.awaited:
            missed = self.model.just_finished.difference(machine.take_ended())
            assert not missed, f"the callers that wait for {missed} are not woken"
        self._promptness.check(index, machine)
        check_life_cycles(index, machine, self.model)
        if index % RESTORE_EVERY == 0:
            assert logical_state(copy, self.now) == logical_state(machine, self.now)
            machine.check_invariants()
            copy.restore(machine.snapshot())
        return result


class TaskRun:
    """A direct run of all users with tasks. In every other seed, the level rises meanwhile."""

    def __init__(self, seed: int, *, seconds: float = 20.0) -> None:
        self._entries = int(seconds * ENTRIES_PER_S)
        self._direct = DirectRun(seed, SERVED_LEVEL_MIN if seed % 2 else FEATURE_LEVEL, tasks=True)

    def run(self) -> Counter[str]:
        direct = self._direct
        load: Any = direct
        plain = (
            users.administrator, users.producer, users.consumer, users.batcher, users.guesser,
            users.dead_letter_janitor, users.redriver, restore_users.recreator,
            restore_users.restorer,
        )  # fmt: skip
        direct.start([*(user(load) for user in plain), *task_users.everyone(load)])
        direct.start(task_users.worker(load) for _ in range(4))
        if direct.plan.flow_control:
            direct.start(flow_users.everyone(load))
        if direct.plan.history:
            direct.start(history_users.everyone(load))
        if not direct.model.has_records:
            direct.run(self._entries // 10)
            direct.raise_level(FEATURE_LEVEL)
        direct.run(self._entries)
        with direct.plan.constants():
            direct.task_checks.check_all(direct.machine)
        return direct.model.counts
