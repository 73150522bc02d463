"""Stored schedules on simulated partitions, under faults."""

import logging
from collections import Counter

import pytest
from msgspec.structs import replace

from dss.server.core.queues import schedules
from dss.server.core.queues.schedules import Schedules
from dss.server.services.queues.schedules.runner import ScheduleRunner
from simulation.schedules import Run


@pytest.fixture(autouse=True)
def _quiet(caplog):
    caplog.set_level(logging.CRITICAL, "dss")


@pytest.mark.parametrize(
    "seeds", [range(5), pytest.param(range(100, 200), marks=pytest.mark.slow)], ids=str
)
def test_generated_changes__repeat_no_run_and_stop_no_schedule(seeds):
    counts = sum((Run(seed).run() for seed in seeds), Counter())
    assert {"RunSchedules", "PauseSchedule", "DeleteSchedule"} <= set(counts)


def _accept_any_version(self, command, run_schedules=Schedules._run_schedules):
    def with_current_version(advance):
        schedule = self.schedules.get(command.queue, advance.name)
        return advance if schedule is None else replace(advance, version=schedule.version)

    advances = tuple(map(with_current_version, command.advances))
    return run_schedules(self, replace(command, advances=advances))


async def _never_pass_again_after_an_error(self, partition, queue, run_pass=ScheduleRunner._pass):
    self._logged_s = float("-inf")
    await run_pass(self, partition, queue)
    if self._logged_s >= 0:
        self._passes.add((partition, queue))


BUGS = {
    "any version advances": ["twice", (Schedules, "_run_schedules", _accept_any_version)],
    "a resumption catches up": ["was paused", (schedules, "_started_afresh", lambda one, _: one)],
    "an error ends the passes": [
        "no progress",
        (ScheduleRunner, "_pass", _never_pass_again_after_an_error),
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_seeded_bug__is_found(monkeypatch, bug):
    violation, patch = BUGS[bug]
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match=violation):  # noqa: PT012  # Any seed.
        for seed in range(100):
            Run(seed).run()
