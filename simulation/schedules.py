"""Runs stored schedules on the partitions of `simulation.workflows`, under faults.

The state machines and the runners are real. Two runners work at once, as a deposed leader and its
successor can, and their commands come late, twice or never. The rules:

* No due time of a schedule is sent twice.
* A schedule sends no run that is due while it is paused or deleted.
* Once the faults have ended, each schedule sends every run.
"""

import asyncio
import json
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, cast
from unittest import mock

from msgspec.structs import replace

from dss.server.core.queues.commands import Message, MessageWithOptions, decode_payload
from dss.server.core.queues.schedule_commands import (
    DeleteSchedule,
    PauseSchedule,
    Position,
    PutSchedule,
    ResumeSchedule,
    Schedule,
    Timing,
)
from dss.server.services.queues.schedules import runner
from dss.server.services.queues.schedules.run_times import Interval
from dss.server.services.queues.schedules.runner import ScheduleRunner, Step, plan
from simulation.moving.loop import SimLoop
from simulation.workflows.cluster import EPOCH_MS, PARTITIONS, Cluster, Node
from simulation.world import World

QUEUE: Final = "wide"
FAULTS_S: Final = 6.0
SETTLE_S: Final = 2.0
"""How long after the faults a delayed command can still arrive."""
QUIET_S: Final = 3.0


def _interval(timing: Timing, now_ms: int) -> Interval:
    """Evaluate a timing whose `cron` is a period in ms. No state machine parses it."""
    period_ms = int(timing.cron)
    latest_ms = now_ms - now_ms % period_ms
    return Interval(latest_ms, latest_ms + period_ms)


def _plan_with_due_time(queue: str, schedule: Schedule, interval: Interval, now_ms: int) -> Step:
    message = Message(json.dumps([schedule.name, interval.latest_ms]).encode())
    return plan(queue, replace(schedule, template=MessageWithOptions(message)), interval, now_ms)


@dataclass
class Model:
    """What the administrator has done to one schedule."""

    name: str
    partition: int
    timing: Timing
    state: str = "deleted"
    """`active`, `paused` or `deleted`."""
    changes: list[tuple[int, str]] = field(default_factory=list)
    """The time of each change, and the state after it."""

    def state_before(self, at_ms: int) -> str:
        earlier = [state for changed_ms, state in self.changes if changed_ms < at_ms]
        return earlier[-1] if earlier else "deleted"


class Run:
    def __init__(self, seed: int) -> None:
        self._world = World(seed)
        self._rng = self._world.rng("schedules")
        self._loop = SimLoop(lambda: self._world.now, self._world.after)
        self._counts: Counter[str] = Counter()
        self._cluster = Cluster(self._world, self._loop, self._rng, self._counts)
        self._models = [
            Model(f"s{number}", number % PARTITIONS, self._new_timing()) for number in range(9)
        ]

    def run(self) -> Counter[str]:
        """Return how often each command has occurred."""
        with (
            mock.patch.object(runner, "plan", _plan_with_due_time),
            mock.patch.object(runner, "aligned_delay_s", return_value=0.1),
            mock.patch.object(runner, "RUNS_MAX", self._rng.choice([1, 100])),
        ):
            main = self._loop.create_task(self._main())
            while not main.done():
                self._world.run_until(self._world.now + 100.0)
            self._world.run_until(self._world.now + 1.0)
        main.result()
        return self._counts

    @property
    def _now_ms(self) -> int:
        return EPOCH_MS + self._cluster.log_ms

    def _new_timing(self) -> Timing:
        return Timing(str(self._rng.choice([500, 700, 1_000])), "UTC")

    async def around(self, timings: Iterable[Timing], now_ms: int) -> dict[Timing, Interval]:
        """Stand in for `RunTimes`, whose thread takes a while."""
        await asyncio.sleep(self._cluster.delay_ms() / 1_000)
        return {timing: _interval(timing, now_ms) for timing in timings}

    async def _main(self) -> None:
        cluster = self._cluster
        cluster.bootstrap()
        node, me = cast(Any, Node(cluster, None)), cast(Any, self)
        runners = [ScheduleRunner(node, node, me, cluster.queues.get) for _ in range(2)]
        try:
            for schedule_runner in runners:
                schedule_runner.start()
            await self._inject_faults()
            for model in self._models:
                self._change(model, "put")
                self._change(model, "resume")
            await asyncio.sleep(SETTLE_S)
            settled_ms = self._now_ms
            await asyncio.sleep(QUIET_S + 0.4)
            self._check(range(settled_ms, settled_ms + round(1_000 * QUIET_S)))
        finally:
            for schedule_runner in runners:
                schedule_runner.stop()
            cluster.stop()

    async def _inject_faults(self) -> None:
        rng, until_s = self._rng, self._loop.time() + FAULTS_S
        while self._loop.time() < until_s:
            await asyncio.sleep(rng.expovariate(20.0))
            action = rng.choice(["elect", "put", "put", "retime", "pause", "resume", "delete"])
            if action == "elect":
                rng.choice(self._cluster.logs).elect()
            else:
                self._change(rng.choice(self._models), action)
        self._cluster.has_faults = False

    def _change(self, model: Model, action: str) -> None:
        if action == "retime":
            model.timing = self._new_timing()
        start = Position(self._now_ms, _interval(model.timing, self._now_ms).next_ms)
        command: PutSchedule | PauseSchedule | DeleteSchedule
        if action == "delete":
            command, model.state = DeleteSchedule(QUEUE, model.name), "deleted"
        elif action in ("put", "retime"):
            schedule = Schedule(model.name, model.timing, start, MessageWithOptions(Message(b"0")))
            incarnation = self._cluster.queues[QUEUE].incarnation
            command = PutSchedule(QUEUE, incarnation, schedule, keeps_paused=True)
            model.state = "paused" if model.state == "paused" else "active"
        elif model.state == "deleted":
            return
        elif action == "pause":
            command, model.state = PauseSchedule(QUEUE, model.name), "paused"
        else:
            command, model.state = ResumeSchedule(QUEUE, model.name, model.timing, start), "active"
        self._cluster.logs[model.partition].apply([command])
        model.changes.append((self._now_ms, model.state))

    def _sent_runs(self) -> Iterator[tuple[str, int]]:
        for log in self._cluster.logs:
            log.check()
            sequences = [record.sequence for record in log.leader.messages(QUEUE)]
            for payload in log.leader.payloads.get(sequences):
                name, due_ms = json.loads(decode_payload(payload or b"").body)
                yield name, due_ms

    def _check(self, quiet_ms: range) -> None:
        sent = Counter(self._sent_runs())
        assert set(sent.values()) <= {1}, f"a run was sent twice: {sent.most_common(1)}"
        for model in self._models:
            due_times = {due_ms for name, due_ms in sent if name == model.name}
            for due_ms in due_times:
                state = model.state_before(due_ms)
                assert state == "active", f"{model.name} has sent a run while it was {state}"
            expected = {at_ms for at_ms in quiet_ms if at_ms % int(model.timing.cron) == 0}
            assert expected <= due_times, f"no progress: {model.name} has skipped a run"
