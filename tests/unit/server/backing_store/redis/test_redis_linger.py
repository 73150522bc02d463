"""Group commit for Redis: when a batch waits for further writes, and what ends the wait."""

import asyncio
import itertools

import pytest

from dss.server.backing_store.batching import READ, WRITE, Operation
from dss.server.backing_store.ports import Stored
from dss.server.backing_store.redis import linger
from dss.server.backing_store.redis.linger import TARGET_MAX, TARGET_MIN, TIMEOUT_COST, Linger
from helpers.processes.backing_stores import redis_server, run_with_memory
from helpers.waiting import run


async def lingers(wait, written, waiting, late=()):
    """Complete a batch and let its wait time out. Return True if there was a wait."""
    is_started = wait.start(asyncio.get_running_loop(), written, waiting)
    waiting += late
    if is_started:
        await asyncio.sleep(2 * linger.LINGER_S)
    assert not wait.is_active
    return is_started


@pytest.mark.parametrize(
    ("written", "kinds", "expected"),
    [
        (30, [WRITE], True),
        (TARGET_MIN - 1, [WRITE], False),
        (30, [WRITE] * TARGET_MAX, False),
        (30, [READ, WRITE], False),
    ],
)
def test_next_batch__lingers_only_if_it_has_few_of_many_writers(written, kinds, expected):
    waiting = [Operation(kind) for kind in kinds]
    assert run(lingers(Linger(lambda: None), written, waiting)) is expected


def test_client_with_one_request_at_a_time__never_lingers():
    async def scenario():
        wait = Linger(lambda: None)
        return [await lingers(wait, 100, [], [Operation(WRITE)]) for _ in range(100)]

    assert not any(run(scenario()))


def test_writers_that_never_return__delay_few_batches_but_lingering_resumes():
    async def scenario():
        wait = Linger(lambda: None)
        return [await lingers(wait, 30, [Operation(WRITE)]) for _ in range(5 * TIMEOUT_COST)]

    assert sum(run(scenario())) == 5


@pytest.mark.parametrize("ending", ["writes", "read", "timeout"])
def test_lingering_write__is_sent_when_the_wait_ends(tmp_path, monkeypatch, ending):
    if ending != "timeout":
        monkeypatch.setattr(linger, "LINGER_S", 3_600)

    async def scenario(memory):
        versions = itertools.count((await memory.acquire_slots("me", 1, [0]))[0] + 1)

        def write(key):
            return memory.write(0, key, Stored(b"v", next(versions), "", 0))

        first = [write(f"first/{n}") for n in range(30)]
        while len(memory):  # noqa: ASYNC110 - the batch must still be in flight afterwards
            await asyncio.sleep(0)
        late = write("late")
        await asyncio.gather(*first)
        if ending == "writes":
            others = [write(f"other/{n}") for n in range(TARGET_MAX - 2)]
            await asyncio.sleep(0.01)
            assert len(memory) == TARGET_MAX - 1
            await asyncio.gather(*others, write("last"))
        elif ending == "read":
            assert len(memory) == 1
            assert (await memory.read(0, "late")).value == b"v"
        assert await late is False

    with redis_server(tmp_path) as port:
        run_with_memory(f"redis://127.0.0.1:{port}/0", scenario)
