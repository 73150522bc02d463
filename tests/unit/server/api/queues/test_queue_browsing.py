"""Browsing messages, and grouping, filtering and redriving dead letters, over HTTP."""

import itertools
from urllib.parse import urlencode

import pytest

from dss.base.ids import partition_group
from dss.server.core.queues import index, search
from dss.server.core.queues.commands import Message, QueueSettings
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.receipts import parse_id, receipt
from dss.server.services.queues.admin import dead_letters as letters
from dss.server.services.queues.admin import peek, selections
from helpers.in_process.queue_servers import LONG_MS, run_with_queue_servers

REASONS = ["order 1 not found", "timeout", "order 22 not found", "", "order 333 not found"] * 3

in_each_layout = pytest.mark.parametrize(("replicas", "partitions"), [(3, 1), (1, 4)])


@pytest.fixture(autouse=True)
def short_steps(monkeypatch):
    """Make a few messages fill several blocks, and a search of them take several requests."""
    monkeypatch.setattr(index, "BLOCK_ROWS", 4)
    monkeypatch.setattr(search, "STEP_EFFORT", 1)
    monkeypatch.setattr(peek, "STEPS_MAX", 1)
    monkeypatch.setattr(letters, "BATCH_ITEMS_MAX", 2)
    monkeypatch.setattr(selections, "LEADER_RETRY_S", 0.001)


async def get(setting, path, **query):
    return (await setting.get(f"{path}?{urlencode(query)}", node=2))[1]


async def pages(setting, path, **query):
    found = []
    while True:
        page = await get(setting, path, **query)
        found.append(page["items"])
        if page["next"] is None:
            return found
        assert page["next"] != query.get("cursor")
        query["cursor"] = page["next"]


async def bodies(setting, path, **query):
    return sorted(one["body"] for page in await pages(setting, path, **query) for one in page)


async def send(setting, count, queue="jobs", delayed=(), **settings):
    """Create the queue, and send it the numbers below `count`."""
    await setting.services[0].put(queue, QueueSettings(**settings))
    messages = [
        Message(b"%d" % n, key=str(n), delay_ms=LONG_MS * (n in delayed)) for n in range(count)
    ]
    await setting.services[0].send(queue, messages)


async def reject_ready(setting, queue="jobs"):
    """Reject each ready message N with REASONS[N]."""
    service = setting.services[0]
    while leased := await service.receive(queue, 100, 0, None):
        for one in leased:
            taken = one.delivered
            text = receipt(one.partition, taken.sequence, taken.receipt_number)
            await service.settlements.reject(queue, [text], REASONS[int(taken.body)])


def numbers(wanted):
    return [number for number, reason in enumerate(REASONS) if wanted in reason]


def refuse_searches(setting, *nodes):
    for node in nodes:
        for method in (peek.SEARCH.name, letters.REASONS.name, letters.SELECT.name):
            del setting.world.nodes[node].transport.calls[method]


@in_each_layout
@pytest.mark.parametrize("newest", ["false", "true"])
def test_messages__are_paged_once_each_and_filtered_by_state_or_id(replicas, partitions, newest):
    async def scenario(setting):
        await send(setting, 30, delayed=(3, 28), partitions=partitions)
        [leased] = (await setting.post("jobs/receive", {}))[1]["messages"]
        path, query = "jobs/messages", {"newest": newest, "limit": 7}
        found = await pages(setting, path, **query)
        assert sorted(one["body"] for page in found for one in page) == list(range(30))
        if partitions == 1:
            oldest_first = found[::-1] if newest == "true" else found
            assert [one["body"] for page in oldest_first for one in page] == list(range(30))
        assert await bodies(setting, path, state="delayed", **query) == [3, 28]
        assert await bodies(setting, path, state="leased", **query) == [leased["body"]]
        assert len(await bodies(setting, path, state="ready", **query)) == 27
        assert await bodies(setting, path, id=leased["id"], **query) == [leased["body"]]
        assert await bodies(setting, path, id=leased["id"], state="ready", **query) == []
        assert await bodies(setting, path, id="999-1", **query) == []

    run_with_queue_servers(scenario, replication_factor=replicas)


def test_search_without_a_match__stops_after_its_steps_and_returns_a_cursor():
    async def scenario(setting):
        await send(setting, 30, delayed=(29,))
        found = await pages(setting, "jobs/messages", state="delayed")
        assert [len(page) for page in found] == [0, 0, 0, 1]

    run_with_queue_servers(scenario)


def test_long_bodies__are_replaced_by_a_preview():
    async def scenario(setting):
        await setting.services[0].put("jobs", QueueSettings())
        sent = [Message(b"1234"), Message('"ääää"'.encode()), Message(b"ab\xffcdef", base64=True)]
        await setting.services[0].send("jobs", sent)
        items = (await get(setting, "jobs/messages", body_bytes_max=4))["items"]
        assert [{name: one[name] for name in one if "body" in name} for one in items] == [
            {"body": 1234},
            {"body_preview": '"ä', "body_size": 10},
            {"body_preview": "ab\ufffdc", "body_size": 7, "body_binary": True},
        ]

    run_with_queue_servers(scenario)


