"""Queues in both SDKs, beside Redis Streams or the plain operation that a feature builds on."""

from collections.abc import Callable
from typing import Any
from uuid import uuid4

import msgspec

from benchmarks.survey.rows import TTL_S, VALUE, WAIT_S, Job, Trial, done, job, listed, rows_of
from dss.client import NewMessage

BODY = {"order": 42, "note": VALUE}
GROUP = "survey"


async def new_queue(t: Trial) -> None:
    await done(t.queue.create())


async def backlog(t: Trial) -> None:
    await done(t.queue.create())
    await done(t.queue.send_many([BODY] * t.size))


async def receive_all(t: Trial) -> list[Any]:
    messages: list[Any] = []
    while len(messages) < t.size:
        received = await done(t.queue.receive(t.size - len(messages), wait=WAIT_S))
        if not received:
            break
        messages += received
    return messages


async def dead_letters(t: Trial) -> None:
    """Create dead letters, from the messages of the previous redrive if there was one."""
    await done(t.queue.create())
    missing = t.size - (await done(t.queue.stats()))["ready"]
    await done(t.queue.send_many([BODY] * missing))
    await done(t.queue.reject(*await receive_all(t), reason="declined"))


async def stream(t: Trial) -> None:
    await done(t.redis.delete(t.name))
    await done(t.redis.xgroup_create(t.name, GROUP, id="0", mkstream=True))


async def _xadd_many(t: Trial) -> list[bytes]:
    pipeline = t.redis.pipeline(transaction=False)
    for _ in range(t.size):
        pipeline.xadd(t.name, {"body": msgspec.json.encode(BODY)})
    return await done(pipeline.execute())


async def stream_backlog(t: Trial) -> list[bytes]:
    await stream(t)
    return await _xadd_many(t)


def _sends(title: str, options: Callable[[], dict[str, Any]]) -> Job:
    async def sends(t: Trial) -> int:
        return len(set(await t.each(lambda _: t.queue.send(BODY, **options()), t.keys)))

    return Job(title, sends, new_queue)


send = _sends("SDK send", dict)
send_delayed = _sends("", lambda: {"delay": TTL_S})
send_dedup = _sends("", lambda: {"dedup_id": uuid4().hex})
send_unique = _sends("", lambda: {"unique_id": uuid4().hex})


@job("Redis XADD", prepare=stream)
async def xadd(t: Trial) -> int:
    ids = await t.each(lambda _: t.redis.xadd(t.name, {"body": msgspec.json.encode(BODY)}), t.keys)
    return len(set(ids))


@job("SDK send_many", prepare=new_queue)
async def send_many(t: Trial) -> int:
    return len(await done(t.queue.send_many([BODY] * t.size)))


@job("Redis pipelined XADD", prepare=stream)
async def xadd_many(t: Trial) -> int:
    return len(await _xadd_many(t))


@job("SDK receive, ack", prepare=backlog)
async def receive(t: Trial) -> int:
    return len(await done(t.queue.ack(*await receive_all(t))))


async def _read_group(t: Trial) -> list[Any]:
    response = await done(t.redis.xreadgroup(GROUP, "reader", {t.name: ">"}, count=t.size))
    [(_, entries)] = response
    await done(t.redis.xack(t.name, GROUP, *(entry_id for entry_id, _ in entries)))
    return [msgspec.json.decode(fields[b"body"]) for _, fields in entries]


@job("Redis XREADGROUP, XACK", prepare=stream_backlog)
async def xreadgroup(t: Trial) -> int:
    return (await _read_group(t)).count(BODY)


@job(prepare=backlog)
async def consume(t: Trial) -> int:
    if t.is_async:
        async with t.queue.consume() as consumer:
            messages = aiter(consumer)
            return [(await anext(messages)).body for _ in range(t.size)].count(BODY)
    with t.queue.consume() as consumer:
        messages = iter(consumer)
        return [next(messages).body for _ in range(t.size)].count(BODY)


async def ordered_backlog(t: Trial) -> None:
    await done(t.queue.create(ordered=True))
    await done(t.queue.send_many(NewMessage(BODY, key=key) for key in t.keys))


@job("SDK send, receive, ack", prepare=new_queue)
async def large_message(t: Trial) -> int:
    await done(t.queue.send("x" * t.size))
    [message] = await done(t.queue.receive(wait=WAIT_S))
    await done(t.queue.ack(message))
    return len(message.body)


@job("Redis XADD, XREADGROUP, XACK", prepare=stream)
async def large_entry(t: Trial) -> int:
    await done(t.redis.xadd(t.name, {"body": msgspec.json.encode("x" * t.size)}))
    [body] = await _read_group(t)
    return len(body)


@job("SDK peek", fixture=backlog)
async def peek(t: Trial) -> int:
    return len(await done(t.queue.peek(t.size)))


@job("Redis XRANGE", fixture=stream_backlog)
async def xrange(t: Trial) -> int:
    entries = await done(t.redis.xrange(t.name))
    return [msgspec.json.decode(fields[b"body"]) for _, fields in entries].count(BODY)


@job("SDK stats", fixture=backlog)
async def stats(t: Trial) -> int:
    return (await done(t.queue.stats()))["ready"]


@job("Redis XINFO", fixture=stream_backlog)
async def xinfo(t: Trial) -> int:
    return (await done(t.redis.xinfo_stream(t.name)))["length"]


@job("SDK purge", prepare=backlog)
async def purge(t: Trial) -> int:
    return await done(t.queue.purge())


@job("Redis XTRIM", prepare=stream_backlog)
async def xtrim(t: Trial) -> int:
    return await done(t.redis.xtrim(t.name, maxlen=0, approximate=False))


@job(prepare=backlog)
async def reject(t: Trial) -> int:
    return len(await done(t.queue.reject(*await receive_all(t), reason="declined")))


@job("SDK dead_letters", fixture=dead_letters)
async def list_dead(t: Trial) -> int:
    return len(await listed(t.queue.dead_letters()))


@job("SDK redrive", prepare=dead_letters)
async def redrive(t: Trial) -> int:
    return await done(t.queue.redrive())


async def sent_ids(t: Trial) -> list[str]:
    await done(t.queue.create())
    return [result.id for result in await done(t.queue.send_many([BODY] * t.size))]


@job("SDK withdraw", prepare=sent_ids)
async def withdraw(t: Trial) -> int:
    return len(await done(t.queue.withdraw(*t.prepared)))


@job("Redis XDEL", prepare=stream_backlog)
async def xdel(t: Trial) -> int:
    return await done(t.redis.xdel(t.name, *t.prepared))


ROWS = rows_of(
    "asyncio blocking",
    ("queue send", 1, send, xadd),
    ("queue send_many", 10, send_many, xadd_many),
    ("queue receive, ack", 10, receive, xreadgroup),
    ("queue receive, ordered", 10, receive._replace(prepare=ordered_backlog), receive),
    ("queue consume", 10, consume, xreadgroup),
    ("queue message, bytes", 9_000, large_message, large_entry),
    ("queue peek", 1, peek, xrange),
    ("queue stats", 100, stats, xinfo),
    ("queue purge", 10, purge, xtrim),
    ("queue withdraw", 10, withdraw, xdel),
    ("queue reject", 10, reject, receive),
    ("queue dead letters", 10, list_dead, xrange),
    ("queue redrive", 10, redrive, send_many),
) + rows_of(
    "asyncio",
    ("queue send, delayed", 1, send_delayed, send),
    ("queue send, dedup_id", 1, send_dedup, send),
    ("queue send, unique_id", 1, send_unique, send),
)
