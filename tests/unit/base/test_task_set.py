"""TaskSet: the lifetime of background tasks, and where their exceptions go."""

import asyncio

from dss.base.tasks import TaskSet
from helpers.waiting import run


def test_failed_task__reaches_the_exception_handler_while_still_referenced():
    async def fail() -> None:
        raise AssertionError("broken invariant")

    async def scenario() -> None:
        errors = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: errors.append(context["exception"])
        )
        tasks = TaskSet()
        task = tasks.spawn(fail())
        await tasks.wait()
        assert errors == [task.exception()]
        assert not tasks

    run(scenario())


def test_stop__cancels_in_order_of_creation_and_waits_for_the_cleanup():
    ended = []

    async def work(number: int) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append(number)

    async def scenario() -> None:
        tasks = TaskSet()
        for number in range(20):
            tasks.spawn(work(number))
        await asyncio.sleep(0)
        await tasks.stop()
        assert ended == list(range(20))
        assert not tasks

    run(scenario())


def test_wait_times_out__tasks_keep_running():
    async def scenario() -> None:
        tasks = TaskSet()
        task = tasks.spawn(asyncio.Event().wait())
        await tasks.wait(0)
        assert list(tasks) == [task]
        assert not task.done()
        await tasks.stop()

    run(scenario())
