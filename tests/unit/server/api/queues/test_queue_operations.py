"""Dead letters, withdraw, purge, peek and settings, over HTTP and over the stream."""

import time
from typing import Any

import pytest

from dss.base.limits import DELAY_MS_MAX
from dss.server.core.queues.commands import QueueSettings
from dss.server.services.queues.admin import maintenance
from helpers.in_process.queue_servers import LONG_MS, Setting, run_with_queue_servers
from helpers.waiting import until


async def create_queue(setting: Setting, **settings: Any) -> Any:
    """Create the queue `jobs` and return an open stream."""
    stream = await setting.stream()
    status, _ = await stream.one("queue.put", queue="jobs", settings=settings)
    assert status == 201
    return stream


async def send(stream: Any, *bodies: int, **fields: Any) -> list[str]:
    messages = [{"body_json": b"%d" % body, **fields} for body in bodies]
    status, response = await stream.one("send", queue="jobs", messages=messages)
    assert status == 200
    return [result["id"] for result in response["results"]]


async def take(stream: Any, count: int = 10, queue: str = "jobs") -> list[dict[str, Any]]:
    taken: list[dict[str, Any]] = []
    while len(taken) < count:
        status, response = await stream.one("receive", queue=queue, max=count, wait_ms=LONG_MS)
        assert status == 200
        taken += response["messages"]
    return taken


async def dead_letter(stream: Any, *bodies: int) -> list[str]:
    """Send messages, dead-letter them, and return their ids."""
    ids = await send(stream, *bodies)
    taken = await take(stream, len(bodies))
    receipts = [message["receipt"] for message in taken]
    response = await stream.one("reject", queue="jobs", receipts=receipts, reason="no such mailbox")
    assert response[1]["results"] == [{"ok": True}] * len(bodies)
    return ids


def test_dead_letters__read_sent_again_and_dropped() -> None:
    async def scenario(setting: Setting) -> None:
        stream = await create_queue(setting)
        ids = await dead_letter(stream, *range(5))
        status, page = await setting.get("jobs/dead?limit=3", node=2)
        assert (status, len(page["items"])) == (200, 3)
        status, rest = await stream.one("dead.list", queue="jobs", cursor=page["next"])
        assert (status, rest["next"], len(rest["items"])) == (200, None, 2)
        seen = [item["id"] for item in page["items"] + rest["items"]]
        assert sorted(seen) == sorted(ids)
        letter = page["items"][0]
        assert (letter["cause"], letter["reason"]) == ("rejected", "no such mailbox")
        assert (letter["tries"], letter["body"]) == (1, ids.index(letter["id"]))
        assert "body_json" in rest["items"][0]
        some = {"ids": ids[:2]}
        assert await setting.post("jobs/dead/redrive", some, node=3) == (200, {"count": 2})
        again = await take(stream, 2)
        assert sorted(message["id"] for message in again) == sorted(ids[:2])
        assert await stream.one("dead.drop", queue="jobs", ids=[ids[2]]) == (200, {"count": 1})
        await stream.one("queue.put", queue="other")
        response = await stream.one("dead.redrive", queue="jobs", all=True, to="other")
        assert response == (200, {"count": 2})
        assert len(await take(stream, 2, "other")) == 2
        status, stats = await stream.one("queue.stats", queue="jobs")
        assert (stats["dead"], stats["redriven"], stats["dropped"]) == (0, 4, 1)

    run_with_queue_servers(scenario)


