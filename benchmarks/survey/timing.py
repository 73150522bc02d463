"""Times the two jobs of a row in alternating rounds."""

import itertools
from collections.abc import Coroutine
from statistics import median
from time import perf_counter
from typing import Any, NamedTuple

from benchmarks.survey.rows import SCALE, Job, Row, Step, Trial
from benchmarks.survey.testbed import Testbed


class Figure(NamedTuple):
    """The median times of both jobs on one input, and the median of the rounds' ratios."""

    size: int
    subject_ms: float
    baseline_ms: float
    ratio: float


class Timer:
    """Measures rows. In each round, a job repeats until it has taken `seconds`."""

    def __init__(self, bed: Testbed, rounds: int, seconds: float) -> None:
        self._bed = bed
        self._rounds = rounds
        self._seconds = seconds
        self._names = (f"survey-{number}" for number in itertools.count())
        self._fixtures: dict[tuple[Step, int], Trial] = {}

    def measure(self, row: Row) -> list[Figure]:
        """Return the figures of the small and the large input."""
        name = next(self._names)
        return [self._compare(row, name, size) for size in (row.size, row.size * SCALE)]

    def _compare(self, row: Row, name: str, size: int) -> Figure:
        jobs = (row.subject, row.baseline)
        trials = [self._trial(job, row, f"{name}-{side}", size) for side, job in enumerate(jobs)]
        # The first call connects, imports modules and creates the queue. A command keeps no state.
        if size == row.size and row.interface != "cli":
            for job, trial in zip(jobs, trials, strict=True):
                self._run(self._time(job, trial, seconds=0), trial)
        times_ms: tuple[list[float], list[float]] = ([], [])
        for number in range(self._rounds):
            for side in (0, 1) if number % 2 else (1, 0):
                timing = self._time(jobs[side], trials[side], self._seconds)
                times_ms[side].append(self._run(timing, trials[side]))
        ratio = median(subject / baseline for subject, baseline in zip(*times_ms, strict=True))
        return Figure(size, *map(median, times_ms), ratio)

    def _trial(self, job: Job, row: Row, name: str, size: int) -> Trial:
        if job.fixture is None:
            return Trial(self._bed, row.is_async, name, size)
        if (job.fixture, size) not in self._fixtures:
            shared = Trial(self._bed, True, next(self._names), size)
            shared.prepared = self._bed.run(job.fixture(shared))
            self._fixtures[job.fixture, size] = shared
        shared = self._fixtures[job.fixture, size]
        return Trial(self._bed, row.is_async, shared.name, size, shared.prepared)

    async def _time(self, job: Job, trial: Trial, seconds: float) -> float:
        """Return the median time of a job in milliseconds. Raise if a result is wrong."""
        times_s: list[float] = []
        end_s = perf_counter() + seconds
        while not times_s or perf_counter() < end_s:
            if job.prepare:
                trial.prepared = await job.prepare(trial)
            start_s = perf_counter()
            count = await job.run(trial)
            times_s.append(perf_counter() - start_s)
            if count != trial.size:
                raise RuntimeError(f"{job.run.__name__} counted {count} instead of {trial.size}")
        return 1_000 * median(times_s)

    def _run(self, timing: Coroutine[Any, Any, float], trial: Trial) -> float:
        if trial.is_async:
            return self._bed.run(timing)
        try:
            timing.send(None)
        except StopIteration as stop:
            return stop.value
        raise RuntimeError("a blocking job has awaited an asyncio call")
