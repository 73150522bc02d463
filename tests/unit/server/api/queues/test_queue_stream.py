"""`/v1/queues:stream` over real WebSockets: responses, batching, cancellation and shutdown."""

import asyncio
from hashlib import sha256
from typing import Any

import msgspec
import pytest
from aiohttp import WSMsgType

from dss.base.errors import Conflict, Invalid, NotFound
from dss.base.limits import BODY_BYTES_MAX, STREAM_IN_FLIGHT_MAX
from dss.client import Message, connect
from dss.server.api.common.auth import Guard
from dss.server.api.common.stream import drain_streams
from dss.server.api.http_server.app import drain
from dss.server.api.queues.stream import PATH, QueueStream
from dss.server.api.queues.stream_sends import SendBatches, SendRequest
from dss.server.config.nodes import TokenSpec
from dss.server.core.queues.commands import QueueSettings
from dss.server.services.admission import memory
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.types import SentRange
from helpers.clients.raw_stream import RawStream
from helpers.in_process.queue_servers import LONG_MS, Setting, run_with_queue_servers
from helpers.waiting import until


def json_body(value: Any) -> bytes:
    return msgspec.json.encode(value)


def sends(count: int, **more: Any) -> list[tuple[str, Any]]:
    return [("send", {"queue": "q", "body_json": json_body(n), **more}) for n in range(count)]


def test_message_lifecycle__put_send_receive_extend_nack_ack_on_different_nodes() -> None:
    async def scenario(setting: Setting) -> None:
        one, two, three = [await setting.stream(node) for node in (1, 2, 3)]
        status, made = await one.one("queue.put", queue="q", settings={"visibility_ms": 5_000})
        assert (status, made["name"], made["visibility_ms"]) == (201, "q", 5_000)
        assert (await two.one("queue.put", queue="q", settings={"visibility_ms": 5_000}))[0] == 200
        assert await three.one("queue.get", queue="q") == (200, made)
        assert await two.one("queue.change", queue="q") == (200, made)
        headers = {"trace": "1"}
        sent = {"body_json": b' {"a":1.0} ', "headers": headers, "key": "k"}
        status, response = await one.one("send", queue="q", **sent)
        assert status == 201
        status, received = await two.one("receive", queue="q", wait_ms=5_000)
        [message] = received["messages"]
        receipt = message["receipt"]
        assert (status, message) == (
            200,
            {
                "id": response["id"],
                "receipt": receipt,
                "deliveries": 1,
                "redelivered": False,
                "tries": 1,
                "token": 1,
                "body_json": b'{"a":1.0}',
                "headers": headers,
                "key": "k",
            },
        )
        longer = {"queue": "q", "receipt": receipt, "visibility_ms": LONG_MS}
        assert await three.one("extend", **longer) == (200, {})
        assert await one.one("nack", queue="q", receipts=[receipt]) == (
            200,
            {"results": [{"ok": True}]},
        )
        status, stale = await one.one("ack", queue="q", receipt=receipt)
        assert (status, stale["code"]) == (409, "stale_receipt")
        status, received = await two.one("receive", queue="q", wait_ms=5_000)
        [again] = received["messages"]
        assert (again["redelivered"], again["deliveries"]) == (True, 2)
        assert await two.one("ack", queue="q", receipt=again["receipt"]) == (200, {})

    run_with_queue_servers(scenario)


def test_bodies__cross_between_http_and_the_stream_unchanged() -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.one("queue.put", queue="q")
        every = bytes(range(256))
        await stream.request_many(
            ("send", {"queue": "q", "body_bytes": every}),
            ("send", {"queue": "q", "body_json": b'{"n": 1e400}'}),
        )
        await setting.post("q/messages", {"body": "text", "key": "a"})
        await setting.post("q/messages", {"body_base64": "AAEC"})
        seen = set()
        while len(seen) < 4:
            _, received = await stream.one("receive", queue="q", max=10, wait_ms=5_000)
            for message in received["messages"]:
                seen.add((message.get("body_json"), message.get("body_bytes")))
        assert seen == {
            (None, every), (b'{"n": 1e400}', None), (b'"text"', None), (None, b"\x00\x01\x02"),
        }  # fmt: skip
        await stream.one("send", queue="q", body_bytes=b"\xff")
        status, received = await setting.post("q/receive", {"wait_ms": 5_000})
        assert (status, received["messages"][0]["body_base64"]) == (200, "/w==")

    run_with_queue_servers(scenario)


