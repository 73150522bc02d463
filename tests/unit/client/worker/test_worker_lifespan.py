"""`Worker.lifespan`, and the client that a worker finds when it has none."""

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from dss.client import Invalid, Worker, connect, sync
from helpers.clients.queue_stats import counts
from helpers.in_process.queue_servers import Setting, run_with_queue_servers
from helpers.processes.free_ports import free_port
from helpers.waiting import until


def with_urls(scenario: Callable[[list[str]], Awaitable[None]]) -> None:
    async def main(setting: Setting) -> None:
        await scenario(list(setting.urls))

    run_with_queue_servers(main)


def test_exit__lets_a_running_task_finish_and_runs_the_hooks_each_time() -> None:
    worker, events = Worker(), []

    @worker.on_process_start
    async def resources() -> AsyncIterator[None]:
        events.append("open")
        yield
        events.append("close")

    @worker.task("slow")
    async def slow() -> None:
        events.append("start")
        await until(lambda: worker._stop_requested)
        await asyncio.sleep(0.05)
        events.append("end")

    async def scenario(urls: list[str]) -> None:
        lifespan = worker.lifespan(urls, run=True)
        for _ in range(2):
            events.clear()
            async with lifespan(object()) as state:
                assert (state, events) == (None, ["open"])
                await slow.send()
                await until(lambda: "start" in events)
            assert events == ["open", "start", "end", "close"]
            assert worker.client is None
        async with worker.lifespan(urls) as client:
            await counts(client.queue("tasks"), acked=2, ready=0, leased=0)

    with_urls(scenario)


def test_lifespan_is_cancelled__its_tasks_end_before_it_does() -> None:
    worker, events = Worker(grace=3_600), []

    @worker.task("endless")
    async def endless() -> None:
        events.append("start")
        try:
            await asyncio.Event().wait()
        finally:
            events.append("end")

    async def serve(urls: list[str]) -> None:
        async with worker.lifespan(urls, run=True):
            await endless.send()
            await asyncio.Event().wait()

    async def scenario(urls: list[str]) -> None:
        server = asyncio.create_task(serve(urls))
        await until(lambda: events)
        server.cancel()
        await asyncio.wait([server])
        assert server.cancelled()
        assert events == ["start", "end"]

    with_urls(scenario)


def test_worker_fails_or_is_stopped__that_is_logged_and_a_failed_one_restarts(caplog) -> None:
    worker = Worker()
    task = worker.task("mail")(lambda: None)

    async def scenario(urls: list[str]) -> None:
        async with worker.lifespan(urls, run=True) as client:
            queue = client.queue("tasks")
            await task.send()
            await counts(queue, acked=1)
            await queue.delete()
            await until(lambda: "restarting the worker" in caplog.text)
            await task.send()
            await counts(queue, acked=1)
            worker.stop()
            await until(lambda: "was stopped, and runs no more tasks" in caplog.text)

    with_urls(scenario)
    failures = [record for record in caplog.records if "has failed" in record.getMessage()]
    assert [(record.levelno, bool(record.exc_info)) for record in failures] == [
        (logging.ERROR, True)
    ]


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"processes": 2}, "dss worker"),
        ({"queue_settings": {"typo": {"max_length": 1}}}, "queue_settings names 'typo'"),
    ],
)
def test_worker_cannot_run__the_startup_fails_unless_it_only_sends(options, problem) -> None:
    async def scenario(urls: list[str]) -> None:
        worker = Worker(**options)
        with pytest.raises(Invalid, match=problem):
            await worker.lifespan(urls, run=True).__aenter__()
        assert worker.client is None
        async with worker.lifespan(urls):
            await worker.task("mail")(lambda: None).send()

    with_urls(scenario)


def test_lifespans_overlap__the_worker_keeps_an_open_client_and_then_gets_its_own_back() -> None:
    async def scenario(urls: list[str]) -> None:
        async with connect(urls) as own:
            worker = Worker(own)
            first, second = worker.lifespan(urls), worker.lifespan(urls)
            await first.__aenter__()
            async with second as client:
                await first.__aexit__(None, None, None)
                assert worker.connected() is client
            assert worker.connected() is own

    with_urls(scenario)


def test_method_is_passed_instead_of_its_result__the_error_shows_the_parentheses() -> None:
    with pytest.raises(Invalid, match=r"lifespan=worker.lifespan\(\)"):
        Worker().lifespan(object())


def test_worker_without_a_client__uses_the_open_one_also_from_threads() -> None:
    worker = Worker()
    task = worker.task("mail")(lambda: None)

    async def scenario(urls: list[str]) -> None:
        with await asyncio.to_thread(sync.connect, urls):
            for send in (task.send, lambda: asyncio.to_thread(task.send_blocking)):
                with pytest.raises(Invalid, match=r"no client yet.*worker.lifespan"):
                    await send()
            async with connect(urls) as client:
                message_id = await task.send()
                await asyncio.to_thread(task.send)
                await asyncio.to_thread(task.send_blocking)
                await counts(client.queue("tasks"), ready=3)
                assert (await task.status(message_id)).state == "waiting"
                assert (await asyncio.to_thread(task.cancel, message_id)).state == "cancelled"
                async with connect(urls[:1]):
                    with pytest.raises(Invalid, match="different endpoints"):
                        await task.send()
        assert worker.client is None

    with_urls(scenario)


def test_worker_restarts__it_is_not_ready_meanwhile_and_keeps_one_watching_thread(caplog) -> None:
    worker = Worker(health=free_port())
    task = worker.task("mail")(lambda: None)

    def watchers() -> int:
        return sum(thread.name == "dss-loop-watch" for thread in threading.enumerate())

    async def scenario(urls: list[str]) -> None:
        async with worker.lifespan(urls, run=True) as client:
            await task.send()
            await counts(client.queue("tasks"), acked=1)
            assert worker._health.check().is_ready
            await client.queue("tasks").delete()
            await until(lambda: "has failed" in caplog.text)
            assert not worker._health.check().is_ready
            await until(lambda: worker._health.check().is_ready)
            await until(lambda: watchers() == 1)

    with_urls(scenario)
