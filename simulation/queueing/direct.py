"""Runs the simulated users directly against a partition, without Raft, a network or disks.

That is many times faster than a seed, and so reaches the rare rules of the state machine.
"""

import random
from collections.abc import Iterable
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final

from dss.base.levels import FEATURE_LEVEL
from dss.server.core.machine import Result
from dss.server.core.queues.commands import SetClock
from dss.server.core.queues.machine import QueueMachine
from simulation.queueing.history_users import with_history
from simulation.queueing.life_cycles import check_life_cycles
from simulation.queueing.model import PartitionModel
from simulation.queueing.promptness import Promptness
from simulation.queueing.replica import logical_state
from simulation.queueing.sizes import QueuePlan
from simulation.queueing.users import User

RESTORE_EVERY: Final = 23
OUTAGE_EVERY: Final = 300
"""Both are numbers of log entries."""


class DirectRun:
    """Applies commands to the model, a machine, and a copy that is often restored.

    Users take it in place of a `QueueWorkload`.

    Attributes:
        log: the (log time, command) of each entry.
    """

    def __init__(self, seed: int, level: int = FEATURE_LEVEL) -> None:
        self.rng = random.Random(seed)
        self.plan = QueuePlan(self.rng)
        self.model = PartitionModel(self.plan.due_items_max, self.plan.sweep_items_max)
        self.machine = QueueMachine(0)
        self.log: list[tuple[int, Any]] = []
        self.now = 1
        self._copy = QueueMachine(0)
        self._promptness = Promptness(self.model)
        self._numbers = count()
        self._waiting: list[tuple[int, int, User, Any]] = []
        """A heap of (time, tie-breaker, user, the result to send into it)."""
        self._offset_ms = 1_800_000_000_000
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
                result = self._apply(step)
                resume_ms = self.now + self.rng.choice([0, 2])
                heappush(waiting, (resume_ms, next(self._numbers), user, result))

    def _apply(self, command: Any) -> Result:
        self.log.append((self.now, command))
        index, machine, copy = len(self.log), self.machine, self._copy
        [result] = machine.apply(index, self.now, [command])
        assert copy.apply(index, self.now, [command]) == [result]
        self.model.applied(index, self.now, [(command, result, ())])
        self._promptness.check(index, machine)
        check_life_cycles(index, machine, self.model)
        if index % RESTORE_EVERY == 0:
            assert logical_state(copy, self.now) == logical_state(machine, self.now)
            machine.check_invariants()
            copy.restore(machine.snapshot())
        return result
