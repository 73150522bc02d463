"""A program that computes a TTL for each lock does not accumulate sessions."""

import asyncio

from dss.client.locks import session_pool
from helpers.fakes.cluster import run_with_fake_cluster
from helpers.waiting import until


def open_sessions(fake):
    return fake.ops.count("session.create") - fake.ops.count("session.end")


async def cycle(client, ttl):
    async with client.lock(f"lock/{ttl}", ttl=ttl) as held:
        return held.session


def test_idle_sessions__end_unless_they_hold_a_lock_or_are_the_last(monkeypatch):
    async def scenario(fake, client):
        async with client.lock("held") as held:
            await asyncio.gather(*(cycle(client, ttl) for ttl in range(20, 70)))
            assert fake.ops.count("session.create") == 51
            busy = await cycle(client, 5)
            for _ in range(10):
                await asyncio.sleep(0.1)
                assert await cycle(client, 5) is busy
            assert open_sessions(fake) == 2
            held.check()
        await asyncio.sleep(1)
        assert open_sessions(fake) == len(client._locks.pool._shared) == 1

    monkeypatch.setattr(session_pool, "IDLE_S", 0.3, raising=False)
    run_with_fake_cluster(scenario)


def test_new_ttls_in_quick_succession__leave_a_bounded_number_of_sessions():
    async def scenario(fake, client):
        for ttl in range(20, 120):
            await cycle(client, ttl)
        await until(lambda: open_sessions(fake) == session_pool.UNUSED_SESSIONS_MAX + 1, 1)

    run_with_fake_cluster(scenario)


def test_session_ends_just_after_the_fast_path_chose_it__the_lock_gets_another(monkeypatch):
    async def scenario(fake, client):
        def end_and_return(_):
            client._locks.pool._end_if_unused(ending)
            return ending

        ending = await cycle(client, 5)
        monkeypatch.setattr(client._locks.pool, "only_session", end_and_return)
        assert await cycle(client, 5) is not ending

    run_with_fake_cluster(scenario)
