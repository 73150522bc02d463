"""Control state in a backing store that evicts, or is full."""

import asyncio
import itertools

import pytest
import redis

from dss.base import limits
from dss.server.backing_store.ports import Stored, StoreFull, Usage
from dss.server.backing_store.redis import store as redis_memory
from dss.server.backing_store.redis.scripts import MEMORY_CONTROL_RESERVE_BYTES
from helpers.processes.backing_stores import redis_server, run_with_memory
from helpers.waiting import until

REVOKED = "celery/revoked/1"


async def writer(memory):
    versions = itertools.count((await memory.acquire_slots("me", 1, [0]))[0] + 1)

    def write(key, size=1, ttl_ms=600_000):
        if size is None:
            return memory.delete(0, key, next(versions))
        expiry = memory.unix_ms() + ttl_ms if ttl_ms else 0
        return memory.write(0, key, Stored(bytes(size), next(versions), "", expiry))

    return write


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("kind", ["redis", "sqlite"])
def test_pages_fill_the_store__they_evict_no_control_state(tmp_path, kind):
    async def scenario(memory):
        write = await writer(memory)
        keys = [f"celery/revoked/{n}" for n in range(20)]
        await asyncio.gather(*map(write, keys))
        for n in range(200):
            await write(f"page/{n}", 100_000)
        assert None in await asyncio.gather(*(memory.read(0, f"page/{n}") for n in range(0, 99, 9)))
        assert all([await memory.read(0, key) for key in keys])
        usage = await memory.usage()
        assert (usage.limit_bytes, usage.evicts) == (6 * limits.MIB, True)
        assert usage.used_bytes > limits.MIB

    if kind == "sqlite":
        run_with_memory(f"sqlite://{tmp_path}/memory.db?max_mib=6", scenario)
        return
    with redis_server(tmp_path, "--maxmemory", "6mb", "--maxmemory-policy", "volatile-lru") as port:
        run_with_memory(f"redis://127.0.0.1:{port}", scenario)


def test_control_state_expires_or_is_deleted__nothing_remains(tmp_path, monkeypatch):
    monkeypatch.setattr(redis_memory, "SWEEP_EVERY_S", 0.0)

    async def scenario(memory):
        write = await writer(memory)
        await write("celery/revoked/kept", ttl_ms=1)
        await write("celery/revoked/kept", ttl_ms=0)
        await write("celery/revoked/deleted")
        await write("celery/revoked/deleted", None)
        await write(REVOKED, ttl_ms=1)

        async def is_swept():
            return await memory.read(0, REVOKED) is None

        await until(is_swept)
        names = {key.removeprefix(b"dss:{test}:") for key in client.scan_iter()}
        assert names == {b"installation", b"slot:0", b"line:celery/revoked/kept"}

    with redis_server(tmp_path) as port, redis.Redis(port=port) as client:
        run_with_memory(f"redis://127.0.0.1:{port}", scenario)


def test_redis_is_full__control_state_fits_until_the_reserve_is_used_up(tmp_path):
    async def scenario(memory):
        write = await writer(memory)
        client.config_set("maxmemory", 1)
        with pytest.raises(StoreFull):
            await write("page")
        await write(REVOKED)
        assert memory.writes_refused == 1
        with pytest.raises(StoreFull):
            await write(REVOKED, MEMORY_CONTROL_RESERVE_BYTES)
        assert (await memory.read(0, REVOKED)).value == b"\0"

    with redis_server(tmp_path) as port, redis.Redis(port=port) as client:
        if client.info()["redis_version"] < "7":
            pytest.skip("not applicable: Redis 6 has no script flags")
        run_with_memory(f"redis://127.0.0.1:{port}", scenario)


def test_user_lacks_sorted_sets_and_info__control_state_gets_a_redis_ttl(tmp_path):
    async def scenario(memory):
        await (await writer(memory))(REVOKED)
        assert client.ttl(f"dss:{{test}}:line:{REVOKED}") > 0
        assert await memory.usage() == Usage(0, 0, evicts=False)
        assert "+zadd" in memory.warnings()[-1]

    policy = ("--maxmemory-policy", "volatile-lru")
    with redis_server(tmp_path, *policy) as port, redis.Redis(port=port) as client:
        client.execute_command("ACL SETUSER dss on nopass ~* +@all -@sortedset -info")
        run_with_memory(f"redis://dss:any@127.0.0.1:{port}", scenario)
