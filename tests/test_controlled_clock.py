"""The clock of the unit tests: when it is virtual, and when it follows the real clock."""

import asyncio
import threading
import time

import pytest

from dss.client.clock import clock_s, now_s
from dss.server.backing_store import open_store
from helpers.controlled_clock import controlled_clock, external_server
from helpers.waiting import run


@pytest.fixture(autouse=True)
def _clock():
    with controlled_clock():
        yield


def compute(seconds):
    """Keep the loop's thread busy for this much real time."""
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        pass


async def computing_takes_s():
    await asyncio.sleep(0)
    started = time.monotonic()
    compute(0.1)
    return time.monotonic() - started


def test_loop_alone__computing_takes_no_time():
    assert run(computing_takes_s()) < 0.001


def test_loop_alone__pending_work_finishes_before_a_sleep_ends():
    async def work():
        for _ in range(10):
            compute(0.01)
            await asyncio.sleep(0)

    async def scenario():
        task, started = asyncio.create_task(work()), time.monotonic()
        await asyncio.sleep(0.01)
        assert task.done()
        assert time.monotonic() - started == pytest.approx(0.01, abs=0.001)

    run(scenario())


def test_sdk_clocks__follow_the_controlled_clock():
    async def scenario():
        await asyncio.sleep(0.2)
        assert now_s() == pytest.approx(clock_s(), abs=0.001)

    run(scenario())


def test_loop_never_idle__timers_still_fire():
    async def scenario():
        while True:  # noqa: ASYNC110 - the busy loop is the scenario
            await asyncio.sleep(0)

    with pytest.raises(TimeoutError):
        run(scenario(), 0.01)


def test_sqlite_store__computing_takes_no_time_and_a_sleep_takes_real_time(tmp_path):
    async def scenario():
        store = open_store(f"sqlite://{tmp_path}/memory.db", "test")
        await store.start()
        try:
            assert await computing_takes_s() < 0.001
            started = time.time()
            await asyncio.sleep(0.1)
            assert time.time() - started > 0.09
        finally:
            await store.stop()

    run(scenario())


def test_external_server__time_passes_while_computing():
    with external_server():
        assert run(computing_takes_s()) > 0.02


def test_other_thread__time_passes_while_computing():
    done = threading.Event()
    thread = threading.Thread(target=done.wait)
    thread.start()
    try:
        assert run(computing_takes_s()) > 0.02
    finally:
        done.set()
        thread.join()


def test_executor_job__time_is_real_only_until_the_job_ends():
    async def scenario():
        done = threading.Event()
        job = asyncio.get_running_loop().run_in_executor(None, done.wait)
        during_s = await computing_takes_s()
        done.set()
        await job
        return during_s, await computing_takes_s()

    during_s, after_s = run(scenario())
    assert during_s > 0.02
    assert after_s < 0.001


def test_process_is_not_scheduled_during_a_sleep__the_sleep_still_lasts_its_time(monkeypatch):
    monkeypatch.setattr(time.monotonic.__self__, "gap_max_ns", 2_000_000)  # every tick is late
    started = time.monotonic()
    time.sleep(0.05)
    assert time.monotonic() - started >= 0.05
