"""The tasks and workflows of the survey. `dss worker` runs them, in a process of its own."""

import inspect
import time
from types import SimpleNamespace
from typing import Any

from dss.client import Run, Worker, report_progress

QUEUE = "survey-tasks"
RESULT_TTL_S = 3_600
BUSY_S = 0.001
CONCURRENCY = 500


def register(worker: Any) -> SimpleNamespace:
    """Return the tasks, by name. A blocking worker can only send them, so it gets stubs."""
    tasks = SimpleNamespace(worker=worker)

    async def echo(value: str) -> str:
        return value

    async def progress(count: int) -> int:
        for number in range(count):
            report_progress({"done": number})
        return count

    async def busy(value: str) -> str:
        spin()
        return value

    async def steps(run: Run, count: int) -> int:
        return sum([await run.step(f"step {number}", _one) for number in range(count)])

    async def children(run: Run, count: int) -> int:
        return (await run.gather("all", [tasks.echo.prepare("x")] * count)).count("x")

    async def signals(run: Run, count: int) -> int:
        return sum([await run.signal("add", step=f"signal {number}") for number in range(count)])

    for function in (echo, busy, progress, steps, children, signals):
        decorator = worker.task if function in (echo, busy, progress) else worker.workflow
        name = function.__name__
        if not isinstance(worker, Worker):
            function = _stub(function)
        setattr(tasks, name, decorator(name, result_ttl=RESULT_TTL_S)(function))
    return tasks


def spin() -> None:
    """Use the CPU as a task does that renders a template."""
    end_s = time.thread_time() + BUSY_S
    while time.thread_time() < end_s:
        pass


def _stub(function: Any) -> Any:
    def stub(*args: Any) -> None:
        raise NotImplementedError

    stub.__signature__ = inspect.signature(function)
    stub.__annotations__ = function.__annotations__
    return stub


async def _one() -> int:
    return 1


worker = Worker(
    queue=QUEUE, concurrency=CONCURRENCY, queue_settings={QUEUE: {"history": RESULT_TTL_S}}
)
register(worker)