@in_each_layout
def test_dead_letters__are_grouped_and_each_match_selects_its_group(replicas, partitions):
    async def scenario(setting):
        await send(setting, 14, partitions=partitions)
        await reject_ready(setting)
        groups = (await get(setting, "jobs/dead/reasons"))["items"]
        assert [(one["cause"], one["count"]) for one in groups] == [
            ("rejected", n) for n in (8, 3, 3)
        ]
        by_reason = {one["reason"]: one for one in groups}
        assert by_reason.keys() == {"order * not found", "timeout", None}
        orders = by_reason["order * not found"]
        assert orders["example"] in REASONS
        assert (
            await bodies(setting, "jobs/dead", limit=3, **orders["match"]) == numbers("order")[:8]
        )
        assert await bodies(setting, "jobs/dead", **by_reason[None]["match"]) == [3, 8, 13]
        assert await bodies(setting, "jobs/dead", reason="") == [3, 8, 13]
        assert await bodies(setting, "jobs/dead", reason="timeout", cause="rejected") == [1, 6, 11]
        assert await bodies(setting, "jobs/dead", contains="22") == [2, 7, 12]
        assert await bodies(setting, "jobs/dead", cause="nacked") == []
        [letter] = (await get(setting, "jobs/dead", limit=1))["items"]
        assert await bodies(setting, "jobs/dead", id=letter["id"]) == [letter["body"]]
        assert (await get(setting, "jobs/dead/reasons", limit=1))["other"] == 6

        _, redriven = await setting.post("jobs/dead/redrive", {"match": orders["match"]})
        _, dropped = await setting.post("jobs/dead/drop", {"match": {"contains": "time"}})
        assert (redriven, dropped) == ({"count": 8}, {"count": 3})
        assert await bodies(setting, "jobs/messages") == numbers("order")[:8]
        left = await get(setting, "jobs/dead/reasons")
        assert left == {"items": [by_reason[None]], "other": 0}

    run_with_queue_servers(scenario, replication_factor=replicas)


def test_drop_of_a_match__spares_the_letters_that_die_meanwhile(monkeypatch):
    async def scenario(setting):
        await send(setting, 15)
        await reject_ready(setting)
        [spared] = [one for page in await pages(setting, "jobs/dead") for one in page][12:13]
        await setting.post("jobs/dead/redrive", {"ids": [spared["id"]]})
        service, now_ms = setting.services[0], setting.world.now_ms
        run_on_batch = service.management._run_on_batch

        async def reject_first(batch, command):
            monkeypatch.setattr(setting.world, "now_ms", lambda: now_ms() + 1)
            await reject_ready(setting)
            return await run_on_batch(batch, command)

        monkeypatch.setattr(service.management, "_run_on_batch", reject_first)
        _, dropped = await setting.post("jobs/dead/drop", {"match": {"cause": "rejected"}})
        assert dropped == {"count": 14}
        assert await bodies(setting, "jobs/dead") == [spared["body"]]

    run_with_queue_servers(scenario)


@pytest.mark.parametrize("replicas", [1, 3])
def test_messages_in_a_dead_letter_queue__are_grouped_and_selected_by_source(replicas):
    async def scenario(setting):
        await send(setting, 1, "failed")
        for queue, count in (("jobs", 10), ("mails", 2)):
            await send(setting, count, queue, dead_letter_queue="failed")
            await reject_ready(setting, queue)
        everything = await get(setting, "failed/dead/reasons")
        assert (sum(one["count"] for one in everything["items"]), everything["other"]) == (12, 0)
        orders, *others = (await get(setting, "failed/dead/reasons", source="jobs"))["items"]
        assert (orders["reason"], orders["count"], len(others)) == ("order * not found", 6, 2)
        assert await bodies(setting, "failed/dead") == []
        found = await pages(setting, "failed/dead", source="mails", contains="time")
        [letter] = [one for page in found for one in page]
        assert (letter["source"], letter["cause"], letter["reason"]) == (
            "mails",
            "rejected",
            "timeout",
        )

        _, redriven = await setting.post("failed/dead/redrive", {"match": orders["match"]})
        _, dropped = await setting.post("failed/dead/drop", {"match": {"source": "mails"}})
        assert (redriven, dropped) == ({"count": 6}, {"count": 2})
        assert await bodies(setting, "jobs/messages") == [0, 2, 4, 5, 7, 9]
        assert await bodies(setting, "failed/messages") == [0, 1, 3, 6, 8]

    run_with_queue_servers(scenario, replication_factor=replicas)