def test_requests_of_one_message__one_log_entry_and_one_response_frame() -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.one("queue.put", queue="q")
        before, stream.frames = setting.entries(), []
        responses = await stream.request_many(*sends(64))
        assert {status for status, _ in responses} == {201}
        assert len({body["id"] for _, body in responses}) == 64
        assert (setting.entries() - before, len(stream.frames)) == (1, 1)
        receive = ("receive", {"queue": "q", "visibility_ms": LONG_MS})
        before, stream.frames = setting.entries(), []
        responses = await stream.request_many(*[receive] * 64)
        bodies = [body["messages"][0]["body_json"] for _, body in responses]
        assert bodies == [json_body(n) for n in range(64)]
        assert (setting.entries() - before, len(stream.frames)) == (1, 1)
        receipts = [body["messages"][0]["receipt"] for _, body in responses]
        before, stream.frames = setting.entries(), []
        acks = [("ack", {"queue": "q", "receipt": receipt}) for receipt in [*receipts, "nonsense"]]
        *acked, bad = await stream.request_many(*acks)
        assert acked == [(200, {})] * 64
        assert (bad[0], bad[1]["code"]) == (422, "invalid")
        assert (setting.entries() - before, len(stream.frames)) == (1, 1)

    run_with_queue_servers(scenario)


async def lone_producer(setting: Setting) -> tuple[RawStream, QueueService]:
    """Return a stream that has sent a message to the leader of a new queue, and that leader."""
    await (await setting.stream()).one("queue.put", queue="q")
    [partition] = (await setting.services[0].get("q")).layout
    [at] = [at for at, each in enumerate(setting.services) if partition in each.partitions.led]
    stream = await setting.stream(at + 1)
    await stream.one("send", queue="q", body_json=b"-1")
    return stream, setting.services[at]


def test_lone_producer__sends_without_a_task(monkeypatch) -> None:
    async def scenario(setting: Setting) -> None:
        stream, leader = await lone_producer(setting)
        monkeypatch.setattr(QueueStream, "spawn", None)
        for count in (1, 3, 1):
            responses = await stream.request_many(*sends(count))
            assert {status for status, _ in responses} == {201}
            assert len({body["id"] for _, body in responses}) == count
        assert leader.counts["q"].sent == 6

    run_with_queue_servers(scenario)


def test_lone_producer__duplicates_and_refusals_get_their_responses(monkeypatch) -> None:
    async def scenario(setting: Setting) -> None:
        stream, leader = await lone_producer(setting)
        args = {"queue": "q", "body_json": b"1", "dedup_id": "a"}
        _, first = await stream.one("send", **args)
        _, second = await stream.one("send", **args)
        assert (second["id"], second["duplicate"]) == (first["id"], True)
        with monkeypatch.context() as patch:
            for node in setting.world.nodes.values():
                patch.setattr(node.consensus, "admission", lambda *_: (429, {"code": "queue_full"}))
            assert await stream.one("send", **args) == (429, {"code": "queue_full"})
        assert leader.counts["q"].sent == 2
        monkeypatch.setattr(QueueStream, "spawn", None)  # No send may still count as in progress.
        assert (await stream.one("send", queue="q", body_json=b"2"))[0] == 201

    run_with_queue_servers(scenario)


