"""Batches of a real backing store: their results, their size, and what goes first."""

import asyncio
import itertools
import random

import pytest
import redis

from dss.base.control_keys import SCHEDULES_PREFIX
from dss.server.backing_store.batching import OperationQueue
from dss.server.backing_store.ports import Stored, StoreUnknown
from dss.server.common import internal_limits
from helpers.processes.backing_stores import redis_server, run_with_memory, tampered
from helpers.waiting import run

LARGE = bytes(400_000)


@pytest.fixture
def redis_url(tmp_path):
    with redis_server(tmp_path) as port:
        yield f"redis://127.0.0.1:{port}/0"


@pytest.fixture(params=["sqlite", "redis"])
def url(request, tmp_path):
    is_file = request.param == "sqlite"
    return f"sqlite://{tmp_path}/memory.db" if is_file else request.getfixturevalue("redis_url")


async def acquire(memory, count):
    """Acquire the first slots, and return a source of versions."""
    return itertools.count(max((await memory.acquire_slots("me", 1, range(count))).values()) + 1)


def test_any_mix_of_operations_and_flushes__gives_the_results_of_a_dictionary(url):
    async def scenario(memory):
        versions, rng, model = await acquire(memory, 4), random.Random(1), {}
        for _ in range(25):
            if rng.random() < 0.2:
                with tampered(url) as outside:
                    outside.flush()
                model.clear()
            calls, expected, weights = [], [], [rng.random() ** 4 for _ in range(4)]
            for n in rng.sample(range(150), rng.choice((1, 9, 150))):
                slot, key = n % 4, f"key/{n}" if n % 20 else f"{SCHEDULES_PREFIX}{n}"
                [kind] = rng.choices(("read", "write", "delete", "heartbeat"), weights)
                if kind == "read":
                    calls.append(memory.read(slot, key))
                    expected.append(model.get(key))
                elif kind == "write":
                    expected.append(key in model)
                    expiry = rng.choice((0, memory.unix_ms() + 600_000))
                    model[key] = Stored(b"v" if n % 31 else LARGE, next(versions), "t", expiry)
                    calls.append(memory.write(slot, key, model[key]))
                elif kind == "delete":
                    calls.append(memory.delete(slot, key, next(versions)))
                    expected.append(model.pop(key, None) is not None)
                else:
                    calls.append(memory.fence(slot, "", next(versions)))
                    expected.append(None)
            assert await asyncio.gather(*calls) == expected

    run_with_memory(url, scenario)


def test_large_values__are_transferred_a_few_at_a_time_and_behind_heartbeats(url):
    async def scenario(memory):
        versions, keys = await acquire(memory, 2), list(map(str, range(20)))

        def write(key):
            return memory.write(1, key, Stored(LARGE, next(versions), "", 0))

        for start in (write, lambda key: memory.read(1, key)):
            transfers = list(map(start, keys))
            await memory.fence(0, "", next(versions))
            assert sum(each.done() for each in transfers) < len(keys) / 2
            results = await asyncio.gather(*transfers)
        assert all(each.value == LARGE for each in results)

    run_with_memory(url, scenario)


def test_heartbeat__overtakes_neither_its_own_slot_nor_an_acquisition():
    async def main():
        queue = OperationQueue(lambda: None)
        queue._ledger.on_acquired("me", 1, {1: 0, 2: 0})
        for n in range(internal_limits.MEMORY_BATCH_OPS_MAX):
            queue.delete(2, "other", n)
        queue.delete(1, "own", 1)
        queue.fence(1, "", 2)
        assert [each.key for each in queue.take()[:3]] == ["own", "", "other"]
        queue.acquire_slots("me", 1, [1])
        queue.fence(1, "", 3)
        assert [each.kind for each in queue.take()] == ["delete", "delete", "acquire", "fence"]

    run(main())


def test_one_script_serves_many_writes__and_a_malformed_key_fails_alone(redis_url):
    async def scenario(memory):
        versions = await acquire(memory, 1)
        client.set("dss:{test}:line:b", "not a hash")
        client.config_resetstat()
        writes = [memory.write(0, key, Stored(b"", next(versions), "", 0)) for key in "abc"]
        first, second, third = await asyncio.gather(*writes, return_exceptions=True)
        assert (first, type(second), third) == (False, StoreUnknown, False)
        assert client.info("commandstats")["cmdstat_evalsha"]["calls"] < len(writes)

    with redis.from_url(redis_url) as client:
        run_with_memory(redis_url, scenario)


def test_periodic_checks__find_each_damaged_slot_with_little_traffic(redis_url):
    async def scenario(memory):
        await acquire(memory, 64)
        client.delete("dss:{test}:slot:3")
        client.hincrby("dss:{test}:slot:5", "sequence", -1)
        client.hset("dss:{test}:slot:63", "owner", "other")
        client.config_resetstat()
        assert await memory.suspect_slots(range(64)) == [3, 5, 63]
        assert (await memory.usage()).used_bytes > 0
        stats = client.info("stats")
        assert stats["total_net_input_bytes"] + stats["total_net_output_bytes"] < 3_000
        client.script_flush()
        assert (await memory.usage()).used_bytes > 0

    with redis.from_url(redis_url) as client:
        run_with_memory(redis_url, scenario)
