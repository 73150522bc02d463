"""A preview counts what its operation then changes, and its cutoff spares later messages."""

import asyncio
from urllib.parse import urlencode

import pytest

from dss.server.core.queues import index
from dss.server.core.queues.commands import Message, QueueSettings
from dss.server.services.queues.admin import previews
from helpers.in_process.queue_servers import LONG_MS, run_with_queue_servers

in_each_layout = pytest.mark.parametrize(("replicas", "partitions"), [(3, 1), (1, 4)])


@pytest.fixture(autouse=True)
def short_steps(monkeypatch):
    monkeypatch.setattr(index, "BLOCK_ROWS", 4)
    monkeypatch.setattr(previews, "BATCH_ITEMS_MAX", 2)
    monkeypatch.setattr(previews, "COUNT_S", 60)


async def preview(setting, queue, **query):
    status, body = await setting.get(f"{queue}/preview?{urlencode(query)}", node=2)
    assert status == 200, body
    return body


async def send(setting, queue, count, key="a", **options):
    await setting.services[0].send(queue, [Message(b"1", key=key, **options)] * count)


async def lease(setting, queue, count):
    leased = []
    while len(leased) < count:
        request = {"max": count - len(leased), "visibility_ms": LONG_MS, "wait_ms": LONG_MS}
        leased += (await setting.post(f"{queue}/receive", request))[1]["messages"]
    return leased


async def fail(setting, queue, count, reason="boom"):
    await send(setting, queue, count)
    for message in await lease(setting, queue, count):
        await setting.post(f"{queue}/reject", {"receipt": message["receipt"], "reason": reason})


async def fill(setting, partitions):
    """Give the queue `dlq` each kind of message."""
    service = setting.services[0]
    await service.put("dlq", QueueSettings(partitions=partitions))
    for name in ("jobs", "gone"):
        await service.put(name, QueueSettings(dead_letter_queue="dlq", partitions=partitions))
    await fail(setting, "dlq", 2)
    await fail(setting, "dlq", 1, "other")
    await fail(setting, "jobs", 6)
    await lease(setting, "dlq", 1)
    await fail(setting, "gone", 2)
    await service.delete("gone")
    await send(setting, "dlq", 4, key="b", delay_ms=LONG_MS)


CASES = [
    ("purge", "purge", {}, {"waiting": 4, "moved": 7}, {"leased": 1, "dead": 3}),
    ("purge", "key/purge", {"key": "a"}, {"moved": 7}, {"leased": 1, "dead": 3}),
    ("purge", "key/purge", {"key": "b"}, {"waiting": 4}, {}),
    ("drop", "dead/drop", {}, {"dead": 3}, {"moved": 8}),
    ("drop", "dead/drop", {"contains": "oo"}, {"dead": 2}, {}),
    ("drop", "dead/drop", {"source": "jobs"}, {"moved": 5}, {"leased": 1}),
    ("redrive", "dead/redrive", {}, {"dead": 3, "moved": 5}, {"leased": 1, "orphans": 2}),
    ("redrive", "dead/redrive", {"to": "jobs"}, {"dead": 3, "moved": 7}, {"leased": 1}),
    ("redrive", "dead/redrive", {"reason": "other"}, {"dead": 1}, {}),
    ("redrive", "dead/redrive", {"source": "gone"}, {}, {"orphans": 2}),
]


@in_each_layout
@pytest.mark.parametrize(("operation", "path", "conditions", "changed", "kept"), CASES)
def test_preview__counts_what_the_operation_changes(
    replicas, partitions, operation, path, conditions, changed, kept
):
    async def scenario(setting):
        await fill(setting, partitions)
        found = await preview(setting, "dlq", operation=operation, **conditions)
        assert (found["changed"], found["kept"], found["is_complete"]) == (changed, kept, True)
        body = conditions
        if operation != "purge":
            body = {"all": True, **body} if body.keys() <= {"to"} else {"match": body}
        response = await setting.post(f"dlq/{path}", body | {"cutoff": found["cutoff"]}, node=3)
        assert response == (200, {"count": sum(changed.values())})

    run_with_queue_servers(scenario, replication_factor=replicas)


def test_deletion__names_all_that_the_queue_holds():
    async def scenario(setting):
        await fill(setting, 1)
        schedule = {"name": "a", "cron": "@yearly", "body_text": "1"}
        await setting.http.put(f"{setting.urls[0]}/v1/queues/dlq/schedule", json=schedule)
        assert (await preview(setting, "dlq", operation="delete"))["effect"] == (
            "This deletes the queue with its settings, 4 messages, 3 dead letters, 8 dead letters "
            "from other queues and 1 stored schedule."
        )
        notes = (await preview(setting, "jobs", operation="delete"))["notes"]
        assert "The dead letters that have moved to dlq stay there." in notes

    run_with_queue_servers(scenario)


