"""Locks, semaphores and elections in both SDKs. The large input is 100 names."""

import asyncio
from collections.abc import Callable
from contextlib import aclosing
from typing import Any

from benchmarks.survey.rows import TTL_S, WAIT_S, Job, Trial, done, job, rows_of


async def _cycle(handle: Any) -> bool:
    held = await done(handle.acquire())
    await done(handle.release())
    return bool(held)


def _cycles(title: str, handle_of: Callable[[Trial, str], Any]) -> Job:
    async def cycles(t: Trial) -> int:
        return sum(await t.each(lambda name: _cycle(handle_of(t, name)), t.keys))

    return Job(title, cycles)


lock = _cycles("SDK lock", lambda t, name: t.dss.lock(name))
redis_lock = _cycles("Redis lock", lambda t, name: t.redis.lock(name, timeout=10))
shared = _cycles("", lambda t, name: t.dss.rwlock(name).read())
semaphore = _cycles("", lambda t, name: t.dss.semaphore(name, limit=3))


@job()
async def lock_set(t: Trial) -> int:
    groups = [t.keys[start : start + 10] for start in range(0, t.size, 10)]
    cycled = await t.each(lambda names: _cycle(t.dss.locks(names)), groups)
    return sum(len(names) for names, is_held in zip(groups, cycled, strict=True) if is_held)


@job()
async def hand_off(t: Trial) -> int:
    return sum(await t.each(lambda _: _cycle(t.dss.lock(t.name, wait=WAIT_S)), t.keys))


@job("SDK lock, in turn")
async def locks_in_turn(t: Trial) -> int:
    return sum([await _cycle(t.dss.lock(name)) for name in t.keys])


@job()
async def elect(t: Trial) -> int:
    async def term(name: str) -> bool:
        election = t.dss.election(name)
        held = await done(election.campaign())
        await done(election.resign())
        return held.token > 0

    return sum(await t.each(term, t.keys))


@job()
async def observe(t: Trial) -> int:
    """Elect a leader again and again, and wait until an observer has seen each change."""
    election = t.dss.election(t.name)
    seen = 0
    async with asyncio.timeout(WAIT_S), aclosing(election.observe()) as leaders:
        await anext(leaders)
        for _ in range(t.size):
            async with election as held:
                seen += (await anext(leaders)).token == held.token
            await anext(leaders)
    return seen


async def held_locks(t: Trial) -> None:
    await t.each(lambda name: t.dss.lock(name, ttl=TTL_S).acquire(), t.keys)


@job(fixture=held_locks)
async def leader(t: Trial) -> int:
    return sum(map(bool, await t.each(lambda name: t.dss.election(name).leader(), t.keys)))


async def redis_keys(t: Trial) -> None:
    await done(t.redis.mset(dict.fromkeys(t.keys, "x")))


@job("Redis GET", fixture=redis_keys)
async def redis_owner(t: Trial) -> int:
    return (await t.each(t.redis.get, t.keys)).count(b"x")


ROWS = [
    *rows_of(
        "asyncio blocking",
        ("lock", 1, lock, redis_lock),
        ("lock, sets of 10", 1, lock_set, lock),
        ("lock semaphore", 1, semaphore, lock),
        ("election", 1, elect, lock),
        ("election leader", 1, leader, redis_owner),
    ),
    *rows_of(
        "asyncio",
        ("lock, shared", 1, shared, lock),
        ("lock hand-off", 1, hand_off, locks_in_turn),
        ("election observe", 1, observe, locks_in_turn),
    ),
]
