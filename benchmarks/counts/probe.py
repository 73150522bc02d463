"""Runs a default cluster and one suite of workloads in this process, and writes their counts.

Each node has its own thread and event loop, as it otherwise has its own process. Usage, in an empty
directory: python -m benchmarks.counts.probe SUITE SEED OUTPUT
"""

import json
import os
import sys
import threading
import time
import traceback
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from benchmarks.counts import patches
from benchmarks.counts.results import ITERATIONS, SUITES, Counts
from benchmarks.counts.scheduler import Scheduler

if TYPE_CHECKING:
    from benchmarks.counts.workloads import Urls, Workload

STARTUP_S = 17
"""The time in which a new cluster raises its feature level and balances its leaders."""
WINDOW_S = 2
"""The length of a measurement. The steps take at most half of it. The rest covers the work that
timers do for them later, such as a follower's catch-up and the heartbeats before quiescence.
"""
PERIOD_S = 5
"""The period of the nodes' slowest frequent timers. The idle window starts one period before the
busy window, so that such a timer fires in both or in neither.
"""
STEP_S = 0.002
"""The pause after each step, so that timers fire between steps as they do on a real clock."""
STEPS_S = 0.5
"""The most time that all pauses take. A cheap operation has many steps, with shorter pauses."""

Totals = dict[str, Counter[str]]


class Probe:
    def __init__(self, scheduler: Scheduler, roles: tuple[str, ...]) -> None:
        import dss

        self._scheduler = scheduler
        self._package = f"{Path(dss.__file__).parent}/"
        self._sides = {"client": "client"} | dict.fromkeys(roles, "nodes")

    def start_cluster(self) -> Urls:
        from dss.deploy.model import cluster_of
        from dss.deploy.render_local import render_local
        from dss.server.node.process import run

        def run_node(name: str) -> None:
            self._scheduler.set_owner(name)
            raise RuntimeError(f"{name} exited with code {run(os.environ)}")

        urls = defaultdict(list)
        for node in render_local(cluster_of(3, 3, 2), Path("data"), cluster_secret="count" * 8):
            os.environ.update(node.env, LOG_LEVEL="warning")
            threading.Thread(target=run_node, args=(node.id,), daemon=True).start()
            self._scheduler.sleep(0.001)  # The node reads its environment.
            for name in node.env:
                os.environ.pop(name)
            urls[node.env["NODE_ROLE"]].append(node.url)
        self._scheduler.sleep(STARTUP_S)
        return urls

    async def count_idle(self) -> Counts:
        """Return the nodes' counts per second."""
        totals = await self._record(PERIOD_S)
        return {"nodes": {name: count / PERIOD_S for name, count in totals["nodes"].items()}}

    async def count(self, workload: Workload) -> Counts:
        """Return the counts per operation, less those of an idle period of the same length."""
        if workload.prepare:
            await workload.prepare()
        warm_up = workload._replace(steps=min(workload.steps, 64) // 2 + 1)
        await self._run(WINDOW_S, warm_up)
        busy_at_s = time.monotonic() + PERIOD_S
        idle = await self._record(WINDOW_S)
        if workload.prepare:
            await workload.prepare()
        await self._run(busy_at_s - time.monotonic())
        busy = await self._record(WINDOW_S, workload)
        operations = workload.steps * workload.per_step
        for side, totals in busy.items():
            totals.subtract(idle[side])
        return {
            side: {name: count / operations for name, count in totals.items()}
            for side, totals in busy.items()
        }

    async def _run(self, seconds: float, workload: Workload | None = None) -> None:
        """Run the workload's steps, and wait for the rest of `seconds`."""
        import asyncio

        loop = asyncio.get_running_loop()
        end_s = loop.time() + seconds
        for _ in range(workload.steps if workload else 0):
            await workload.step()
            # Unlike asyncio.sleep, this adds no loop iteration.
            self._scheduler.sleep(min(STEP_S, STEPS_S / workload.steps))
        if workload and loop.time() > end_s - seconds / 2:
            raise RuntimeError(f"{workload.name} takes more than half of its {seconds} s window")
        await asyncio.sleep(end_s - loop.time())

    async def _record(self, seconds: float, workload: Workload | None = None) -> Totals:
        for usage in self._scheduler.usage.values():
            usage.reset()
        self._scheduler.set_tracing(True)
        await self._run(seconds, workload)
        self._scheduler.set_tracing(False)
        totals: Totals = {"nodes": Counter(), "client": Counter()}
        for owner, usage in self._scheduler.usage.items():
            if side := self._sides.get(owner.partition("-")[0]):
                totals[side][ITERATIONS] += usage.iterations
                for code, count in usage.calls_by_code():
                    if code.co_filename.startswith(self._package):
                        path = code.co_filename.removeprefix(self._package)
                        totals[side][f"{path}:{code.co_qualname}"] += count
        return totals


async def _count_suite(probe: Probe, suite: str, urls: Urls) -> dict[str, Counts]:
    from benchmarks.counts.workloads import GROUPS

    if suite == "idle":
        return {"idle": await probe.count_idle()}
    return {
        each.name: await probe.count(each) for group in GROUPS[suite] async for each in group(urls)
    }


def _abort(error: BaseException) -> NoReturn:
    traceback.print_exception(error)
    sys.stderr.flush()
    os._exit(1)


def main() -> None:
    suite, seed, output = sys.argv[1:]
    # A woken thread then does not preempt the thread that is about to wait, which saves CPU time.
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    scheduler = Scheduler()
    threading.excepthook = lambda failure: _abort(failure.exc_value)
    sys.excepthook = lambda kind, error, trace: _abort(error)
    patches.install(scheduler, int(seed))
    import asyncio

    probe = Probe(scheduler, SUITES[suite])
    counting = _count_suite(probe, suite, probe.start_cluster())
    Path(output).write_text(json.dumps(asyncio.new_event_loop().run_until_complete(counting)))
    os._exit(0)  # A graceful shutdown would only take time.


if __name__ == "__main__":
    main()