def test_lone_producer__several_batches_in_one_message_keep_their_order() -> None:
    async def scenario(setting: Setting) -> None:
        stream, _ = await lone_producer(setting)
        batch = ("send", {"queue": "q", "messages": [{"body_json": b"0"}] * 501})
        responses = await stream.request_many(batch, batch, *sends(1))
        ids = [body.get("results", [body])[0]["id"] for _, body in responses]
        sequences = [int(each.partition("-")[2]) for each in ids]
        assert [each - sequences[0] for each in sequences] == [0, 501, 1_002]

    run_with_queue_servers(scenario)


def test_keys__keep_their_order_when_sent_concurrently() -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.one("queue.put", queue="q")
        await stream.request_many(*sends(50, key="same"))
        got: list[bytes] = []
        while len(got) < 50:
            _, received = await stream.one("receive", queue="q", max=7, wait_ms=5_000)
            got += [message["body_json"] for message in received["messages"]]
        assert got == [json_body(n) for n in range(50)]

    run_with_queue_servers(scenario)


def test_batches_and_singles_together__each_gets_its_own_response() -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.one("queue.put", queue="q")
        pair = [{"body_bytes": b"1"}, {"body_bytes": b"2", "key": "k"}]
        two, none, single, unknown = await stream.request_many(
            ("send", {"queue": "q", "messages": pair}),
            ("send", {"queue": "q", "messages": []}),
            ("send", {"queue": "q", "body_bytes": b"3"}),
            ("send", {"queue": "nope", "body_bytes": b"4"}),
        )
        assert two[0] == 200
        assert [result["ok"] for result in two[1]["results"]] == [True, True]
        assert none == (200, {"results": []})
        assert single[0] == 201
        assert (unknown[0], unknown[1]["code"]) == (404, "unknown_queue")
        _, received = await stream.one("receive", queue="q", max=10)
        receipts = [message["receipt"] for message in received["messages"]]
        batch, missing = await stream.request_many(
            ("ack", {"queue": "q", "receipts": [receipts[0], "x"]}),
            ("ack", {"queue": "nope", "receipts": receipts}),
        )
        assert (batch[0], [result["ok"] for result in batch[1]["results"]]) == (200, [True, False])
        assert (missing[0], missing[1]["code"]) == (404, "unknown_queue")

    run_with_queue_servers(scenario)


def test_several_receives__share_the_available_messages_and_the_rest_wait() -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.one("queue.put", queue="q")
        await stream.request_many(*sends(5))
        receive = {"queue": "q", "max": 2, "visibility_ms": LONG_MS}
        waiting = {**receive, "wait_ms": LONG_MS}
        ids = await stream.send(
            *[("receive", receive)] * 3, ("receive", receive), ("receive", waiting)
        )
        responses = await stream.take(ids[:4])
        assert [len(body["messages"]) for _, body in responses] == [2, 2, 1, 0]
        await until(lambda: setting.services[0].polls.waiting == 1)
        assert (await stream.one("send", queue="q", body_json=b"9"))[0] == 201
        [(status, body)] = await stream.take(ids[4:])
        assert (status, [one["body_json"] for one in body["messages"]]) == (200, [b"9"])

    run_with_queue_servers(scenario)


@pytest.mark.parametrize("abrupt", [False, True])
def test_client_disconnects__its_long_polls_end_and_nothing_is_lost(abrupt: bool) -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.one("queue.put", queue="q")
        await stream.send(*[("receive", {"queue": "q", "wait_ms": LONG_MS})] * 10)
        polls = setting.services[0].polls
        await until(lambda: polls.waiting == 10)
        if abrupt:
            transport = stream.ws.get_extra_info("socket") and stream.ws._writer.transport
            assert transport is not None
            transport.abort()
        else:
            await stream.ws.close()
        await until(lambda: polls.waiting == 0)
        other = await setting.stream(2)
        await other.one("send", queue="q", body_json=b"1")
        _, received = await other.one("receive", queue="q", wait_ms=5_000)
        assert received["messages"][0]["deliveries"] == 1

    run_with_queue_servers(scenario)