@pytest.mark.parametrize("at_once", [1, 6], ids=["one by one", "in one millisecond"])
def test_dead_letters_beyond_the_limit__the_oldest_are_dropped(
    at_once: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(maintenance, "INTERVAL_S", 0.02)

    async def scenario(setting: Setting) -> None:
        stream = await create_queue(setting, max_dead_letters=2)
        ids = []
        for first in range(0, 6, at_once):
            ids += await dead_letter(stream, *range(first, first + at_once))

        async def left() -> list[str]:
            return [one["id"] for one in (await setting.get("jobs/dead"))[1]["items"]]

        while len(await left()) > 2:
            pass
        assert await left() == ids[-2:]
        assert (await send(stream, 7)) != []

    run_with_queue_servers(scenario)


def a_minute_later(setting: Setting) -> None:
    """Age every node's record of queue use by a minute, as if that time had passed."""
    for service in setting.services:
        queue_upkeep = service._maintenance
        queue_upkeep._started_s -= 61.0
        queue_upkeep._used = {
            name: (version, at - 61.0) for name, (version, at) in queue_upkeep._used.items()
        }


def test_queue_created_a_moment_ago__does_not_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "INTERVAL_S", 0.02)
    monkeypatch.setattr(maintenance, "EXPIRY_INTERVAL_S", 0.02)

    async def scenario(setting: Setting) -> None:
        await create_queue(setting, expires_ms=60_000)
        a_minute_later(setting)
        # The creation is committed, but the node that received the request has not responded yet.
        registry = setting.services[0]._registry
        await registry.put("fresh", QueueSettings(expires_ms=60_000))
        await until(lambda: "jobs" not in setting.services[2]._view.queues)
        assert "fresh" in setting.services[2]._view.queues

    run_with_queue_servers(scenario)


def test_unused_queue__is_deleted_and_a_used_one_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "INTERVAL_S", 0.02)
    monkeypatch.setattr(maintenance, "EXPIRY_INTERVAL_S", 3_600.0)

    async def scenario(setting: Setting) -> None:
        stream = await create_queue(setting, expires_ms=60_000)
        await stream.one("queue.put", queue="used", settings={"expires_ms": 60_000})
        await stream.one("queue.put", queue="lasts")
        a_minute_later(setting)
        assert (await stream.one("send", queue="used", body_json=b"1"))[0] == 201
        monkeypatch.setattr(maintenance, "EXPIRY_INTERVAL_S", 0.02)
        await until(lambda: "jobs" not in setting.services[2]._view.queues)
        queues = (await stream.one("queue.list"))[1]["items"]
        assert [queue["name"] for queue in queues] == ["lasts", "used"]

    run_with_queue_servers(scenario)


def test_duplicate_send__returns_the_first_id() -> None:
    async def scenario(setting: Setting) -> None:
        stream = await create_queue(setting)
        message = {"body": 1, "dedup_id": "order-7"}
        status, first = await setting.post("jobs/messages", message)
        assert status == 201
        for node in (1, 2, 3):
            again = await setting.post("jobs/messages", message, node=node)
            assert again == (201, {"id": first["id"], "duplicate": True})
        batch = {"messages": [message, {"body": 2}]}
        status, response = await setting.post("jobs/messages", batch)
        assert response["results"][0] == {"ok": True, "id": first["id"], "duplicate": True}
        assert len(await take(stream, 2)) == 2
        assert setting.services[0].counts["jobs"].sent == 2

    run_with_queue_servers(scenario)


def test_withdraw_purge_and_peek__report_each_item() -> None:
    async def scenario(setting: Setting) -> None:
        stream = await create_queue(setting)
        ids = await send(stream, 1, 2, 3, 4)
        [first] = await take(stream, 1)
        _, seen = await setting.get("jobs/messages?limit=2", node=2)
        assert [(one["id"], one["state"], one["body"]) for one in seen["items"]] == [
            (ids[0], "leased", 1),
            (ids[1], "ready", 2),
        ]
        assert 0 < seen["items"][0]["due_ms"] <= 30_000
        _, seen = await stream.one("peek", queue="jobs", limit=1, newest=True)
        assert seen["items"][0]["body_json"] == b"4"
        _, response = await stream.one("withdraw", queue="jobs", ids=[ids[0], ids[1], "0-999", "x"])
        codes = [result.get("code") for result in response["results"]]
        assert codes == ["leased", None, "unknown_message", "invalid"]
        assert (await setting.post("jobs/withdraw", {"id": ids[0]}))[1]["code"] == "leased"
        assert await setting.post("jobs/purge", {}) == (200, {"count": 2})
        assert await stream.one("ack", queue="jobs", receipt=first["receipt"]) == (200, {})
        assert (await stream.one("queue.stats", queue="jobs"))[1]["withdrawn"] == 3

    run_with_queue_servers(scenario)


