"""`dss queue` shows, searches and cancels tasks, and asks before it deletes messages."""

import asyncio
import io
import json
import os
import socket
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from dss.base.task_formats import PREFIX_HEADER, celery_notifications
from dss.celery.envelope import Envelope, encode
from dss.cli.main import main
from dss.client import Client, Reject, Worker, connect
from dss.server.core.queues.commands import SetClock
from helpers.clients.queue_stats import counts
from helpers.in_process.queue_servers import Setting, run_with_queue_servers

Dss = Callable[..., Awaitable[tuple[int, str, str]]]


def with_dss(
    capsys: pytest.CaptureFixture[str],
    scenario: Callable[[Dss, Client], Awaitable[None]],
    **settings: Any,
) -> None:
    async def whole(setting: Setting) -> None:
        async def dss(*words: str) -> tuple[int, str, str]:
            capsys.readouterr()
            code = await asyncio.to_thread(main, ["queue", *words, "--endpoints", setting.urls[0]])
            return code, *capsys.readouterr()

        for number in setting.world.queue_groups():
            setting.world.apply(number, [SetClock(round(1_000 * time.time()))])
        async with connect(setting.urls, name="billing") as client:
            await scenario(dss, client)

    run_with_queue_servers(whole, **settings)


def test_celery_task__is_listed_by_name_and_cancelled_by_its_id(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def scenario(dss: Dss, client: Client) -> None:
        queue = client.queue("celery")
        await queue.create()
        for task_id in ("id-10", "id-1"):
            headers = {"task": "remind\x1b[2J", "id": task_id, "argsrepr": "(4711,)"}
            sent = encode(Envelope("application/json", "utf-8", headers, {}, {}, b"[]"))
            await queue.send(sent.body, headers=sent.headers, delay=3_600)
        _, out, _ = await dss("peek", "celery", "--state", "delayed")
        assert out.splitlines()[1].split()[-3:] == ["id-10", r"remind\u001b[2J", "(4711,)"]
        code, out, err = await dss("cancel", "celery", "id-1")
        assert (code, "(id-1) is cancelled" in out, "chain" in err) == (0, True, False)
        [left] = json.loads((await dss("peek", "celery", "--json"))[1])["items"]
        assert (left["task"]["id"], "body_base64" in left) == ("id-10", True)

    with_dss(capsys, scenario)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("by", ["task", "message"])
def test_task_id_that_looks_like_a_message_id__never_cancels_another_task(capsys, monkeypatch, by):
    monkeypatch.setattr("dss.server.services.queues.admin.peek.SEARCH_MESSAGES_MAX", 2)
    monkeypatch.setattr("dss.server.services.queues.admin.peek.SEARCH_BATCH", 2)

    async def scenario(dss, client):
        async def send(name, task_id):
            headers = {"task": name, "id": task_id}
            sent = encode(Envelope("application/json", "utf-8", headers, {}, {}, b"[]"))
            return await queue.send(sent.body, headers=sent.headers)

        queue = client.queue("celery")
        await queue.create()
        ambiguous = await send("message", "a")
        unambiguous = ["4711-2026", f"1-{10**30}", "0-0", "b"]
        for task_id in unambiguous:
            await send("other", task_id)
        unambiguous.append(await send("other", "c"))
        await send("task", ambiguous)
        code, _, err = await dss("cancel", "celery", ambiguous)
        assert (code, "--by task" in err, len(await queue.peek())) == (1, True, 7)
        for each in reversed(unambiguous):
            assert "task other" in (await dss("cancel", "celery", each))[1]
        assert f"task {by} (" in (await dss("cancel", "celery", ambiguous, "--by", by))[1]
        assert len(await queue.peek()) == 1
        await send("task", plain := await queue.send("not a task"))
        assert "--by task" in (await dss("cancel", "celery", plain))[2]

    with_dss(capsys, scenario)


@pytest.mark.parametrize(
    ("prefix", "is_own"),
    [("shop/eu_", True), ("shop/a/", True), ("shop/b/", False), ("b/", False), ("shop", False)],
)
def test_celery_result_key__stays_in_the_queues_namespace(prefix, is_own):
    message = ("shop/a/celery", "export", "1", {PREFIX_HEADER: prefix}, b"", 0.0)
    steps = celery_notifications(*message, is_ordered=False)
    assert [write.key for write in steps.writes] == [f"{prefix}task/1"] * is_own
    assert len(steps.notices) == (not is_own)


def test_failed_tasks__show_their_reason_traceback_and_worker(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def scenario(dss: Dss, client: Client) -> None:
        worker = Worker(client)

        def look_up_vat(kind: str) -> None:
            raise Reject("no such order") if kind == "rejects" else KeyError("vat" * 2_000)

        for name, retries in (("retried", 1), ("exhausted", 0), ("rejects", 0)):
            await worker.task(name, retries=retries, pause=600)(look_up_vat).send(name)
        running = asyncio.create_task(worker.run(signals=False))
        await counts(client.queue("tasks"), delayed=1, dead=2)
        worker.stop()
        await running

        assert "KeyError: 'vatvat" in (await dss("peek", "tasks"))[1]
        for words in ((), ("--dead", "--search", "EXHAUSTED")):
            _, out, _ = await dss("peek", "tasks", "--details", *words)
            facts = {line[:14].strip(): line[14:] for line in out.splitlines()}
            identity = ["billing", socket.gethostname(), str(os.getpid())]
            assert [facts["worker"], facts["host"], facts["pid"]] == identity
            assert "in look_up_vat" in out
            assert out.splitlines()[-1].startswith("    KeyError: 'vat")
            assert "runner.py" not in out
        _, out, _ = await dss("peek", "tasks", "--dead")
        rows = {line.split()[-2]: line for line in out.splitlines()}
        assert "failed every attempt" in rows["exhausted"]
        assert "rejected" in rows["rejects"]
        [retried] = await client.queue("tasks").peek()
        causes = [one.cause async for one in client.queue("tasks").dead_letters()]
        assert (retried.tries, causes) == (1, ["rejected", "rejected"])

    with_dss(capsys, scenario)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("words", [(), ("--newest",), ("--dead",)])
def test_long_search__stops_and_continues_until_it_has_found_each_match_once(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, words: tuple[str, ...]
) -> None:
    monkeypatch.setattr("dss.server.services.queues.admin.peek.SEARCH_MESSAGES_MAX", 7)
    monkeypatch.setattr("dss.server.services.queues.admin.peek.SEARCH_BATCH", 3)
    monkeypatch.setattr("dss.cli.queues.peek.SEARCH_REQUESTS_MAX", 1)

    async def scenario(dss: Dss, client: Client) -> None:
        queue = client.queue("jobs")
        await queue.create(partitions=4)
        wanted = []
        for number in range(90):
            text = "Größe" if 30 <= number < 60 and number % 7 < 3 else "other"
            body = {"task": "resize", "args": [text]} if number % 2 else text
            sent = await queue.send(body, key=str(number))
            wanted += [sent] * (text != "other")
        while "--dead" in words and (held := await queue.receive(90)):
            await queue.reject(*held)
        found, cursor, stops = [], [], 0
        while True:
            search = ("--search", "GRÖSSE", "--max", "3", "--json")
            _, out, err = await dss("peek", "jobs", *search, *words, *cursor)
            page = json.loads(out)
            found += [one["id"] for one in page["items"]]
            if page["next"] is None:
                break
            cursor = ["--cursor", page["next"]]
            assert " ".join(cursor) in err
            stops += len(page["items"]) < 3
        assert (sorted(found), err) == (sorted(wanted), "")
        assert stops

    with_dss(capsys, scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_purge_of_a_dead_letter_queue__names_its_letters_before_it_deletes_them(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dss.cli.queues.admin.should_ask", lambda _: True)
    monkeypatch.setattr(sys, "stdin", io.StringIO("y"))

    async def scenario(dss: Dss, client: Client) -> None:
        await dss("create", "failed")
        jobs = client.queue("jobs")
        await jobs.create(dead_letter_queue="failed")
        await jobs.send(1)
        await jobs.reject(*await jobs.receive())
        code, out, err = await dss("purge", "failed")
        assert err.startswith("This deletes 1 dead letter from other queues.")
        assert (code, out.startswith("1 message deleted")) == (0, True)

    with_dss(capsys, scenario)


def test_delete__asks_only_on_a_terminal_and_if_messages_would_be_lost(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def answer(text: str, is_terminal: bool = True) -> None:
        monkeypatch.setattr(sys, "stdin", io.StringIO(text))
        for stream in (sys.stdin, sys.stderr):
            monkeypatch.setattr(stream, "isatty", lambda: is_terminal)

    async def scenario(dss: Dss, client: Client) -> None:
        for name in ("asked", "forced", "script"):
            await dss("send", name, "a", "b")
        await dss("create", "empty")
        for text, expected in (("", 1), ("n\n", 1), ("y\n", 0)):
            answer(text)
            code, _, err = await dss("delete", "asked")
            assert (code, "its settings and 2 messages." in err) == (expected, True)
        assert (await dss("delete", "empty"))[::2] == (0, "")
        assert (await dss("delete", "forced", "--yes"))[::2] == (0, "")
        answer("", is_terminal=False)
        assert (await dss("delete", "script"))[::2] == (0, "")
        assert json.loads((await dss("list", "--json"))[1]) == {"items": []}

    with_dss(capsys, scenario)