@pytest.mark.parametrize("node", [1, 2])
def test_client_disconnects_during_a_receive__its_messages_are_requeued_at_once(node: int) -> None:
    async def scenario(setting: Setting) -> None:
        service = setting.services[node - 1]
        stream = await setting.stream()
        await stream.one("queue.put", queue="q")
        await stream.request_many(*sends(3))
        cancelled = 0
        for iterations in range(12):  # disconnect at every stage of the receive
            task = asyncio.ensure_future(service.receive("q", 3, LONG_MS, LONG_MS))
            for _ in range(iterations):
                await asyncio.sleep(0)
            if task.done():
                break
            task.cancel()
            cancelled += 1
            await asyncio.sleep(0.02)  # let everything in flight finish
            await until(lambda: leased(setting) == 0, 1.0)
        assert cancelled > 3
        taken = await task if task.done() else await service.receive("q", 3, 5_000, LONG_MS)
        assert len(taken) == 3
        assert taken[0].delivered.deliveries > 1, "nothing was ever under way"

    run_with_queue_servers(scenario)


def leased(setting: Setting) -> int:
    total = 0
    for service in setting.services:
        for partition in service.partitions.led:
            stats = service.partitions.machines[partition].stats("q")
            total += stats["leased"] if stats else 0
    return total


@pytest.mark.parametrize(
    ("op", "args", "status", "field"),
    [
        ("send", {}, 422, "body_json"),
        ("send", {"body_json": b"1", "body_bytes": b"1"}, 422, "body_json"),
        ("send", {"body_json": b"{"}, 422, "body_json"),
        ("send", {"body_json": "1"}, 422, "body_json"),
        ("send", {"body": 1}, 422, "body"),
        ("send", {"body_json": b"1", "priority": 10}, 422, "priority"),
        ("send", {"messages": [{"body_json": b"1"}], "body_json": b"2"}, 422, "messages"),
        ("send", {"messages": [{"body_json": b"1"}, {}]}, 422, "messages[1].body_json"),
        ("send", {"messages": [{"body_json": b"1"}] * 1_001}, 422, "messages"),
        ("send", {"body_json": b"1", "delay_ms": -1}, 422, "delay_ms"),
        ("send", {"body_json": b"1", "key": "k" * 257}, 422, "key"),
        ("send", {"body_bytes": b"x" * (BODY_BYTES_MAX + 1)}, 413, None),
        ("receive", {"max": 0}, 422, "max"),
        ("receive", {"wait_ms": 30_001}, 422, "wait_ms"),
        ("receive", {"visibility_ms": 0}, 422, "visibility_ms"),
        ("ack", {}, 422, "receipts"),
        ("ack", {"receipt": "1", "receipts": []}, 422, "receipts"),
        ("nack", {"receipt": "1", "delay_ms": -1}, 422, "delay_ms"),
        ("extend", {"receipt": "1", "visibility_ms": 0}, 422, "visibility_ms"),
        ("queue.put", {"settings": {"max_length": 0}}, 422, "settings.max_length"),
        ("send", {"queue": "a/../b", "body_json": b"1"}, 422, None),
        ("receive", {"queue": ""}, 422, None),
        ("frobnicate", {}, 422, None),
    ],
)
def test_invalid_request__fails_without_affecting_the_others(
    op: str, args: dict[str, Any], status: int, field: str | None
) -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.one("queue.put", queue="q")
        wrong, right = await stream.request_many((op, {"queue": "q", **args}), sends(1)[0])
        assert (wrong[0], wrong[1].get("field")) == (status, field), wrong
        assert wrong[1]["code"] == ("invalid" if status == 422 else "too_large")
        assert right[0] == 201

    run_with_queue_servers(scenario)


