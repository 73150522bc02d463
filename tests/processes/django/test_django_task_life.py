"""The result of a Django task shows how the task has ended, or that it waits again."""

import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest

import dss
from helpers.processes.dss_up import environment

pytestmark = pytest.mark.slow

SETTINGS = """
import os

SECRET_KEY, USE_TZ = "test", True
MAIN, OTHER = os.environ["NAME"], os.environ["NAME"] + "-other"
TASKS = {"default": {
    "BACKEND": "dss.django_tasks.DssBackend",
    "QUEUES": [MAIN, OTHER],
    "OPTIONS": {"imports": ["jobs"], "pause": 0, "queue_settings": {MAIN: {"partitions": 1}}},
}}
"""
JOBS = """
import asyncio, json, os, subprocess, time
from django.conf import settings
from dss.client import report_progress
from django import tasks
from django.tasks import signals

script, finished, starts = [], [], []

def on_finished(sender, task_result, **kwargs):
    stored = task_result.task.get_result(task_result.id)
    finished.append((task_result.id, task_result.status, stored.status))

signals.task_finished.connect(on_finished)

@tasks.task(queue_name=settings.MAIN)
def export():
    step = script.pop(0)
    if isinstance(step, Exception):
        raise step
    return step

@tasks.task(queue_name=settings.MAIN)
def change(items, fail):
    items.append("changed")
    return json.loads("{") if fail else items

@tasks.task(queue_name=settings.MAIN)
def invoice():
    return "invoice"

@tasks.task(queue_name=settings.MAIN, retries=3)
def loop():
    starts.append("def")
    while True:
        report_progress("looping")
        time.sleep(0.01)

@tasks.task(queue_name=settings.MAIN, retries=3)
async def async_loop():
    starts.append("async def")
    while True:
        report_progress("looping")
        await asyncio.sleep(0.01)

@tasks.task(queue_name=settings.MAIN, retries=3)
def convert():
    starts.append("subprocess")
    process = subprocess.Popen(["sleep", "600"])
    report_progress("looping")
    process.wait()
"""
START = """
import asyncio, threading, time
import django

django.setup()
from django.conf import settings
from dss.django_tasks import worker
from django.tasks import exceptions
from dss.testing import run_until_empty
from jobs import *

backend = export.get_backend()
queue = backend.client.queue(export.queue_name)

def work(*steps):
    script.extend(steps)
    run_until_empty(worker(), check=False, timeout=100)

def seen(result):
    asyncio.run(result.arefresh())
    errors = [one.exception_class.__name__ for one in result.errors]
    assert backend.get_result(result.id).status == result.status
    assert (result.finished_at is not None) == result.is_finished
    return result.status, *errors
"""
ENDINGS = """
def expire(result):
    # Django has no option for a TTL, but another producer can send such a message.
    [message] = queue.peek()
    queue.purge()
    list(queue.watch(queue.send(message.body, headers=message.headers, ttl=0.01)))

endings = [
    (lambda result: work(7), "SUCCESSFUL", None, "succeeded"),
    (lambda result: work(ValueError()), "FAILED", "ValueError", "failed"),
    (lambda result: queue.cancel(result.id), "FAILED", "TaskFailed", "cancelled"),
    (lambda result: queue.purge(), "FAILED", "TaskGone", "deleted"),
    (expire, "FAILED", "TaskGone", "expired"),
]
for is_redriven in (False, True):
    for end, status, error, state in endings:
        result = export.enqueue()
        assert seen(result) == ("READY",)
        if is_redriven:
            work(KeyError())
            assert seen(result) == ("FAILED", "KeyError")
            assert finished[-1] == (result.id, "FAILED", "RUNNING")
            queue.redrive([backend.message_id(result.id)])
            assert seen(result) == ("READY",)
        assert queue.status(result.id).state == "waiting"
        end(result)
        last = seen(result)
        assert last[0] == status and (not error or last[-1] == error), (state, is_redriven, last)
        assert result.args == [] and result.enqueued_at is not None
        assert queue.status(backend.message_id(result.id)).state == state

moved = export.enqueue()
work(KeyError())
queue.redrive([backend.message_id(moved.id)], to=settings.OTHER)
assert seen(moved) == ("READY",)
work(8)
assert (seen(moved)[0], moved.return_value) == ("SUCCESSFUL", 8)

calls = [task.using(unique_id="order-42").enqueue() for task in (export, invoice, export, invoice)]
assert len({backend.message_id(one.id) for one in calls}) == 2
work(9)
assert [backend.get_result(one.id).return_value for one in calls] == [9, "invoice"] * 2

assert backend.client.cache.get(f"dss/django-tasks/{export.queue_name}/{calls[0].id}") is None

lost = export.enqueue()
queue.delete()
try:
    lost.refresh()
except exceptions.TaskResultDoesNotExist:
    pass
else:
    raise AssertionError(f"a task of a deleted queue is {lost.status}")
"""
RERUNS = """
queue.create(history=3_600)
endings = [
    (lambda result: work(7), ("SUCCESSFUL",)),
    (lambda result: queue.cancel(result.id), ("FAILED", "TaskFailed")),
    (lambda result: queue.purge(), ("FAILED", "TaskGone")),
]
for first_end, _ in endings:
    for second_end, expected in endings:
        result = export.enqueue()
        first_end(result)
        assert queue.rerun(result.id) == result.id
        assert seen(result) == ("READY",)
        assert backend.message_id(result.id) == queue.peek()[0].id
        second_end(result)
        assert seen(result) == expected
"""
CANCELLATIONS = """
running = worker()
thread = threading.Thread(target=running.run, daemon=True)
thread.start()
for task in (loop, async_loop, convert):
    result = task.enqueue()
    next(one for one in queue.watch(result.id) if one.progress == "looping")
    assert seen(result) == ("RUNNING",)
    assert queue.cancel(result.id, wait=None).state == "cancelled"
    assert seen(result) == ("FAILED", "TaskFailed")
    assert result.errors[0].traceback == "it was cancelled"
    assert finished.pop()[:2] == (result.id, "FAILED")
running.stop()
thread.join()
assert (starts, finished) == (["def", "async def", "subprocess"], [])
"""
GROUPS = """
from dss.client import Reject

backend.options["retries"] = 2
result = export.enqueue()
work(ExceptionGroup("a", [KeyError()]), ExceptionGroup("b", [OSError(), Reject("no")]))
assert seen(result) == ("FAILED", "KeyError", "Reject")
assert finished == [(result.id, "FAILED", "RUNNING")]
assert "OSError" in result.errors[-1].traceback
"""
FIELDS = """
# With empty QUEUES, only the id leads to the task's queue. Each thread has its own backend.
backend.queues = set()
settings.TASKS["default"]["QUEUES"] = []
for name in ("default", f"{settings.MAIN}/{'long' * 40}"):
    task = change.using(queue_name=name, priority=7)
    result = task.enqueue([1], fail=False)
    failed = task.enqueue([2], fail=True)
    assert len(result.id) <= 64
    ready = backend.get_result(result.id)
    assert (ready.status, ready.args, ready.kwargs) == ("READY", [[1]], {"fail": False})
    assert (ready.attempts, ready.started_at, ready.finished_at) == (0, None, None)
    running = worker()
    running.configure(queues=[name])
    run_until_empty(running, check=False, timeout=100)
    for sent, status, args in ((result, "SUCCESSFUL", [[1]]), (failed, "FAILED", [[2]])):
        ended = backend.get_result(sent.id)
        assert (ended.status, ended.args, ended.attempts) == (status, args, 1), ended
        assert (ended.task.queue_name, ended.task.priority) == (name, 7)
        assert ended.worker_ids[0].endswith(f":{os.getpid()}")
        assert ended.enqueued_at <= ended.last_attempted_at == ended.started_at <= ended.finished_at
    assert backend.get_result(result.id).return_value == [1, "changed"]
    [error] = ended.errors
    assert error.exception_class is json.JSONDecodeError and "in change" in error.traceback
    backend.client.queue(name).delete()
"""


@pytest.mark.parametrize(
    "program",
    [pytest.param(ENDINGS, marks=pytest.mark.smoke), RERUNS, CANCELLATIONS, GROUPS, FIELDS],
    ids=["endings", "reruns", "cancellations", "groups", "fields"],
)
def test_result__follows_its_task(cluster, tmp_path, program):
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "jobs.py").write_text(JOBS)
    variables = {
        "DJANGO_SETTINGS_MODULE": "settings",
        "DSS_ENDPOINTS": cluster.endpoints(),
        "NAME": f"django-{uuid4().hex}",
        "PYTHONPATH": str(Path(dss.__file__).parents[1]),
    }
    done = subprocess.run(
        [sys.executable, "-c", START + program],
        cwd=tmp_path, env=environment() | variables, timeout=120, capture_output=True, text=True,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-3_000:]