def test_settings__ordered_and_paused_survive_a_put() -> None:
    async def scenario(setting: Setting) -> None:
        stream = await create_queue(setting, ordered=True, paused=True, dedup_window_ms=9_000)
        status, queue = await stream.one("queue.put", queue="jobs", settings={"visibility_ms": 7})
        assert (status, queue["ordered"], queue["paused"]) == (200, True, True)
        assert (queue["visibility_ms"], queue["dedup_window_ms"]) == (7, 300_000)
        await send(stream, 1, 2, key="a")
        assert (await stream.one("receive", queue="jobs"))[1] == {"messages": []}
        assert (await stream.one("queue.change", queue="jobs", settings={"paused": False}))[
            0
        ] == 200
        assert [message["body_json"] for message in await take(stream, 1)] == [b"1"]
        status, body = await stream.one("queue.change", queue="jobs", settings={"ordered": False})
        assert (status, body["code"]) == (409, "ordered_fixed")
        status, body = await setting.post("jobs/messages", {"body": 1, "priority": 5})
        assert (status, body["field"]) == (422, "priority")

    run_with_queue_servers(scenario)


@pytest.mark.parametrize(
    ("target", "status", "code"),
    [("jobs", 422, "invalid"), ("gone", 404, "unknown_queue"), ("lined", 409, "ordered_target")],
)
def test_dead_letter_queue__must_be_another_queue_that_accepts_dead_letters(
    target: str, status: int, code: str
) -> None:
    async def scenario(setting: Setting) -> None:
        stream = await create_queue(setting)
        await stream.one("queue.put", queue="lined", settings={"ordered": True})
        response = await stream.one(
            "queue.change", queue="jobs", settings={"dead_letter_queue": target}
        )
        assert (response[0], response[1]["code"]) == (status, code)

    run_with_queue_servers(scenario)


def test_full_queue__error_explains_what_fills_it_and_how_to_free_capacity() -> None:
    async def scenario(setting: Setting) -> None:
        stream = await create_queue(setting, max_length=3)
        await dead_letter(stream, 1, 2, 3)
        await send(stream, 1, 2, 3)
        status, problem = await setting.post("jobs/messages", {"body": 4})
        assert (status, problem["code"]) == (429, "queue_full")
        assert (problem["ready"], problem["dead"]) == (3, 3)
        assert "3 ready, 3 dead letters" in problem["detail"]
        assert "dss queue purge jobs" in problem["detail"]

    run_with_queue_servers(scenario)


def test_invalid_delays_and_ttls__errors_name_the_field() -> None:
    async def scenario(setting: Setting) -> None:
        stream = await create_queue(setting)
        now_ms = round(time.time() * 1_000)
        for message, field in (
            ({"at_ms": now_ms + 2 * DELAY_MS_MAX}, "at_ms"),
            ({"at_ms": now_ms, "delay_ms": 5}, "at_ms"),
            ({"ttl_ms": 5, "delay_ms": 5}, "ttl_ms"),
            ({"dedup_id": ""}, "dedup_id"),
            ({"delay_ms": DELAY_MS_MAX + 1}, "delay_ms"),
        ):
            status, problem = await setting.post("jobs/messages", {"body": 1, **message})
            assert (status, problem["field"]) == (422, field)
        await send(stream, 1, at_ms=now_ms + 3_600_000)
        await send(stream, 2, at_ms=now_ms - 1)
        assert [message["body_json"] for message in await take(stream, 1)] == [b"2"]
        _, seen = await stream.one("peek", queue="jobs")
        assert 3_500_000 < seen["items"][0]["due_ms"] <= 3_600_000

    run_with_queue_servers(scenario)
