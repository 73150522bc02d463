"""Every log record about a task names it, in its text and as attributes."""

import ast
import asyncio
import json
import logging
import re
from itertools import product
from pathlib import Path

import pytest

import dss
from dss.base.task_formats import DJANGO_HEADER, LARGE_VALUE_START
from dss.client import Reject, Retry, Snooze
from dss.client.queues.task_logs import label_of, log_task
from dss.client.worker import forced_stops
from helpers.clients.queue_stats import counts
from helpers.fakes.scripted_queue import message
from helpers.in_process.worker_scenarios import running, with_worker
from helpers.waiting import until

ABOUT_THE_WORKER = ("worker of queue", "stopping:", "queue 'tasks':")
FAILURES = {
    "error": lambda: OSError("down"),
    "retry": lambda: Retry("later", delay=0),
    "reject": lambda: Reject("no"),
    "snooze": lambda: Snooze(0.01, pause="key"),
    "timeout": None,
    "hang": None,
}


@pytest.mark.slow
@pytest.mark.smoke
def test_generated_failures__each_record_names_its_task(caplog):
    async def scenario(worker, queue):
        hanging = []

        async def fail(kind):
            if FAILURES[kind] is None:
                hanging.append(kind)
                await asyncio.Future()
            raise FAILURES[kind]() if worker.message.deliveries < 3 else Reject("enough")

        async def send(name, args, is_django):
            task_id = f"result{len(labels)}"
            headers = {DJANGO_HEADER: json.dumps({"id": task_id})} if is_django else {}
            sent = await queue.send({"task": name, "args": args}, headers=headers)
            labels[sent] = (name, task_id if is_django else sent, "tasks")
            return sent

        for kind in FAILURES:
            timeout = 0.01 if kind == "timeout" else None
            worker.task(f"shop.{kind}", retries=1, pause=0, timeout=timeout)(fail)
        await queue.create()
        for crashes, is_django in product((2, 1), (False, True)):
            await send("shop.error", ["error"], is_django)
            for _ in range(crashes):
                held = await queue.receive(10, wait=None, visibility=600)
                await queue.extend(*held, visibility=0.001)
                await counts(queue, leased=0)
        for is_django in (False, True):
            for kind in FAILURES.keys() - {"hang"}:
                await send(f"shop.{kind}", [kind], is_django)
        async with running(worker):
            await counts(queue, dead=len(labels))
            # The failures above release unstarted messages, which would use up the one deferral.
            for is_django in (False, True):
                await send("shop.unknown", [], is_django)
                await send("shop.error", ["too", "many"], is_django)
            await counts(queue, dead=len(labels))
            cancelled, _ = [await send("shop.hang", ["hang"], one) for one in (True, False)]
            await until(lambda: hanging.count("hang") == 2)
            await queue._requests.call("task.cancel", {"id": cancelled})

    labels = {}
    caplog.set_level(logging.DEBUG, "dss.worker")
    caplog.set_level(logging.INFO, "dss.client")
    with_worker(scenario, grace=0.01, unknown_retries=1)
    records = [
        record
        for record in caplog.records
        if record.name in ("dss.worker", "dss.client")
        and not record.getMessage().startswith(ABOUT_THE_WORKER)
    ]
    for record in records:
        text = record.getMessage()
        [label] = [label for sent, label in labels.items() if re.search(rf"\b{sent}\b", text)]
        assert (record.task, record.task_id, record.queue) == label, text
        assert f"{record.task} {record.task_id}" in text
    assert {record.task_id for record in records} == {label[1] for label in labels.values()}
    assert len({(record.filename, record.lineno) for record in records}) >= 7


def test_source__logs_about_a_message_or_task_only_with_its_label():
    """This covers the records that the scenario above does not cause."""
    root, about_a_task = (
        Path(dss.__file__).parent,
        {"message", "task", "attempt", "limit", "record"},
    )
    for folder in ("client/queues", "client/worker", "django_tasks"):
        for path in (root / folder).glob("*.py"):
            for call in ast.walk(ast.parse(path.read_text())):
                if isinstance(call, ast.Call) and ast.unparse(call.func).startswith("_log."):
                    names = {node.id for node in ast.walk(call) if isinstance(node, ast.Name)}
                    assert not names & about_a_task, f"{path}:{call.lineno}: use log_task"


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"body": [1]}, "message id-a"),
        ({"body": {"task": 7}}, "message id-a"),
        ({"body": {"task": "x" * 999}}, f"{'x' * 200} id-a"),
        ({"body": {"task": "%s"}, "headers": {DJANGO_HEADER: "["}}, "%s id-a"),
        (
            {"body_bytes": b'[0, 0, {"id": "c"}]\n[]', "headers": {"task": "add"}},
            "add c (message id-a)",
        ),
        (
            {"body_bytes": LARGE_VALUE_START + b"k\nc", "headers": {"task": "add"}},
            "add c (message id-a)",
        ),
        (
            {"body_bytes": b'{"message_id": "d"}', "headers": {"actor": "add"}},
            "add d (message id-a)",
        ),
        ({"body_bytes": b"\x80pickle", "headers": {"actor": "add"}}, "add id-a"),
    ],
)
def test_any_message__is_logged_even_if_the_application_uses_the_same_attributes(
    fields, text, caplog, request
):
    def with_task_id(*args, **kwargs):
        record = factory(*args, **kwargs)
        record.task_id = "the application's"
        return record

    factory = logging.getLogRecordFactory()
    request.addfinalizer(lambda: logging.setLogRecordFactory(factory))
    logging.setLogRecordFactory(with_task_id)
    label = label_of("jobs", message("a", **fields))
    log_task(logging.getLogger("dss.worker"), logging.ERROR, label, "%s has %s", "failed")
    [record] = caplog.records
    assert (record.getMessage(), record.task_id) == (f"{text} has failed", label.task_id)


@pytest.mark.parametrize(
    ("grace", "stops", "reason"),
    [
        (0.01, 1, "did not end in 0.01 s"),
        (600, 2, forced_stops.SECOND_SIGNAL),
        (600, 0, forced_stops.RUN_CANCELLED),
    ],
)
def test_task_is_cut_off__the_log_and_the_queue_have_the_true_reason(grace, stops, reason, caplog):
    async def scenario(worker, queue):
        began = asyncio.Event()

        @worker.task("export", retries=0)
        async def export():
            began.set()
            await asyncio.Future()

        await export.send()
        working = asyncio.create_task(worker.run(signals=False))
        await began.wait()
        for _ in range(stops):
            worker.stop()
        if not stops:
            working.cancel()
        await asyncio.wait([working])
        [letter] = [one async for one in queue.dead_letters()]
        assert reason in letter.reason
        assert letter.reason in caplog.text

    with_worker(scenario, grace=grace)
