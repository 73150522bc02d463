"""The accounting and the reports of the load benchmarks."""

import asyncio
import itertools

import pytest

from benchmarks.load import open_loop, targets
from dss.client import Overloaded
from helpers.waiting import run


def test_open_loop__keeps_its_schedule_and_counts_only_successes_after_the_ramp():
    numbers, all_started = itertools.count(), asyncio.Barrier(30)

    async def request():
        number = next(numbers)
        await all_started.wait()
        if number >= 15:
            raise Overloaded("busy")

    step = run(open_loop.offer(request, per_s=1_000, seconds=0.03, deadline_s=60))
    assert (step.goodput_per_s, step.failures) == (250, {"Overloaded": 15})


def test_open_loop__a_late_success_is_no_goodput():
    async def request():
        pass

    step = run(open_loop.offer(request, per_s=1_000, seconds=0.003, deadline_s=0))
    assert (step.goodput_per_s, step.p99_ms, step.failures) == (0, None, {"TimeoutError": 2})


def test_scaling__is_the_median_of_the_rounds_ratios():
    (goal,) = targets.evaluate({"scale-cache": {"reads": {"2": [10, 20, 40], "4": [17, 60, 40]}}})
    assert (goal.measured, goal.mark) == (1.7, "~")


def test_geometric_mean__covers_exactly_the_throughput_workloads():
    def means(rounds):
        goals = targets.evaluate({"baseline": rounds})
        return [goal.measured for goal in goals if goal.title.startswith("geometric mean of 17")]

    rounds = {key: [2.0 if key in targets.THROUGHPUTS else 9.0] for key in targets.COMPARISONS}
    assert means(rounds) == [pytest.approx(2.0)]
    del rounds["locks-1"]
    assert means(rounds) == []


@pytest.mark.parametrize(("ratio", "mark"), [(1.0, "✔"), (1.1, "~"), (1.11, "✘")])
def test_idle_cpu__must_not_exceed_the_baseline(ratio, mark):
    (goal,) = targets.evaluate({"baseline": {"idle-cpu": [ratio]}})
    assert goal.mark == mark
