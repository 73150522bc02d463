"""A store is adopted only if its installation has stopped, and the check disturbs no owner."""

import asyncio
import sqlite3
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing

import pytest
import redis

from dss.base.errors import Conflict
from dss.server.backing_store import challenge, open_store
from dss.server.backing_store.challenge import check_stopped
from dss.server.backing_store.ports import Stored, StoreUnavailable
from dss.server.backing_store.tenancy import UNMARKED, Marking, Tenancy
from dss.server.core.metadata.commands import InstallationId
from helpers.processes.backing_stores import redis_server, sentinel
from helpers.waiting import run, until

LIVE, DRILL = InstallationId("aaaa"), InstallationId("bbbb", is_restored=True)
DOCUMENTED_ACL = (
    "~dss:* +select +ping +time +info +role +config|get +script|load +evalsha "
    "+hmget +hset +del +persist +pexpire +scan +zadd +zrem +zrangebyscore"
)


@pytest.fixture(params=["sqlite", "redis", "sentinel"])
def url(request, tmp_path):
    with ExitStack() as stack:
        if request.param == "sqlite":
            yield f"sqlite://{tmp_path}/memory.db"
            return
        user = ("--user", "dss", "on", ">pw", *DOCUMENTED_ACL.split())
        port = stack.enter_context(redis_server(tmp_path, "--save", "", *user))
        if request.param == "redis":
            yield f"redis://dss:pw@127.0.0.1:{port}/0"
        else:
            port = stack.enter_context(sentinel(tmp_path, port))
            yield f"redis+sentinel://dss:pw@127.0.0.1:{port}/main/0"


@asynccontextmanager
async def installations(url, owner=LIVE):
    """Yield the owner's store, with one value, and that of another installation."""
    async with AsyncExitStack() as stack:
        live, drill = stores = [open_store(url, "test") for _ in range(2)]
        for store, own in zip(stores, (owner, DRILL), strict=True):
            store.tenancy.set_own(own)
            await store.start()
            stack.push_async_callback(store.stop)
        await until(lambda: is_usable(live))
        version = (await live.acquire_slots("live", 1, [0]))[0] + 1
        await live.write(0, "session", Stored(b"ann", version, "", 0))
        yield live, drill


async def is_usable(store):
    """Make the store check its mark, as the monitor of an idle node does every two seconds."""
    store.tenancy.check_at = 0.0
    try:
        await store.slot_owner(0)
    except StoreUnavailable:
        return False
    return True


async def start_challenge(store, mark):
    [holder] = store.mark_holders()
    task = asyncio.create_task(check_stopped([holder], mark))

    async def is_placed():
        return task.done() or (await holder.read()).token

    await until(is_placed)
    return task


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("owner", [LIVE, InstallationId()], ids=["with an id", "without"])
def test_owner_is_running__is_refused_and_no_other_node_claims_the_store(url, owner, monkeypatch):
    monkeypatch.setattr(challenge, "WAIT_S", 60)

    async def main():
        async with installations(url, owner) as (live, drill):
            task = await start_challenge(drill, owner.id or UNMARKED)
            assert not await is_usable(drill)
            assert await is_usable(live)
            with pytest.raises(Conflict, match="is running"):
                await task
            assert (await live.read(0, "session")).value == b"ann"
            assert (await is_usable(drill), live.tenancy.losses) == (False, 0)

    run(main())


@pytest.mark.parametrize("url", ["sqlite", "redis"], indirect=True)
def test_owner_is_of_an_earlier_release__sees_unclaimed_and_its_id_counts(url, monkeypatch):
    monkeypatch.setattr(challenge, "WAIT_S", 60)

    def answer():
        if url.startswith("sqlite"):
            path = url.removeprefix("sqlite://")
            with closing(sqlite3.connect(path, timeout=60)) as database, database:
                swap = (
                    "UPDATE meta SET value='aaaa' WHERE name='installation' AND value='unclaimed'"
                )
                assert database.execute(swap).rowcount == 1
            return
        with redis.Redis.from_url(url) as client:
            key = "dss:{test}:installation"
            assert client.hmget(key, "id") == [b"unclaimed"]
            swap = "redis.call('DEL', KEYS[1]) redis.call('HSET', KEYS[1], 'id', 'aaaa')"
            client.evalsha(client.script_load(swap), 1, key)

    async def main():
        async with installations(url) as (_, drill):
            task = await start_challenge(drill, LIVE.id)
            await asyncio.to_thread(answer)
            with pytest.raises(Conflict, match="is running"):
                await task

    run(main())


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("after_a_crash", [False, True])
def test_owner_has_stopped__the_check_passes_and_leaves_the_mark(url, after_a_crash, monkeypatch):
    monkeypatch.setattr(challenge, "WAIT_S", 0.1)

    async def main():
        async with installations(url) as (live, drill):
            await live.stop()
            await until(lambda: drill.tenancy.first_mark or is_usable(drill))
            [holder] = drill.mark_holders()
            if after_a_crash:
                assert await holder.swap(Marking(LIVE.id), Marking(LIVE.id, "abandoned"))
            assert not await check_stopped([holder], "cccc")
            assert await check_stopped([holder], LIVE.id)
            assert await holder.read() == Marking(LIVE.id)

    run(main())


@pytest.mark.parametrize("url", ["redis"], indirect=True)
@pytest.mark.parametrize("setting", [("min-replicas-to-write", 1), ("maxmemory", 1)])
def test_redis_refuses_writes__only_a_full_one_can_be_checked(url, setting, monkeypatch):
    monkeypatch.setattr(challenge, "WAIT_S", 0.1)

    async def main():
        async with installations(url) as (_, drill):
            with redis.Redis.from_url(url.replace("dss:pw@", "")) as client:
                client.config_set(*setting)
            if setting[0] == "maxmemory":
                assert await check_stopped(drill.mark_holders(), LIVE.id)
            else:
                with pytest.raises(Conflict, match=r"cannot check.*NOREPLICAS"):
                    await check_stopped(drill.mark_holders(), LIVE.id)

    run(main())


def test_node_runs_only_by_permission__does_not_deny_the_next_node_its_permission():
    node = Tenancy()
    node.adopted = LIVE.id
    assert not node.check(node.wanted(LIVE.id))
    assert not node.answers(Marking(LIVE.id, "token"))
    node.set_own(LIVE)
    assert node.answers(Marking(LIVE.id, "token"))
