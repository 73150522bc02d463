"""Loops and timers run again after an error, and the end of essential work is reported."""

import asyncio
import logging
import threading

import pytest

from dss.base.backoff import Backoff
from dss.base.tasks import PeriodicTimer, essential, on_essential_failure, supervised
from helpers.waiting import run, until


class Fatal(BaseException):
    pass


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch):
    monkeypatch.setattr("dss.base.tasks.RESTART_BACKOFF", Backoff(0, 0))


@pytest.fixture
def ended():
    reasons = []
    with on_essential_failure(reasons.append):
        yield reasons


def logged_errors(caplog):
    return [record.exc_info[0] for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.mark.parametrize("kind", ["task", "thread", "timer"])
def test_many_failed_rounds__all_run_and_each_type_of_error_is_logged_once(kind, caplog, ended):
    errors = [*[KeyError] * 50, AssertionError, *[KeyError] * 50]

    def work():
        if errors:
            raise errors.pop()
        return "done"

    async def in_task():
        return work()

    async def in_timer():
        timer = PeriodicTimer(work, lambda: 0)
        timer.start()
        await until(lambda: not errors)
        timer.stop()

    if kind == "thread":
        assert supervised(work)() == "done"
    elif kind == "task":
        assert asyncio.run(supervised(in_task)()) == "done"
    else:
        asyncio.run(in_timer())
    assert logged_errors(caplog) == [KeyError, AssertionError]
    assert not errors
    assert not ended


def test_awaited_future_is_cancelled__the_loop_runs_again(caplog):
    async def scenario():
        futures = [asyncio.Future(), asyncio.Future()]
        futures[0].set_result("done")
        futures[1].cancel()

        @supervised
        async def loop():
            return await futures.pop()

        return await loop()

    assert asyncio.run(scenario()) == "done"
    assert logged_errors(caplog) == [asyncio.CancelledError]


@pytest.mark.parametrize("cleanup_fails", [False, True])
def test_cancelled_loop__ends_without_a_failure_of_the_process(cleanup_fails, ended):
    @supervised
    async def loop(started):
        try:
            started.set()
            await asyncio.Future()
        finally:
            if cleanup_fails:
                raise OSError

    async def scenario():
        started = asyncio.Event()
        task = asyncio.create_task(loop(started))
        await started.wait()
        task.cancel()
        await asyncio.wait([task], timeout=10)
        assert task.cancelled()

    asyncio.run(scenario())
    assert not ended


@pytest.mark.parametrize(("mark", "error"), [(essential, OSError), (supervised, Fatal)])
def test_essential_task_ends__the_process_is_notified(mark, error, ended):
    @mark
    async def work():
        raise error

    with pytest.raises(error):
        asyncio.run(work())
    assert ended == [f"the background task {work.__qualname__} has ended with {error.__name__}"]


@pytest.mark.parametrize("mark", [essential, supervised])
def test_thread_exits_silently__the_process_is_notified(mark, ended, monkeypatch):
    def work():
        raise SystemExit

    monkeypatch.setattr(threading, "excepthook", lambda _: None)
    thread = threading.Thread(target=mark(work))
    thread.start()
    thread.join()
    assert len(ended) == 1


def test_timer_cannot_compute_its_delay__the_process_is_notified(ended):
    async def scenario():
        PeriodicTimer(list, lambda: 1 / 0).start(0)
        await until(lambda: ended)

    asyncio.run(scenario())
    assert "ZeroDivisionError" in ended[0]


def test_timer_stopped_by_its_work__runs_again_only_after_a_start():
    async def scenario():
        rounds = []

        def work():
            rounds.append(timer.is_running)
            timer.stop()

        timer = PeriodicTimer(work, lambda: 0)
        for count in (1, 2):
            timer.start()
            timer.start()
            await until(lambda: not timer.is_running)
            assert rounds == [True] * count

    run(scenario())
