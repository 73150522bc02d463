"""The scheduling of a courier's jobs."""

import asyncio

import uvloop

from dss.base.errors import Unavailable
from dss.server.services.queues.workflows.jobs import Jobs
from helpers.instant_timers import instant
from helpers.waiting import until


def test_timers_without_a_delay__all_fire_on_the_loop_of_a_node():
    async def main():
        done = []

        async def job(key):
            done.append(key)

        jobs = Jobs(job, "work", 2)
        for key in range(3):
            jobs.add_later(key, 0)
        await until(lambda: done == [0, 1, 2])

    uvloop.run(main())


@instant
async def test_key__has_one_job_at_a_time__and_another_after_an_addition_or_a_failure():
    events, release = [], asyncio.Event()

    async def job(key):
        events.append("start")
        await release.wait()
        events.append("end")
        if len(events) == 4:
            raise Unavailable("later")

    jobs = Jobs(job, "work", 2)
    jobs.add("a")
    await until(lambda: events)
    jobs.add("a")
    jobs.add("a")
    release.set()
    await until(lambda: events == ["start", "end"] * 3)
