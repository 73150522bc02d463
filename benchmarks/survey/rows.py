"""A row of the survey compares two jobs on a small input, and on one that is 100 times larger."""

import asyncio
import inspect
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

from benchmarks.survey.testbed import Testbed

SCALE = 100
VALUE = "x" * 100
TTL_S = 3_600
WAIT_S = 60


@dataclass
class Trial:
    """The input and the clients of one job.

    A job is a coroutine function that serves both SDKs: it passes each call's result to `done`.
    With blocking clients it never suspends, so it runs without an event loop.
    """

    bed: Testbed
    is_async: bool
    name: str
    """The name of the job's queue or lock, or the prefix of its keys."""
    size: int
    prepared: Any = None
    """What the job's `prepare` or `fixture` has returned."""

    def __post_init__(self) -> None:
        clients = self.bed.asyncio if self.is_async else self.bed.blocking
        self.dss, self.redis, self.tasks = clients
        self.queue = self.dss.queue(self.name)
        self.cache = self.dss.cache
        self.prefix = f"{self.name}-key-"

    @cached_property
    def keys(self) -> list[str]:
        return [f"{self.prefix}{number}" for number in range(self.size)]

    async def each(self, call: Callable[[Any], Any], items: Iterable[Any]) -> list[Any]:
        """Call a function for each item: concurrently with asyncio, and otherwise in turn."""
        if self.is_async:
            return await asyncio.gather(*map(call, items))
        return [await done(call(item)) for item in items]


async def done(result: Any) -> Any:
    """Return the result of a call of either SDK."""
    return await result if inspect.isawaitable(result) else result


async def listed(items: Iterable[Any] | AsyncIterable[Any]) -> list[Any]:
    """Return the items of an iterator of either SDK."""
    return [item async for item in items] if isinstance(items, AsyncIterable) else list(items)


Step = Callable[[Trial], Awaitable[Any]]


class Job(NamedTuple):
    """A timed operation. `run` must return the trial's size, counted from the responses."""

    title: str
    run: Step
    prepare: Step | None = None
    """Untimed work before each run."""
    fixture: Step | None = None
    """Creates data that `run` only reads. The jobs with the same fixture and size share it."""


def job(
    title: str = "", *, prepare: Step | None = None, fixture: Step | None = None
) -> Callable[[Step], Job]:
    """Declare a job. It needs a title if it is the baseline of a row."""
    return lambda run: Job(title, run, prepare, fixture)


class Row(NamedTuple):
    interface: str
    feature: str
    size: int
    """The small input: a number of items, or of bytes if the feature says so."""
    subject: Job
    baseline: Job

    @property
    def name(self) -> str:
        return f"{self.interface}: {self.feature}"

    @property
    def is_async(self) -> bool:
        return self.interface in ("asyncio", "http", "console")


def rows_of(interfaces: str, *features: tuple[str, int, Job, Job]) -> list[Row]:
    """Return a row for each of the space-separated interfaces and each feature."""
    return [Row(interface, *feature) for feature in features for interface in interfaces.split()]
