"""The HTTP API, and the requests behind the console's pages, beside the asyncio SDK or Redis."""

from typing import Any

import msgspec

from benchmarks.cluster import check_status
from benchmarks.survey import app, cache, locks, queues, tasks
from benchmarks.survey.rows import TTL_S, VALUE, Job, Step, Trial, job, rows_of

PAGE_ITEMS = 100


async def _request(t: Trial, method: str, url: str, body: Any = None, **query: Any) -> Any:
    data = None if body is None else msgspec.json.encode(body)
    headers = {"Content-Type": "application/json"}
    async with t.bed.http.request(method, url, data=data, params=query, headers=headers) as reply:
        return check_status(reply.status, msgspec.json.decode(await reply.read()), url)


def _api(t: Trial, role: str, route: str) -> str:
    return f"{t.bed.nodes.url(f'{role}-1')}/v1/{route}"


def _console(t: Trial, role: str, route: str) -> str:
    return f"{t.bed.nodes.url('cache-1')}/ui/api/roles/{role}/v1/{route}"


async def _post_queue(t: Trial, route: str, body: Any) -> Any:
    return await _request(t, "POST", _api(t, "queue", f"queues/{t.name}/{route}"), body)


async def session(t: Trial) -> str:
    return (
        t.prepared
        or (await _request(t, "POST", _api(t, "lock", "sessions"), {"ttl_ms": 60_000}))["session"]
    )


@job(prepare=session)
async def lock(t: Trial) -> int:
    async def cycle(name: str) -> int:
        url = _api(t, "lock", f"locks/{name}")
        holder = {"session": t.prepared}
        held = await _request(t, "POST", f"{url}/acquire", holder)
        await _request(t, "POST", f"{url}/release", holder | {"token": held["token"]})
        return 1

    return sum(await t.each(cycle, t.keys))


@job(prepare=queues.new_queue)
async def send(t: Trial) -> int:
    sent = await t.each(lambda _: _post_queue(t, "messages", {"body": queues.BODY}), t.keys)
    return len({response["id"] for response in sent})


@job(prepare=queues.new_queue)
async def send_many(t: Trial) -> int:
    sent = await _post_queue(t, "messages", {"messages": [{"body": queues.BODY}] * t.size})
    return sum(result["ok"] for result in sent["results"])


@job(prepare=queues.backlog)
async def receive(t: Trial) -> int:
    messages = (await _post_queue(t, "receive", {"max": t.size}))["messages"]
    acked = await _post_queue(t, "ack", {"receipts": [message["receipt"] for message in messages]})
    return sum(result["ok"] for result in acked["results"])


@job(prepare=queues.new_queue)
async def large_message(t: Trial) -> int:
    await _post_queue(t, "messages", {"body": "x" * t.size})
    [message] = (await _post_queue(t, "receive", {}))["messages"]
    await _post_queue(t, "ack", {"receipt": message["receipt"]})
    return len(message["body"])


@job(prepare=queues.dead_letters)
async def redrive(t: Trial) -> int:
    return (await _post_queue(t, "dead/redrive", {"all": True}))["count"]


@job(fixture=tasks.waiting_tasks)
async def status(t: Trial) -> int:
    url = _api(t, "queue", f"queues/{t.name}/tasks/status")
    statuses = await t.each(lambda task_id: _request(t, "GET", url, id=task_id), t.prepared)
    return sum(found["state"] == "waiting" for found in statuses)


@job(fixture=tasks.finished_tasks)
async def result(t: Trial) -> int:
    url = _api(t, "queue", f"queues/{app.QUEUE}/tasks/result")
    results = await t.each(lambda task_id: _request(t, "GET", url, id=task_id), t.prepared)
    return sum(VALUE in str(found) for found in results)


@job(prepare=tasks.waiting_tasks)
async def cancel(t: Trial) -> int:
    statuses = await t.each(lambda id: _post_queue(t, "tasks/cancel", {"id": id}), t.prepared)
    return sum("cancelled" in str(found) for found in statuses)


@job(fixture=cache.values)
async def get(t: Trial) -> int:
    async def read(key: str) -> str:
        async with t.bed.http.get(_api(t, "cache", f"cache/{key}")) as response:
            return await response.text()

    return (await t.each(read, t.keys)).count(VALUE)


@job()
async def put(t: Trial) -> int:
    urls = [_api(t, "cache", f"cache/{key}") for key in t.keys]
    stored = await t.each(lambda url: _request(t, "PUT", url, VALUE, ttl_ms=1_000 * TTL_S), urls)
    return sum("version" in response for response in stored)


@job(fixture=cache.values)
async def get_many(t: Trial) -> int:
    found = await _request(t, "POST", _api(t, "cache", "cache:get"), {"keys": t.keys})
    return sum(VALUE in item["value"] for item in found["results"])


