"""The worker of `benchmarks.workflows`: the same workflows on DSS or on DBOS, in one process.

The process reads one workload per line of stdin, starts its runs, checks their results, and writes
the seconds that they took. DBOS has each workload in several styles, of which the best one counts.
"""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from time import monotonic

import uvloop

from dss.client import Run, Worker, connect

CONCURRENCY = 64
POLL_S = 0.01
"""How often DBOS polls for results and for its queue. Its default is a second."""

type Style = Callable[[int, int], Awaitable[list[int]]]
"""Takes the number of runs and the steps or children of each, and returns the runs' results."""


def double(number: int) -> int:
    return 2 * number


async def double_async(number: int) -> int:
    return 2 * number


def dss_styles(worker: Worker) -> dict[str, dict[str, Style]]:
    child = worker.task("double")(double_async)

    @worker.workflow("steps", result_ttl=60)
    async def steps(run: Run, count: int) -> int:
        return sum([await run.step(f"step {at}", double_async, at) for at in range(count)])

    @worker.workflow("children", result_ttl=60)
    async def children(run: Run, count: int) -> int:
        return sum(await run.gather("children", map(child.prepare, range(count))))

    async def start(workflow, runs: int, count: int) -> list[int]:
        async def one() -> int:
            return await workflow.result(await workflow.send(count))

        return await asyncio.gather(*(one() for _ in range(runs)))

    return {
        "steps": {"async": partial(start, steps)},
        "children": {"async": partial(start, children)},
    }


def dbos_styles(url: str) -> dict[str, dict[str, Style]]:
    """Start each run by a direct call, which is the fastest way: it needs no queue and no poll."""
    from dbos import DBOS

    config = {"name": "bench", "system_database_url": url, "log_level": "ERROR"}
    DBOS(config=config | {"sys_db_pool_size": CONCURRENCY, "max_executor_threads": 2 * CONCURRENCY})
    step, step_async = DBOS.step()(double), DBOS.step()(double_async)

    @DBOS.workflow()
    def child(number: int) -> int:
        return 2 * number

    @DBOS.workflow()
    async def child_async(number: int) -> int:
        return 2 * number

    @DBOS.workflow()
    def steps(count: int) -> int:
        return sum(map(step, range(count)))

    @DBOS.workflow()
    async def steps_async(count: int) -> int:
        return sum([await step_async(at) for at in range(count)])

    @DBOS.workflow()
    def children(count: int, is_queued: bool) -> int:
        start = queue.enqueue if is_queued else DBOS.start_workflow
        handles = [start(child, at) for at in range(count)]
        return sum(handle.get_result(polling_interval_sec=POLL_S) for handle in handles)

    @DBOS.workflow()
    async def children_async(count: int) -> int:
        handles = [await DBOS.start_workflow_async(child_async, at) for at in range(count)]
        return sum([await handle.get_result(polling_interval_sec=POLL_S) for handle in handles])

    DBOS.launch()
    queue = DBOS.register_queue("children", polling_interval_sec=POLL_S)
    threads = ThreadPoolExecutor(CONCURRENCY)

    async def in_threads(workflow, runs: int, count: int) -> list[int]:
        call = partial(asyncio.get_running_loop().run_in_executor, threads, workflow, count)
        return await asyncio.gather(*(call() for _ in range(runs)))

    async def on_loop(workflow, runs: int, count: int) -> list[int]:
        return await asyncio.gather(*(workflow(count) for _ in range(runs)))

    return {
        "steps": {"threads": partial(in_threads, steps), "async": partial(on_loop, steps_async)},
        "children": {
            "threads": partial(in_threads, lambda count: children(count, False)),
            "queue": partial(in_threads, lambda count: children(count, True)),
            "async": partial(on_loop, children_async),
        },
    }


async def serve(styles: dict[str, dict[str, Style]]) -> None:
    print(json.dumps("ready"), flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        kind, runs, count = json.loads(line)
        seconds = {}
        for name, style in styles[kind].items():
            began_s = monotonic()
            results = await style(runs, count)
            seconds[name] = monotonic() - began_s
            if results != [count * (count - 1)] * runs:
                raise RuntimeError(f"{kind}, {name}: wrong results {results[:3]}")
        print(json.dumps(seconds), flush=True)


async def main(system: str, address: str) -> None:
    if system == "dbos":
        from dbos import DBOS

        await serve(await asyncio.to_thread(dbos_styles, address))
        await asyncio.to_thread(DBOS.destroy)
        return
    async with connect(address) as client:
        worker = Worker(client, queue="workflows", concurrency=CONCURRENCY)
        styles = dss_styles(worker)
        running = asyncio.create_task(worker.run(signals=False))
        await serve(styles)
        worker.stop()
        await running


if __name__ == "__main__":
    uvloop.run(main(*sys.argv[1:]))
