"""`client.queue(…)` against three real queue nodes."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from dss.base.errors import Conflict, Invalid, NotFound, Overloaded
from dss.client import Message, NewMessage, Queue, connect, sync
from helpers.clients.queue_stats import counter
from helpers.in_process.queue_servers import LONG_MS, Setting, run_with_queue_servers
from helpers.waiting import until

LONG_S = LONG_MS / 1_000


def with_queue(scenario: Callable[[Queue], Awaitable[None]], **settings: Any) -> None:
    """Run `scenario` with a new queue that has `settings`."""

    async def main(setting: Setting) -> None:
        async with connect(setting.urls) as client:
            queue = client.queue("jobs")
            await queue.create(**{"visibility": LONG_S, **settings})
            await scenario(queue)

    run_with_queue_servers(main)


async def take(queue: Queue, count: int) -> list[Message]:
    taken: list[Message] = []
    while len(taken) < count:
        taken += await queue.receive(min(count, 1_000), wait=LONG_S)
    return taken


def test_watchers_under_overload__log_one_warning_together(monkeypatch, caplog) -> None:
    monkeypatch.setattr("dss.client.queues.leases.OUTAGE_S", 0.001)
    monkeypatch.setattr("dss.client.queues.leases.OUTAGE_WARNING_S", LONG_S)

    async def scenario(queue: Queue) -> None:
        ids = [await queue.send(number) for number in range(5)]
        refusals, status = dict.fromkeys(ids, 3), Queue.status

        async def overloaded_status(self: Queue, task_id: str) -> Any:
            if refusals[task_id]:
                refusals[task_id] -= 1
                raise Overloaded("the node is busy")
            return await status(self, task_id)

        monkeypatch.setattr(Queue, "status", overloaded_status)
        first = await asyncio.gather(*(anext(queue.watch(task_id)) for task_id in ids))
        assert [each.id for each in first] == ids

    with_queue(scenario)
    assert caplog.text.count("waiting for its nodes") == 1


def test_send_many__takes_any_number_of_messages_with_their_own_options() -> None:
    async def scenario(queue: Queue) -> None:
        late = datetime.now(UTC) + timedelta(days=200)
        some = [NewMessage("later", at=late), NewMessage(b"\xff", key="k", headers={"a": "b"})]
        results = await queue.send_many([*range(2_100), *some])
        assert [result.item for result in results[:3]] == [0, 1, 2]
        assert len({result.id for result in results}) == 2_102
        stats = await queue.stats()
        assert (stats["ready"], stats["delayed"]) == (2_101, 1)
        [last] = [one for one in await take(queue, 2_101) if one.body_bytes is not None]
        assert (last.id, last.data, last.key, last.headers) == (
            results[-1].id, b"\xff", "k", {"a": "b"},
        )  # fmt: skip

    with_queue(scenario)


def test_large_messages__are_split_over_several_requests() -> None:
    async def scenario(queue: Queue) -> None:
        results = await queue.send_many([b"x" * 400_000] * 7)
        assert len({result.id for result in results}) == 7

    with_queue(scenario)


def test_message_that_nodes_refuse__is_named_and_those_before_it_are_sent() -> None:
    async def scenario(queue: Queue) -> None:
        messages = [NewMessage(n, priority=10 if n == 1_200 else 0) for n in range(1_300)]
        with pytest.raises(Invalid, match=r"messages\[1200\]\.priority") as refused:
            await queue.send_many(messages)
        assert refused.value.extra["failed"] == list(range(1_200, 1_300))
        assert (await queue.stats())["ready"] == 1_200
        results = await queue.send_many(["a", NewMessage("b", ttl=1, delay=2)], check=False)
        assert [result.ok for result in results] == [True, False]

    with_queue(scenario)


def test_full_queue__reports_which_messages_were_refused() -> None:
    async def scenario(queue: Queue) -> None:
        await queue.send_many(range(3))
        results = await queue.send_many(range(2), check=False)
        assert [type(result.error) for result in results] == [Overloaded, Overloaded]

    with_queue(scenario, max_length=3)


@pytest.mark.parametrize(
    ("body", "error", "place"),
    [
        ({"a": [1, float("nan")]}, ValueError, r"body\['a'\]\[1\] is nan.*send None"),
        (float("-inf"), ValueError, "body is -inf"),
        ({"file": b"x"}, TypeError, r"body\['file'\] is bytes.*base64"),
        ({b"a": 1}, TypeError, "body has the key b'a'"),
        (object(), TypeError, "object"),
    ],
)
def test_body_that_json_would_change__refused_before_anything_is_sent(
    body: Any, error: type[Exception], place: str
) -> None:
    async def scenario(queue: Queue) -> None:
        with pytest.raises(error, match=place):
            await queue.send(body)
        with pytest.raises(error, match=rf"messages\[1\]: .*{place}"):
            await queue.send_many(["fine", body])
        assert (await queue.stats())["sent"] == 0

    with_queue(scenario)


def test_dedup_id__duplicate_is_not_enqueued() -> None:
    async def scenario(queue: Queue) -> None:
        first = await queue.send("once", dedup_id="a")
        assert await queue.send("once", dedup_id="a") == first
        [again] = await queue.send_many([NewMessage("once", dedup_id="a")])
        assert (again.duplicate, again.id) == (True, first)
        assert (await queue.stats())["ready"] == 1

    with_queue(scenario, dedup_window=60)


def test_durations__may_be_timedeltas() -> None:
    async def scenario(queue: Queue) -> None:
        hour, none = timedelta(hours=1), timedelta(0)
        assert (await queue.settings())["visibility_ms"] == 7_200_000
        await queue.send_many([NewMessage("later", delay=hour, ttl=2 * hour)])
        await queue.send("now", delay=none, ttl=hour)
        (message,) = await queue.receive(10, wait=hour, visibility=hour)
        await queue.extend(message, visibility=hour)
        await queue.nack(message, delay=hour)
        assert [one async for one in queue.consume(idle=none)] == []
        assert [round(one.due / 3_600) for one in await queue.peek()] == [1, 1]

    with_queue(scenario, visibility=timedelta(hours=2))


def test_priority_ttl_and_withdraw() -> None:
    async def scenario(queue: Queue) -> None:
        plain = await queue.send("plain", key="k")
        await queue.send("first", key="k", priority=9)
        await queue.send("short", ttl=0.001)
        [first] = await take(queue, 1)
        assert first.body == "first"
        results = await queue.withdraw(plain, first, "0-99", check=False)
        assert [result.error and result.error.status for result in results] == [None, 409, 404]
        with pytest.raises(Conflict):
            await queue.withdraw(first)
        await until(lambda: counter(queue, "lapsed"))

    with_queue(scenario)


def test_receive_for_ever__ends_with_the_first_message() -> None:
    async def scenario(queue: Queue) -> None:
        receiving = asyncio.create_task(queue.receive(wait=None))
        await asyncio.sleep(0.05)
        await queue.send("came")
        assert [message.body for message in await receiving] == ["came"]

    with_queue(scenario)


def test_extend__can_lengthen_or_shorten_a_lease() -> None:
    async def scenario(queue: Queue) -> None:
        await queue.send("a")
        [message] = await take(queue, 1)
        [result] = await queue.extend(message, visibility=600)
        assert (result.ok, result.item) == (True, message)
        assert (await queue.peek())[0].due > LONG_S
        await queue.extend(message.receipt, visibility=0.001)
        [again] = await take(queue, 1)
        assert (again.id, again.tries) == (message.id, 2)
        with pytest.raises(Conflict) as stale:
            await queue.ack(again, message)
        assert stale.value.extra["failed"] == [1]

    with_queue(scenario)


def test_conditions__select_dead_letters_and_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dss.server.core.queues.index.BLOCK_ROWS", 2)
    monkeypatch.setattr("dss.server.core.queues.search.STEP_EFFORT", 1)
    monkeypatch.setattr("dss.server.services.queues.admin.peek.STEPS_MAX", 0)

    async def scenario(queue: Queue) -> None:
        await queue.send_many([*range(6), NewMessage("later", delay=LONG_S)])
        for message in await take(queue, 6):
            await queue.reject(message, reason="timed out" if message.body % 2 else "no mailbox")
        assert [one.body async for one in queue.dead_letters(contains="timed")] == [1, 3, 5]
        assert await queue.redrive(reason="timed out") == 3
        assert [one.body for one in await queue.peek(state="delayed")] == ["later"]
        with pytest.raises(TypeError):
            await queue.drop_dead(["0-1"], cause="rejected")
        with pytest.raises(Invalid):
            await queue.drop_dead(contain="timed")
        assert await queue.drop_dead(cause="nacked") == 0
        assert await queue.drop_dead(cause="rejected") == 3

    with_queue(scenario)


def test_consumers__show_the_client_once_under_its_name() -> None:
    async def main(setting: Setting) -> None:
        async with connect(setting.urls, name="mailer-7") as client:
            queue = client.queue("jobs")
            await queue.create()
            for number in range(5):
                await queue.send(number)
                await queue.ack(*await take(queue, 1))
            [one] = (await setting.get("jobs/consumers"))[1]["items"]
            assert (one["name"], one["protocol"], one["received"]) == ("mailer-7", "stream", 5)

    run_with_queue_servers(main)


def test_dead_letters__listed_with_reasons_redriven_and_dropped() -> None:
    async def scenario(queue: Queue) -> None:
        await queue.send_many([{"n": n} for n in range(105)])
        await queue.reject(*await take(queue, 105), reason="no such mailbox")
        letters = [letter async for letter in queue.dead_letters()]
        assert sorted(letter.body["n"] for letter in letters) == list(range(105))
        letter = letters[0]
        assert (letter.cause, letter.reason, letter.tries) == ("rejected", "no such mailbox", 1)
        assert await queue.redrive(letter) == 1
        assert await queue.redrive([letters[1].id, letters[2]]) == 2
        assert await queue.drop_dead(letters[3:5]) == 2
        assert await queue.drop_dead() == 100
        assert (await queue.stats())["ready"] == 3

    with_queue(scenario)


def test_last_attempt_fails__its_reason_is_kept() -> None:
    async def scenario(queue: Queue) -> None:
        await queue.send("a")
        await queue.nack(*await take(queue, 1), reason="no route")
        assert [letter.reason async for letter in queue.dead_letters()] == ["no route"]

    with_queue(scenario, max_deliveries=1)


def test_queue__peeked_paused_purged_and_deleted() -> None:
    async def scenario(queue: Queue) -> None:
        await queue.send_many(["a", "b"])
        await queue.send(b"\x00", delay=60)
        seen = {one.data: one for one in await queue.peek(3)}
        assert {data: one.state for data, one in seen.items()} == {
            b'"a"': "ready", b'"b"': "ready", b"\x00": "delayed",
        }  # fmt: skip
        assert len(await queue.peek(1, newest=True)) == 1
        await queue.pause()
        assert (await queue.settings())["paused"] is True
        assert await queue.receive() == []
        await queue.resume()
        [taken] = await queue.receive(wait=LONG_S)
        assert await queue.purge() == 2
        await queue.ack(taken)
        assert await queue.delete() is True
        assert await queue.delete() is False
        with pytest.raises(NotFound):
            await queue.pause()

    with_queue(scenario)


def test_create__takes_seconds_or_wire_field_names() -> None:
    async def scenario(queue: Queue) -> None:
        await queue.create(expires=3_600, visibility_ms=7_000)
        await queue.create(max_length=5)
        settings = await queue.settings()
        assert (settings["expires_ms"], settings["visibility_ms"]) == (3_600_000, 7_000)
        await queue.create(expires=None)
        assert (await queue.settings())["expires_ms"] is None

    with_queue(scenario)


def test_blocking_queue__behaves_like_the_async_one() -> None:
    def work(url: str) -> None:
        with sync.connect(url) as client:
            queue = client.queue("jobs")
            queue.create(visibility=LONG_S)
            results = queue.send_many(["a", "b", sync.NewMessage("c", delay=60)])
            assert all(result.ok for result in results)
            assert [message.state for message in queue.peek(3)].count("ready") == 2
            taken: list[Message] = []
            while len(taken) < 2:
                taken += queue.receive(2, wait=None)
            queue.extend(*taken, visibility=60)
            queue.reject(*taken, reason="no")
            assert sorted(letter.body for letter in queue.dead_letters()) == ["a", "b"]
            assert (queue.redrive([taken[0].id]), queue.drop_dead()) == (1, 1)
            [again] = queue.receive(wait=LONG_S)
            queue.nack(again, delay=60, reason="later")
            assert queue.withdraw(results[2].id or "")[0].ok
            queue.pause()
            assert queue.settings()["paused"]
            queue.resume()
            assert (queue.purge(), queue.stats()["withdrawn"], queue.delete()) == (1, 2, True)

    async def main(setting: Setting) -> None:
        await asyncio.to_thread(work, setting.urls[0])

    run_with_queue_servers(main)


def test_http_fallback__behaves_like_the_stream() -> None:
    """The client uses HTTP behind a proxy that blocks WebSockets."""

    async def main(setting: Setting) -> None:
        async with connect(setting.urls) as client:
            client._queues._http_until_s = float("inf")
            queue = client.queue("a/b")
            await queue.create(visibility=LONG_S)
            await queue.send_many([{"n": 1}, b"\xff"])
            assert {one.data for one in await queue.peek(5)} == {b'{"n":1}', b"\xff"}
            assert len(await queue.peek(1, newest=True)) == 1
            await queue.reject(*await take(queue, 2), reason="no")
            letters = [letter async for letter in queue.dead_letters()]
            assert {letter.data for letter in letters} == {b'{"n":1}', b"\xff"}
            assert await queue.redrive(letters[0]) == 1
            assert (await queue.purge(), await queue.drop_dead()) == (1, 1)
            assert (await queue.stats())["dropped"] == 1
            assert [await queue.delete(), await queue.delete()] == [True, False]
        assert setting.routes_used()

    run_with_queue_servers(main)