@job()
async def set_many(t: Trial) -> int:
    items = [{"key": key, "value": VALUE, "ttl_ms": 1_000 * TTL_S} for key in t.keys]
    stored = await _request(t, "POST", _api(t, "cache", "cache:set"), {"items": items})
    return sum(result["ok"] for result in stored["results"])


def _listing(url_of: Any, role: str, route: str, fixture: Step, **query: str) -> Job:
    """Return a job that reads all pages of a listing. `route` and `query` are format strings."""
    field, cursor = ("keys", "after") if role == "cache" else ("items", "cursor")

    async def listing(t: Trial) -> int:
        url = url_of(t, role, route.format(t=t))
        arguments = {name: value.format(t=t) for name, value in query.items()}
        count = 0
        while True:
            page = await _request(t, "GET", url, limit=PAGE_ITEMS, **arguments)
            count += len(page[field])
            if not page.get("next"):
                return count
            arguments[cursor] = page["next"]

    return Job("", listing, fixture=fixture)


async def many_queues(t: Trial) -> None:
    await t.each(lambda name: t.dss.queue(name).create(), t.keys)


def _pages(url_of: Any) -> list[tuple[str, int, Job, Job]]:
    def listing(role: str, route: str, fixture: Step, **query: str) -> Job:
        return _listing(url_of, role, route, fixture, **query)

    async def timeline(t: Trial) -> int:
        url = url_of(t, "queue", f"queues/{app.QUEUE}/tasks/status")
        return len((await _request(t, "GET", url, id=t.prepared))["steps"])

    async def dead_reasons(t: Trial) -> int:
        page = await _request(t, "GET", url_of(t, "queue", f"queues/{t.name}/dead/reasons"))
        return sum(group["count"] for group in page["items"])

    async def preview(t: Trial) -> int:
        url = url_of(t, "queue", f"queues/{t.name}/preview")
        return sum((await _request(t, "GET", url, operation="purge"))["changed"].values())

    prefix = {"prefix": "{t.prefix}"}
    queue = "queues/{t.name}"
    dead = listing("queue", f"{queue}/dead", queues.dead_letters)
    history = listing("queue", f"{queue}/tasks/history", tasks.history)
    schedules = listing("queue", f"{queue}/schedules", tasks.schedules)
    return [
        ("lock list", 1, listing("lock", "locks", locks.held_locks, **prefix), queues.peek),
        ("queue list", 1, listing("queue", "queues", many_queues, **prefix), queues.peek),
        ("queue peek", 1, listing("queue", f"{queue}/messages", queues.backlog), queues.peek),
        ("queue dead letters", 10, dead, queues.list_dead),
        ("queue dead reasons", 10, job(fixture=queues.dead_letters)(dead_reasons), queues.stats),
        ("queue purge preview", 100, job(fixture=queues.backlog)(preview), queues.stats),
        ("task history", 10, history, tasks.list_history),
        ("schedule list", 5, schedules, tasks.list_schedules),
        ("workflow timeline", 1, job(fixture=tasks.long_run)(timeline), tasks.timeline),
        ("cache keys", 10, listing("cache", "cache:keys", cache.values, **prefix), cache.keys),
    ]


def _overview(role: str, route: str, field: str, **query: Any) -> Job:
    """Return a job that polls one of the console's summaries of the whole cluster."""

    async def poll(t: Trial) -> int:
        url = _console(t, role, route)
        return t.size * (field in await _request(t, "GET", url, **query))

    return Job("", poll, fixture=many_queues)


ROWS = [
    *rows_of(
        "http",
        ("lock", 1, lock, locks.redis_lock),
        ("queue send", 1, send, queues.xadd),
        ("queue send_many", 10, send_many, queues.send_many),
        ("queue receive, ack", 10, receive, queues.receive),
        ("queue message, bytes", 9_000, large_message, queues.large_message),
        ("queue redrive", 10, redrive, queues.redrive),
        ("task status", 1, status, tasks.status),
        ("task result", 1, result, tasks.result),
        ("task cancel", 1, cancel, tasks.cancel),
        ("cache get", 1, get, cache.redis_get),
        ("cache set", 1, put, cache.redis_set),
        ("cache get_many", 10, get_many, cache.get_many),
        ("cache set_many", 10, set_many, cache.set_many),
        *_pages(_api),
    ),
    *rows_of(
        "console",
        *_pages(_console),
        ("status", 1, _overview("any", "cluster", "nodes"), queues.stats),
        ("queue list, by age", 1, _overview("queue", "queues", "items", sort="age"), queues.peek),
        ("task workers", 1, _overview("queue", "queues:workers", "items"), queues.stats),
    ),
]
