"""The list of queues and the list of a queue's consumers, over HTTP."""

import asyncio

import aiohttp
import pytest

from dss.base.client_identity import identity_headers, this_process
from dss.server.core.queues.commands import Message, QueueSettings
from dss.server.observe.metrics import Registry
from dss.server.services.queues import metrics
from dss.server.services.queues.receive import consumers
from helpers.in_process.queue_servers import LONG_MS, run_with_queue_servers
from helpers.waiting import until


async def listed(setting, node=1, **query):
    async with setting.http.get(f"{setting.urls[node - 1]}/v1/queues", params=query) as response:
        return await response.json()


async def names(setting, node=1, **query):
    """Return the names on each page."""
    pages = []
    while True:
        page = await listed(setting, node, **query)
        pages.append([item["name"] for item in page["items"]])
        if page["next"] is None:
            return pages
        query["cursor"] = page["next"]


def advance(setting, monkeypatch, ms):
    now_ms = setting.world.now_ms
    monkeypatch.setattr(setting.world, "now_ms", lambda: now_ms() + ms)


async def fill(setting):
    """Create the queues a/0 to a/3 and b. Queue a/N has N ready messages and 3 - N dead letters."""
    service = setting.services[0]
    await service.put("b", QueueSettings(paused=True))
    for number in range(4):
        name = f"a/{number}"
        await service.put(name, QueueSettings(partitions=2))
        await service.send(name, [Message(b"1", key=str(key)) for key in range(3)])
        for _ in range(3 - number):
            [taken] = (await setting.post(f"a%2F{number}/receive", {}))[1]["messages"]
            await setting.post(f"a%2F{number}/reject", {"receipt": taken["receipt"]})


@pytest.mark.parametrize("replicas", [1, 3])
def test_list__pages_in_each_order(replicas):
    async def scenario(setting):
        await fill(setting)
        assert await names(setting, 2) == [["a/0", "a/1", "a/2", "a/3", "b"]]
        assert await names(setting, 2, prefix="a/", limit=2) == [["a/0", "a/1"], ["a/2", "a/3"]]
        by_ready = [["a/3", "a/2"], ["a/1", "a/0"], ["b"]]
        assert await names(setting, 2, sort="ready", limit=2) == by_ready
        assert await names(setting, 2, sort="dead", limit=3) == [
            ["a/0", "a/1", "a/2"],
            ["a/3", "b"],
        ]
        page = await listed(setting, 2, prefix="a/", sort="dead", limit=1)
        expected = {"sent": 3, "dead_lettered": 3, "acked": 0, "bytes": 3, "paused": False}
        assert page["total"] == 4
        assert expected.items() <= page["items"][0].items()
        assert (await listed(setting, 2, prefix="b"))["items"][0]["paused"]

    run_with_queue_servers(scenario, replication_factor=replicas)


def test_list_with_bad_query__names_the_field():
    async def scenario(setting):
        for field, value in (("limit", "0"), ("sort", "size"), ("cursor", "jobs")):
            problem = await listed(setting, **{"sort": "dead", field: value})
            assert (problem["status"], problem["field"]) == (422, field)

    run_with_queue_servers(scenario)


def test_age__counts_only_the_wait_for_a_consumer(monkeypatch):
    hour_ms = 3_600_000

    async def scenario(setting):
        for name, delay_ms in (("due", hour_ms), ("later", 9 * hour_ms), ("waiting", 0)):
            await setting.services[0].put(name, QueueSettings())
            await setting.post(f"{name}/messages", {"body": 1, "delay_ms": delay_ms})
        advance(setting, monkeypatch, hour_ms)
        await setting.post("waiting/messages", {"body": 2, "priority": 9})

        async def is_due():
            return (await setting.get("due/stats"))[1]["ready"]

        await until(is_due)
        waiting, due, later = (await listed(setting, sort="age"))["items"]
        assert [one["name"] for one in (waiting, due, later)] == ["waiting", "due", "later"]
        assert due["oldest_ready_age_ms"] < LONG_MS < hour_ms <= waiting["oldest_ready_age_ms"]
        assert later["oldest_ready_age_ms"] is None
        assert min(due["oldest_age_ms"], later["oldest_age_ms"]) >= hour_ms
        assert max(gauge(setting, "oldest_ready_age_seconds", "waiting")) >= 3_600
        assert gauge(setting, "oldest_ready_age_seconds", "later") == [0, 0, 0]

    run_with_queue_servers(scenario)


def gauge(setting, name, queue):
    """Return the gauge's value on each node."""
    values = []
    for service in setting.services:
        registry = Registry()
        metrics.register(registry, service)
        start = f'dss_queue_{name}{{queue="{queue}"}}'
        lines = registry.render().decode().splitlines()
        values += [float(line.split()[-1]) for line in lines if line.startswith(start)]
    return values


async def consumers_of(setting):
    return (await setting.get("jobs/consumers", node=3))[1]


async def until_total(setting, total):
    async def reached():
        return (await consumers_of(setting))["total"] == total

    await until(reached)


async def create_jobs(setting, count):
    await setting.services[0].put("jobs", QueueSettings())
    await setting.services[0].send("jobs", [Message(b"1")] * count)


def skip_seconds(monkeypatch, seconds):
    monotonic = consumers.monotonic
    monkeypatch.setattr(consumers, "monotonic", lambda: monotonic() + seconds)