@in_each_layout
@pytest.mark.parametrize("earlier", [0, 2])
def test_cutoff__spares_what_arrives_after_the_preview(replicas, partitions, earlier):
    async def scenario(setting):
        await setting.services[0].put("jobs", QueueSettings(partitions=partitions))
        for operation, path, conditions, body in (
            ("drop", "dead/drop", {}, {"all": True}),
            ("drop", "dead/drop", {"reason": "boom"}, {"match": {"reason": "boom"}}),
            ("redrive", "dead/redrive", {}, {"all": True}),
            ("purge", "purge", {}, {}),
            ("purge", "key/purge", {"key": "a"}, {"key": "a"}),
        ):
            add = send if operation == "purge" else fail
            await add(setting, "jobs", earlier)
            found = await preview(setting, "jobs", operation=operation, **conditions)
            await asyncio.sleep(0.002)  # A time of death has a resolution of 1 ms.
            await add(setting, "jobs", 3)
            for count in (earlier, 0):
                response = await setting.post(f"jobs/{path}", body | {"cutoff": found["cutoff"]})
                assert response == (200, {"count": count}), path
            await setting.post("jobs/dead/drop", {"all": True})
            await setting.post("jobs/purge", None)

    run_with_queue_servers(scenario, replication_factor=replicas)


def test_count_that_runs_out_of_time__does_not_claim_that_nothing_changes(monkeypatch):
    monkeypatch.setattr(previews, "COUNT_S", 0)

    async def scenario(setting):
        await fill(setting, 1)
        found = await preview(setting, "dlq", operation="redrive")
        assert not found["is_complete"]
        assert "unknown number" in found["effect"]

    run_with_queue_servers(scenario)


def test_leader_that_cannot_count__fails_the_preview(monkeypatch):
    monkeypatch.setattr(previews, "LEADER_WAIT_S", 0)

    async def scenario(setting):
        await setting.services[0].put("jobs", QueueSettings())
        for node in ("queue-1", "queue-3"):
            del setting.world.nodes[node].transport.calls[previews.PREVIEW.name]
        assert (await setting.get("jobs/preview?operation=purge", node=2))[0] == 503

    run_with_queue_servers(scenario, replication_factor=1)


def test_mistakes__are_refused_and_change_nothing():
    async def scenario(setting):
        await fill(setting, 1)
        for query in ("", "operation=x", "operation=purge&source=jobs", "operation=drop&key=a"):
            assert (await setting.get(f"dlq/preview?{query}"))[0] == 422
        for cutoff in ("", "0", "0-1-1.", "9999-1-1", f"0-{10**19}-1"):
            assert (await setting.post("dlq/purge", {"cutoff": cutoff}))[0] == 422
        assert (await setting.post("dlq/dead/drop", {"ids": [], "cutoff": "none"}))[0] == 422
        for body in ({"ids": [], "all": True}, {"ids": [], "key": "b"}):
            assert (await setting.post("dlq/tasks/cancel-many", body))[0] == 422
        assert (await setting.post("dlq/purge", {}))[1] == {"count": 11}

    run_with_queue_servers(scenario)


@in_each_layout
def test_cancellation__is_counted_and_can_select_by_ids(replicas, partitions):
    async def scenario(setting):
        await setting.services[0].put("jobs", QueueSettings(partitions=partitions))
        await send(setting, "jobs", 5)
        ended, _ = await lease(setting, "jobs", 2)
        await setting.post("jobs/ack", {"receipt": ended["receipt"]})
        await send(setting, "jobs", 3, key="b")
        found = await preview(setting, "jobs", operation="cancel", key="a")
        assert found["effect"] == "This cancels 3 waiting tasks and 1 running task."

        ids = [one["id"] for one in (await setting.get("jobs/messages?key=a"))[1]["items"]]
        for selected, expected in (([], (0, 0, 0)), ([*ids, *ids, ended["id"]], (3, 1, 1))):
            _, tally = await setting.post("jobs/tasks/cancel-many", {"ids": selected, "wait_ms": 0})
            assert (tally["cancelled"], tally["cancelling"], tally["finished"]) == expected
        assert [one["key"] for one in await lease(setting, "jobs", 3)] == ["b"] * 3

    run_with_queue_servers(scenario, replication_factor=replicas)
