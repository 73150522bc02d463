"""The thread pool in which a worker runs blocking tasks."""

import asyncio
import threading
from functools import partial

import pytest

from dss.client.worker.threads import Threads


@pytest.mark.parametrize("count", [1, 2, 16])
def test_calls_end_together__each_gets_its_own_outcome_and_its_thread_is_reused(count):
    barrier = threading.Barrier(count, timeout=30)
    used = set()

    def work(number):
        used.add(threading.current_thread())
        barrier.wait()
        if number % 2:
            raise KeyError(number)
        return number

    async def scenario():
        threads = Threads()
        for _ in range(20):
            calls = [threads.run(partial(work, number)) for number in range(count)]
            outcomes = await asyncio.wait_for(asyncio.gather(*calls, return_exceptions=True), 30)
            assert outcomes[::2] == list(range(0, count, 2))
            assert [error.args[0] for error in outcomes[1::2]] == list(range(1, count, 2))
        threads.close()

    asyncio.run(scenario())
    assert len(used) == count