def test_consumers__are_listed_from_all_nodes_until_they_disconnect():
    async def scenario(setting):
        await create_jobs(setting, 2)
        stream = await setting.stream(1)
        await stream.one("receive", queue="jobs", max=2)
        poll = asyncio.create_task(setting.post("jobs/receive", {"wait_ms": LONG_MS}, node=2))
        await until_total(setting, 2)
        fields = ("node", "protocol", "waiting", "received", "name")
        items = (await consumers_of(setting))["items"]
        assert sorted(tuple(one[field] for field in fields) for one in items) == [
            ("queue-1", "stream", False, 2, None),
            ("queue-2", "http", True, 0, None),
        ]
        assert all(one["address"].startswith("127.0.0.1:") for one in items)
        assert (await listed(setting, 3))["items"][0]["consumers"] == 2
        assert gauge(setting, "consumers", "jobs") == [1, 1, 0]
        await stream.ws.close()
        poll.cancel()
        await until_total(setting, 0)
        assert (await setting.get("nothing/consumers"))[0] == 404

    run_with_queue_servers(scenario)


def test_consumer__stays_listed_while_it_extends_and_not_once_it_is_idle(monkeypatch):
    async def scenario(setting):
        await create_jobs(setting, 1)
        stream = await setting.stream(1)
        [message] = (await stream.one("receive", queue="jobs"))[1]["messages"]
        lease = {"queue": "jobs", "receipt": message["receipt"]}
        for _ in range(2):
            await stream.one("extend", visibility_ms=600_000, **lease)
            skip_seconds(monkeypatch, 500)
            assert (await consumers_of(setting))["total"] == 1
        await stream.one("ack", **lease)
        assert (await consumers_of(setting))["total"] == 1
        skip_seconds(monkeypatch, consumers.IDLE_S)
        assert (await consumers_of(setting))["total"] == 0

    run_with_queue_servers(scenario)


def test_connections_of_one_client__count_as_one_named_consumer():
    async def scenario(setting):
        await create_jobs(setting, 2)
        async with aiohttp.ClientSession(headers=identity_headers("<b>wörker\n1")) as http:
            for url in setting.urls[:2]:
                async with http.post(f"{url}/v1/queues/jobs/receive", json={}) as response:
                    await response.read()
            [one] = (await consumers_of(setting))["items"]
            assert (one["name"], one["received"]) == ("<b>wörker\n1", 2)
            assert (await listed(setting))["items"][0]["consumers"] == 1

    run_with_queue_servers(scenario)


def test_consumer__is_working_until_any_of_its_connections_settles_or_its_lease_ends(monkeypatch):
    async def scenario(setting):
        async def state():
            [one] = (await consumers_of(setting))["items"]
            return one["process"], one["working"]

        await create_jobs(setting, 2)
        url, headers = f"{setting.urls[0]}/v1/queues/jobs", identity_headers("")
        async with aiohttp.ClientSession(headers=headers) as other:
            async with other.post(f"{url}/receive", json={}) as response:
                [taken] = (await response.json())["messages"]
            assert await state() == (this_process(), True)
            body = {"receipt": taken["receipt"]}
            async with setting.http.post(f"{url}/ack", json=body, headers=headers):
                assert await state() == (this_process(), False)
            async with other.post(f"{url}/receive", json={"visibility_ms": 20_000}):
                assert await state() == (this_process(), True)
            skip_seconds(monkeypatch, 20)
            assert await state() == (this_process(), False)

    run_with_queue_servers(scenario)


def test_http_client_that_connects_for_each_request__is_one_consumer(monkeypatch):
    monkeypatch.setattr(consumers, "RECONNECT_S", 600)

    async def scenario(setting):
        await create_jobs(setting, 3)
        url, close = f"{setting.urls[0]}/v1/queues/jobs/receive", {"Connection": "close"}
        for _ in range(3):
            async with setting.http.post(url, json={}, headers=close) as response:
                await response.read()
        assert [one["received"] for one in (await consumers_of(setting))["items"]] == [3]
        skip_seconds(monkeypatch, 600)
        assert (await consumers_of(setting))["total"] == 0

    run_with_queue_servers(scenario)


def test_consumers_beyond_the_limits__work_and_former_ones_make_room(monkeypatch):
    monkeypatch.setattr(consumers, "CONSUMERS_MAX", 3)
    monkeypatch.setattr(consumers, "LIST_ITEMS_MAX", 2)

    async def scenario(setting):
        await create_jobs(setting, 5)
        streams = [await setting.stream(1) for _ in range(4)]
        for stream in streams:
            assert (await stream.one("receive", queue="jobs"))[1]["messages"]
        found = await consumers_of(setting)
        assert (len(found["items"]), found["total"]) == (2, 3)
        skip_seconds(monkeypatch, consumers.IDLE_S)
        await streams[-1].one("receive", queue="jobs")
        assert (await consumers_of(setting))["total"] == 1

    run_with_queue_servers(scenario)


def test_consumers_with_a_refusing_or_unreachable_node__name_that_node():
    async def scenario(setting):
        await create_jobs(setting, 1)
        del setting.world.nodes["queue-1"].transport.calls[consumers.LIST.name]
        setting.world.link("queue-2", up=False)
        assert (await consumers_of(setting))["missing_nodes"] == ["queue-1", "queue-2"]

    run_with_queue_servers(scenario)
