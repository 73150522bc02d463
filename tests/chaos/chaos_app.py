"""The application's process for one route: every workload and a `Worker`, on both clients."""

import asyncio
import logging
import os
import threading
import time
from collections.abc import Callable
from typing import Any

from chaos_events import record
from chaos_workloads import ACTORS, CLIENTS, WORKLOADS, Actor, Site, actor_names, resolve
from django.conf import settings

import dss.client
from dss.client import sync


async def repeat_step(actor: Actor, sleep: Callable[[float], Any]) -> None:
    workload = ACTORS[actor.name]
    while workload.step:
        try:
            await workload.step(actor)
        except Exception as error:
            logging.exception("%s failed", actor.name)
            record(actor.name, "error", type(error).__name__, str(error))
        else:
            actor.completed += 1
            record(actor.name, "ok")
        await resolve(sleep(workload.interval_s))


def repeat_blocking_step(actor: Actor) -> None:
    """Run a workload without an event loop. With the blocking client, a step never suspends."""
    next(repeat_step(actor, time.sleep).__await__(), None)


async def start_site(route: str, kind: str, tasks: asyncio.TaskGroup) -> None:
    sdk = sync if kind == "blocking" else dss.client
    client = await resolve(sdk.connect())
    worker = sdk.Worker(client, queue=f"tasks/{kind}/{route}")

    @worker.task("work", result_ttl=600)
    def run_work(actor: str, work: str) -> str:
        record(actor, "ran", work, worker.message.id)
        return work

    @worker.task("tick")
    def tick(actor: str) -> None:
        record(actor, "ran", worker.message.id)
        record(actor, "ok")

    for name in actor_names("schedule", kind, route):
        worker.schedule(tick, "* * * * * *", args=[name])
    if sdk is sync:
        threading.Thread(target=lambda: worker.run(signals=False), daemon=True).start()
    else:
        tasks.create_task(worker.run(signals=False))

    site = Site(route, kind, client, run_work)
    for workload, row in WORKLOADS.items():
        for name in actor_names(workload, kind, route):
            actor = Actor(name, site, await resolve(sdk.connect()) if row.own_clients else client)
            if sdk is sync:
                threading.Thread(target=repeat_blocking_step, args=[actor], daemon=True).start()
            else:
                tasks.create_task(repeat_step(actor, asyncio.sleep))


async def main() -> None:
    async with asyncio.TaskGroup() as tasks:
        for kind in CLIENTS:
            await start_site(os.environ["CHAOS_ROUTE"], kind, tasks)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    settings.configure(
        SECRET_KEY="only for tests", CACHES={"default": {"BACKEND": "dss.django.DssCache"}}
    )
    asyncio.run(main())
