"""The cache in both SDKs, beside redis-py with JSON values."""

from typing import Any

import msgspec

from benchmarks.survey.rows import TTL_S, VALUE, Trial, done, job, listed, rows_of

_encode = msgspec.json.encode
_decode = msgspec.json.decode


async def values(t: Trial) -> int:
    await done(t.cache.set_many(dict.fromkeys(t.keys, VALUE), ttl=TTL_S))
    return t.size  # A failed write raises.


async def redis_values(t: Trial) -> int:
    pipeline = t.redis.pipeline(transaction=False)
    for key in t.keys:
        pipeline.set(key, _encode(VALUE), ex=TTL_S)
    return sum(await done(pipeline.execute()))


set_many = job("SDK set_many")(values)
redis_set_many = job("Redis pipelined SET")(redis_values)


@job("SDK get", fixture=values)
async def get(t: Trial) -> int:
    return (await t.each(t.cache.get, t.keys)).count(VALUE)


@job("Redis GET", fixture=redis_values)
async def redis_get(t: Trial) -> int:
    return list(map(_decode, await t.each(t.redis.get, t.keys))).count(VALUE)


@job("SDK set")
async def set_each(t: Trial) -> int:
    return sum(map(bool, await t.each(lambda key: t.cache.set(key, VALUE, ttl=TTL_S), t.keys)))


@job("Redis SET")
async def redis_set(t: Trial) -> int:
    return sum(await t.each(lambda key: t.redis.set(key, _encode(VALUE), ex=TTL_S), t.keys))


@job("SDK get_many", fixture=values)
async def get_many(t: Trial) -> int:
    return len(await done(t.cache.get_many(t.keys)))


@job("Redis MGET", fixture=redis_values)
async def redis_get_many(t: Trial) -> int:
    return list(map(_decode, await done(t.redis.mget(t.keys)))).count(VALUE)


@job()
async def large_value(t: Trial) -> int:
    await done(t.cache.set(t.name, "x" * t.size))
    return len(await done(t.cache.get(t.name)))


@job("Redis SET, GET")
async def redis_large_value(t: Trial) -> int:
    await done(t.redis.set(t.name, _encode("x" * t.size)))
    return len(_decode(await done(t.redis.get(t.name))))


@job("SDK incr")
async def incr(t: Trial) -> int:
    return len(set(await t.each(t.cache.incr, [t.name] * t.size)))


@job("Redis INCR")
async def redis_incr(t: Trial) -> int:
    return len(set(await t.each(t.redis.incr, [t.name] * t.size)))


@job(fixture=values)
async def touch(t: Trial) -> int:
    return sum(await t.each(lambda key: t.cache.touch(key, TTL_S), t.keys))


@job("Redis EXPIRE", fixture=redis_values)
async def redis_touch(t: Trial) -> int:
    return sum(await t.each(lambda key: t.redis.expire(key, TTL_S), t.keys))


async def _load_each(t: Trial, **options: Any) -> int:
    async def load() -> str:
        return VALUE

    loader = load if t.is_async else lambda: VALUE
    found = await t.each(lambda key: t.cache.get_or_load(key, loader, ttl=TTL_S, **options), t.keys)
    return found.count(VALUE)


async def _delete(t: Trial) -> int:
    return await done(t.cache.delete_many(t.keys))


async def _redis_delete(t: Trial) -> int:
    return await done(t.redis.delete(*t.keys))


load_hit = job(fixture=values)(_load_each)
load_miss = job(prepare=_delete)(_load_each)
delete_many = job("SDK delete_many", prepare=values)(_delete)
redis_delete_many = job("Redis DEL", prepare=redis_values)(_redis_delete)


@job("Redis GET, SET", prepare=_redis_delete)
async def redis_load(t: Trial) -> int:
    missing = (await t.each(t.redis.get, t.keys)).count(None)
    return min(missing, await redis_set.run(t))


async def tagged_values(t: Trial) -> None:
    await t.cache.set_many(dict.fromkeys(t.keys, VALUE), ttl=TTL_S, tags=[t.name])


@job("SDK keys", fixture=values)
async def keys(t: Trial) -> int:
    return len(await listed(t.cache.keys(t.prefix)))


@job("Redis SCAN", fixture=redis_values)
async def redis_keys(t: Trial) -> int:
    return len(set(await listed(t.redis.scan_iter(f"{t.prefix}*", count=1_000))))


@job("SDK delete_prefix", prepare=values)
async def delete_prefix(t: Trial) -> int:
    return await done(t.cache.delete_prefix(t.prefix))


@job("Redis SCAN, DEL", prepare=redis_values)
async def redis_delete_prefix(t: Trial) -> int:
    found = await listed(t.redis.scan_iter(f"{t.prefix}*", count=1_000))
    return await done(t.redis.delete(*found))


ROWS = rows_of(
    "asyncio blocking",
    ("cache get", 1, get, redis_get),
    ("cache get, tagged", 1, get._replace(fixture=tagged_values), get),
    ("cache set", 1, set_each, redis_set),
    ("cache get_many", 10, get_many, redis_get_many),
    ("cache set_many", 10, set_many, redis_set_many),
    ("cache delete_many", 10, delete_many, redis_delete_many),
    ("cache value, bytes", 9_000, large_value, redis_large_value),
    ("cache incr", 1, incr, redis_incr),
    ("cache touch", 1, touch, redis_touch),
    ("cache get_or_load, hit", 1, load_hit, get),
    ("cache get_or_load, miss", 1, load_miss, redis_load),
    ("cache keys", 10, keys, redis_keys),
    ("cache delete_prefix", 10, delete_prefix, redis_delete_prefix),
)