@pytest.mark.parametrize("is_batch", [False, True])
def test_send__body_of_the_maximum_size_with_options__is_delivered(is_batch: bool) -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.one("queue.put", queue="q")
        headers = {f"h{number}": "v" * 1_024 for number in range(32)}
        message = {"body_bytes": b"x" * BODY_BYTES_MAX, "headers": headers, "key": "k"}
        args = {"messages": [message]} if is_batch else message
        [(status, body)] = await stream.request_many(("send", {"queue": "q", **args}))
        assert status in (200, 201), body
        [(_, body)] = await stream.request_many(("receive", {"queue": "q"}))
        [received] = body["messages"]
        assert {field: received[field] for field in message} == message

    run_with_queue_servers(scenario)


@pytest.mark.parametrize(
    ("sizes", "cause", "remedy"),
    [
        ([BODY_BYTES_MAX + 1], "body has 1,048,577 bytes", "send a reference"),
        ([BODY_BYTES_MAX // 2] * 2, "batch of 2 messages", "smaller batches"),
    ],
)
def test_send__too_large__error_names_the_cause_and_the_remedy(
    sizes: list[int], cause: str, remedy: str
) -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        args = {"queue": "q", "bodies_bytes": [b"x" * size for size in sizes]}
        [(status, error)] = await stream.request_many(("send", args))
        assert (status, error["limit"]) == (413, BODY_BYTES_MAX)
        assert cause in error["message"]
        assert remedy in error["message"]

    run_with_queue_servers(scenario)


@pytest.mark.parametrize("payload", [b"", b"\xc1", b"\x01", msgspec.msgpack.encode([[1, "send"]])])
def test_not_the_protocol__closed_with_1007(payload: bytes) -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.ws.send_bytes(payload)
        message = await stream.ws.receive(5)
        assert (message.type, message.data) == (WSMsgType.CLOSE, 1007)

    run_with_queue_servers(scenario)


def test_queue_nearly_full__those_that_fit_are_sent_and_the_others_refused() -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.one("queue.put", queue="q", settings={"max_length": 5})
        responses = await stream.request_many(*sends(8))
        assert sorted(status for status, _ in responses) == [201] * 5 + [429] * 3
        assert {body["code"] for status, body in responses if status == 429} == {"queue_full"}
        _, stats = await setting.services[0].get("q"), await setting.services[0].stats(["q"])
        assert stats["q"]["ready"] == 5

    run_with_queue_servers(scenario)


def test_invalid_send__its_neighbours_are_sent() -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.one("queue.put", queue="q", settings={"ordered": True})
        urgent = {"queue": "q", "messages": [{"body_json": b"1", "priority": 5}]}
        responses = await stream.request_many(
            *sends(1), *sends(1, priority=5), ("send", urgent), *sends(1)
        )
        assert [status for status, _ in responses] == [201, 422, 422, 201]
        assert responses[1][1]["field"] == "priority"
        assert (await setting.services[0].stats(["q"]))["q"]["sent"] == 2

    run_with_queue_servers(scenario)


def test_no_quorum__every_request_gets_503() -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.one("queue.put", queue="q")
        for number in setting.world.queue_groups():
            setting.world.lead(number, None)
        responses = await stream.request_many(
            *sends(3), ("receive", {"queue": "q", "wait_ms": LONG_MS})
        )
        assert [status for status, _ in responses] == [503] * 4

    run_with_queue_servers(scenario)


def test_too_many_requests_in_flight__the_rest_is_429() -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.one("queue.put", queue="q")
        receive = ("receive", {"queue": "q", "wait_ms": LONG_MS})
        ids = await stream.send(*[receive] * (STREAM_IN_FLIGHT_MAX + 2))
        for status, body in await stream.take(ids[-2:]):
            assert (status, body["code"], body["retry_after_ms"] > 0) == (429, "overloaded", True)
        await until(lambda: setting.services[0].polls.waiting == STREAM_IN_FLIGHT_MAX)

    run_with_queue_servers(scenario)


def test_too_many_bytes_in_flight__429_until_they_complete(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(memory, "STREAM_IN_FLIGHT_BYTES_MAX", 100_000)

    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.one("queue.put", queue="q")
        big = ("send", {"queue": "q", "body_bytes": b"x" * 90_000})
        for _ in range(3):
            responses = await stream.request_many(*[big] * 4)
            assert [status for status, _ in responses] == [201, 201, 429, 429]

    run_with_queue_servers(scenario)


def test_bug_in_the_service__500_and_the_stream_stays_open(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.one("queue.put", queue="q")

        async def broken(queue: str, messages: Any) -> Any:
            raise ZeroDivisionError("a bug")

        with monkeypatch.context() as patch:
            patch.setattr(setting.services[0], "send", broken)
            responses = await stream.request_many(*sends(2))
        assert [(status, body["code"]) for status, body in responses] == [(500, "internal")] * 2
        assert "ZeroDivisionError" in str(caplog.records[-1].__dict__)
        assert (await stream.request_many(*sends(1)))[0][0] == 201

    run_with_queue_servers(scenario)


def test_graceful_shutdown__ignores_new_requests_and_closes_after_the_last_response() -> None:
    async def scenario(setting: Setting) -> None:
        stream, other = await setting.stream(), await setting.stream(2)
        await stream.one("queue.put", queue="q")
        ids = await stream.send(("receive", {"queue": "q", "wait_ms": LONG_MS}))
        await until(lambda: setting.services[0].polls.waiting == 1)
        drain_streams(setting.runners[0].app)
        before = setting.entries()
        await stream.send(sends(1)[0])
        with pytest.raises(TimeoutError):
            await stream.ws.receive(0.1)
        assert setting.entries() == before
        await other.one("send", queue="q", body_json=b"1")
        [(status, body)] = await stream.take(ids)
        assert (status, len(body["messages"])) == (200, 1)
        message = await stream.ws.receive(5)
        assert (message.type, message.data) == (WSMsgType.CLOSE, 1001)
        assert (await other.one("receive", queue="q"))[1] == {"messages": []}

    run_with_queue_servers(scenario)


def test_immediate_shutdown__close_code_shows_whether_requests_were_in_flight() -> None:
    async def scenario(setting: Setting) -> None:
        idle, busy = await setting.stream(), await setting.stream()
        await idle.one("queue.put", queue="q")
        await busy.send(("receive", {"queue": "q", "wait_ms": LONG_MS}))
        polls = setting.services[0].polls
        await until(lambda: polls.waiting == 1)
        closing = asyncio.ensure_future(setting.runners[0].cleanup())
        for stream, code in ((idle, 1001), (busy, 1012)):
            message = await stream.ws.receive(5)
            assert (message.type, message.data) == (WSMsgType.CLOSE, code)
        await closing
        await until(lambda: polls.waiting == 0)

    run_with_queue_servers(scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_sdk_nodes_stop_one_after_another__no_send_fails_and_none_happens_twice() -> None:
    async def scenario(setting: Setting) -> None:
        async with connect(setting.urls) as client:
            jobs = client.queue("jobs")
            await jobs.create()
            sent: list[str] = []
            stop = asyncio.Event()

            async def produce() -> None:
                while not stop.is_set():
                    sent.append(await jobs.send(len(sent)))

            producers = [asyncio.create_task(produce()) for _ in range(20)]
            for runner in setting.runners[:2]:
                before = len(sent)
                await until(lambda enough=before + 200: len(sent) > enough)
                await drain(runner)
            before = len(sent)
            await until(lambda: len(sent) > before + 200)
            stop.set()
            await asyncio.gather(*producers)
            stats = await setting.services[2].stats(["jobs"])
            assert stats["jobs"]["sent"] == len(set(sent)) == len(sent)
        assert not setting.routes_used()

    run_with_queue_servers(scenario)


def test_tokens__checked_at_the_handshake() -> None:
    guard = Guard([TokenSpec("app", sha256(b"secret").hexdigest(), "client")])

    async def scenario(setting: Setting) -> None:
        url = setting.urls[0] + PATH
        for headers in ({}, {"Authorization": "Bearer other"}):
            async with setting.http.get(url, headers=headers) as refused:
                assert refused.status == 401
        headers = {"Authorization": "Bearer secret"}
        stream = RawStream(await setting.http.ws_connect(url, headers=headers))
        assert (await stream.one("queue.put", queue="q"))[0] == 201

    run_with_queue_servers(scenario, guard)


def test_sdk__all_operations_use_only_the_stream() -> None:
    async def scenario(setting: Setting) -> None:
        async with connect(setting.urls) as client:
            jobs = client.queue("jobs")
            await jobs.create(visibility_ms=LONG_MS)
            before = setting.entries()
            ids = await asyncio.gather(
                *(jobs.send({"n": n}, headers={"h": "1"}) for n in range(20))
            )
            assert setting.entries() - before == 1
            await jobs.send(b"\x00\xff", key="k")
            taken: list[Message] = []
            while len(taken) < 21:
                taken += await jobs.receive(30, wait=5.0)
            by_id = {message.id: message for message in taken}
            assert [by_id[one].body for one in ids] == [{"n": n} for n in range(20)]
            assert (by_id[ids[0]].headers, by_id[ids[0]].deliveries) == ({"h": "1"}, 1)
            [raw] = [message for message in taken if message.key == "k"]
            assert (raw.body, raw.body_bytes, raw.data) == (None, b"\x00\xff", b"\x00\xff")
            await jobs.nack(raw)
            [again] = await jobs.receive(wait=5.0)
            assert (again.id, again.deliveries) == (raw.id, 2)
            with pytest.raises(Conflict) as stale:
                await jobs.ack(raw)
            assert stale.value.code == "stale_receipt"
            await asyncio.gather(*(jobs.ack(message) for message in taken if message is not raw))
            await jobs.ack(again)
            with pytest.raises(NotFound) as unknown:
                await client.queue("nope").receive()
            assert unknown.value.code == "unknown_queue"
            with pytest.raises(Invalid, match="delay is a number of seconds, 0 or more, not -1"):
                await jobs.send(1, delay=-1.0)
        assert not setting.routes_used()

    run_with_queue_servers(scenario)


def test_sdk_receive_that_is_cancelled__ends_at_the_node_too() -> None:
    async def scenario(setting: Setting) -> None:
        async with connect(setting.urls[0]) as client:
            jobs = client.queue("jobs")
            await jobs.create(visibility_ms=LONG_MS, max_deliveries=1)
            for _ in range(3):
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.05):
                        await jobs.receive(wait=20.0)
            await until(lambda: setting.services[0].polls.waiting == 0)
            await jobs.send(1)
            [message] = await jobs.receive(wait=5.0)
            assert (message.deliveries, message.tries) == (1, 1)

    run_with_queue_servers(scenario)


def test_sdk_receive_cancelled_as_messages_arrive__they_are_released_without_an_attempt() -> None:
    async def scenario(setting: Setting) -> None:
        async with connect(setting.urls[0]) as client:
            jobs = client.queue("jobs")
            await jobs.create(visibility_ms=LONG_MS, max_deliveries=1)
            await jobs.send(1)
            cancelled = 0
            for iterations in range(200):  # cancel at every stage of the receive
                receiving = asyncio.ensure_future(jobs.receive(wait=20.0))
                for _ in range(iterations):
                    await asyncio.sleep(0)
                if not receiving.cancel():
                    break
                cancelled += 1
                await asyncio.wait([receiving])
            [message] = await receiving
            assert cancelled > 3
            assert message.deliveries > 1, "it was never under way"
            assert message.tries == 1
            await jobs.release(message)
            [message] = await jobs.receive(wait=5.0)
            assert message.tries == 1

    run_with_queue_servers(scenario)


def test_graceful_shutdown_during_a_long_poll__a_later_send_moves_to_another_node():
    async def scenario(setting):
        async with connect(setting.urls) as client:
            jobs = client.queue("jobs")
            await jobs.create(partitions=8)  # Every node leads a partition, so none sends a hint.
            receiving = asyncio.ensure_future(jobs.receive(wait=10.0))
            await until(lambda: setting.services[0].polls.waiting == 1)
            drain_streams(setting.runners[0].app)
            sending = asyncio.ensure_future(jobs.send(1))
            await drain(setting.runners[0])
            assert not sending.done()
            await setting.runners[0].cleanup()
            assert [await sending] == [message.id for message in await receiving]

    run_with_queue_servers(scenario)


def test_sdk_create__changes_only_what_it_names() -> None:
    async def scenario(setting: Setting) -> None:
        async with connect(setting.urls[0]) as client:
            jobs = client.queue("jobs")
            await jobs.create(visibility_ms=5, max_length=6)
            await jobs.create()
            await jobs.create(max_deliveries=7)
        assert (await setting.services[0].get("jobs")).settings == QueueSettings(
            5, 7, 6, partitions=1
        )

    run_with_queue_servers(scenario)


def test_sdk_node_fails_during_a_receive__retries_on_another_node() -> None:
    async def scenario(setting: Setting) -> None:
        async with connect(setting.urls) as client:
            jobs = client.queue("jobs")
            await jobs.create()
            receiving = asyncio.ensure_future(jobs.receive(wait=10.0))
            await until(lambda: setting.services[0].polls.waiting == 1)
            await setting.runners[0].cleanup()  # with 1012: what it took is unanswered
            await until(lambda: setting.services[1].polls.waiting == 1)
            await jobs.send(1)
            [message] = await receiving
            assert (message.body, message.deliveries) == (1, 1)

    run_with_queue_servers(scenario)


def test_sdk_body_that_python_cannot_decode__is_returned_as_text() -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.one("queue.put", queue="q")
        await stream.one("send", queue="q", body_json=b"[1e400]")
        async with connect(setting.urls[0]) as client:
            [message] = await client.queue("q").receive(wait=5.0)
        assert (message.body, message.data) == (None, b"[1e400]")

    run_with_queue_servers(scenario)


def test_sends_of_two_connections__share_a_command_and_an_invalid_one_fails_alone() -> None:
    class Connection:
        compact = False

        def __init__(self):
            self.connection, self.responses = self, []

        def spawn(self, request_ids, work):
            tasks.append(asyncio.create_task(work))

        def finish(self, request_id, status, body):
            self.responses.append(body.id)

        def fail(self, request_ids, error):
            self.responses.append(error)

    class Service:
        async def send(self, queue, messages):
            calls.append(list(messages))
            if "bad" in messages:
                raise Invalid("bad")
            return SentRange(0, range(10 * len(calls), 10 * len(calls) + len(messages)))

    async def send_together(*messages):
        batches, connections = SendBatches(Service()), [Connection() for _ in messages]
        for connection, message in zip(connections, messages, strict=True):
            batches.add("q", SendRequest(connection, 1, [message], True), 1)
        await asyncio.gather(*tasks)
        return [response for each in connections for response in each.responses]

    tasks, calls = [], []
    assert asyncio.run(send_together("a", "b")) == ["0-10", "0-11"]
    assert calls == [["a", "b"]]
    tasks, calls = [], []
    error, sent = asyncio.run(send_together("bad", "b"))
    assert (type(error), sent) == (Invalid, "0-30")


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("together", [False, True])
def test_concurrent_receives_of_large_messages__the_client_stays_connected(together) -> None:
    async def scenario(setting: Setting) -> None:
        stream = await setting.stream()
        await stream.one("queue.put", queue="q")
        for _ in range(48):
            await stream.one("send", queue="q", body_bytes=bytes(1_000_000))
        # Requests with different options are executed separately.
        receives = [
            ("receive", {"queue": "q", "visibility_ms": LONG_MS + (0 if together else number)})
            for number in range(48)
        ]
        responses = await stream.request_many(*receives)
        assert [len(body["messages"]) for _, body in responses] == [1] * 48

    run_with_queue_servers(scenario)