def test_leaders_that_refuse__are_replaced_by_the_local_replicas():
    async def scenario(setting):
        await send(setting, 15, partitions=8)
        await reject_ready(setting)
        refuse_searches(setting, "queue-1", "queue-3")
        assert await bodies(setting, "jobs/dead", limit=4) == list(range(15))
        assert await bodies(setting, "jobs/dead", contains="order") == numbers("order")
        assert (await get(setting, "jobs/dead/reasons"))["items"][0]["count"] == 9

    run_with_queue_servers(scenario)


@pytest.mark.parametrize("leader", ["refusing", "deposed"])
def test_stale_replica__never_selects_what_to_drop(monkeypatch, leader):
    monkeypatch.setattr(letters, "LEADER_WAIT_S", 0)

    async def scenario(setting):
        await send(setting, 2)
        await reject_ready(setting)
        [letter] = (await get(setting, "jobs/dead", reason="timeout"))["items"]
        partition, _ = parse_id(letter["id"])
        setting.world.lead(partition_group(partition), "queue-1")
        partitions = setting.services[1].partitions
        stale = QueueMachine(partition)
        stale.restore(partitions.machines[partition].snapshot())
        await setting.post("jobs/dead/redrive", {"ids": [letter["id"]]})
        [taken] = (await setting.post("jobs/receive", {}))[1]["messages"]
        await setting.post("jobs/reject", {"receipt": taken["receipt"], "reason": "keep this"})
        partitions.machines[partition] = stale
        if leader == "refusing":
            refuse_searches(setting, "queue-1")
        else:
            partitions.led.append(partition)
        result = await setting.post("jobs/dead/drop", {"match": {"reason": "timeout"}}, node=2)
        assert (await setting.get("jobs/stats"))[1]["dead"] == 2
        assert result == (200, {"count": 0}) if leader == "deposed" else result[0] == 503

    run_with_queue_servers(scenario)


@in_each_layout
def test_election_during_a_drop_of_spilled_letters__drops_exactly_the_matches(
    monkeypatch, replicas, partitions
):
    async def scenario(setting):
        world, service = setting.world, setting.services[0]
        world.spills = True
        await send(setting, 15, partitions=partitions)
        await reject_ready(setting)
        run_on_batch, turns = service.management._run_on_batch, itertools.count()

        def elect():
            turn = next(turns)
            for number in world.queue_groups():
                members = list(world.groups[number].machines)
                world.lead(number, members[turn % len(members)])

        async def lose_leaders_afterwards(batch, command):
            count = await run_on_batch(batch, command)
            world.outage()
            world.loop.call_later(0.01, elect)
            return count

        monkeypatch.setattr(service.management, "_run_on_batch", lose_leaders_afterwards)
        dropped = await setting.post("jobs/dead/drop", {"match": {"contains": "order"}})
        assert dropped == (200, {"count": 9})
        elect()
        assert await bodies(setting, "jobs/dead") == [1, 3, 6, 8, 11, 13]

    run_with_queue_servers(scenario, replication_factor=replicas)


def test_refusing_leader_and_no_local_replica__refuses_only_the_filters(monkeypatch):
    monkeypatch.setattr(letters, "LEADER_WAIT_S", 0)

    async def scenario(setting):
        await send(setting, 15, partitions=8)
        await reject_ready(setting)
        refuse_searches(setting, "queue-1", "queue-3")
        for problem in (
            await get(setting, "jobs/dead", contains="order"),
            await get(setting, "jobs/dead/reasons"),
            (await setting.post("jobs/dead/drop", {"match": {"contains": "order"}}, node=2))[1],
        ):
            assert (problem["status"], "unreachable" in problem["detail"]) == (503, True)
        assert (await setting.get("jobs/stats"))[1]["dead"] == 15

    run_with_queue_servers(scenario, replication_factor=1)


def test_bad_filters__are_refused_with_the_field():
    async def scenario(setting):
        await send(setting, 1)
        for path, field, value in (
            ("messages", "state", "dead"),
            ("messages", "cursor", "0-1.x"),
            ("messages", "body_bytes_max", -1),
            ("dead", "cause", "bored"),
            ("dead", "group", "xyz"),
            ("dead/reasons", "limit", 201),
        ):
            problem = await get(setting, f"jobs/{path}", **{field: value})
            assert (problem["status"], problem["field"]) == (422, field)
        for body, field in (
            ({"match": {}}, "match"),
            ({"match": {"contains": ""}}, "match"),
            ({"match": {"reason": None, "cause": "rejected"}}, "match.reason"),
            ({"match": {"reasons": "x"}}, "match.reasons"),
            ({"match": {"reason": "x"}, "all": True}, "ids"),
        ):
            status, problem = await setting.post("jobs/dead/drop", body)
            assert (status, problem["field"]) == (422, field)

    run_with_queue_servers(scenario)
