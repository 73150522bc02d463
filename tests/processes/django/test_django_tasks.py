"""A Django project with `dss.django_tasks`."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import pytest

import dss
from helpers.processes.dss_up import environment

SETTINGS = """
import os

SECRET_KEY, USE_TZ, INSTALLED_APPS = "test", True, ["shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
MAIN, MAIL = os.environ["NAME"], os.environ["NAME"] + "-mail"
TASKS = {
    "default": {
        "BACKEND": "dss.django_tasks.DssBackend",
        "QUEUES": [MAIN, MAIL],
        "OPTIONS": {
            "processes": 1,
            "pause": 0,
            "schedules": {"tick": {"task": "shop.tasks.tick", "cron": "* * * * * *"}},
        },
    }
}
"""
TASKS = """
import pathlib, time
from django.conf import settings
from django.db import connection
from django import tasks
from django.tasks import signals

def log(line):
    with open("log", "a") as file:
        print(line, file=file)

def finished(sender, task_result, **kwargs):
    log(f"finished {task_result.id} {task_result.status}")

signals.task_finished.connect(finished)

@tasks.task(queue_name=settings.MAIN)
def add(a, b):
    log(f"add {a}")
    return {"sum": a + b}

@tasks.task(queue_name=settings.MAIL)
async def greet(name):
    return f"hello {name}"

@tasks.task(queue_name=settings.MAIN, takes_context=True, retries=2)
def flaky(context, succeed_at):
    if context.attempt < succeed_at:
        raise ValueError(f"attempt {context.attempt}")
    return context.task_result.id

@tasks.task(queue_name=settings.MAIN, timeout=1)
def hang():
    time.sleep(600)

@tasks.task(queue_name=settings.MAIN)
def break_connection():
    with connection.cursor() as cursor:
        cursor.execute("select 1")
    connection.connection.close()

@tasks.task(queue_name=settings.MAIL)
def tick():
    pathlib.Path("ticked").touch()

def plain():
    pass

renamed = tasks.task(queue_name=settings.MAIN)(plain)
"""
SITE = """
import asyncio, json, pathlib, subprocess, sys, time
from datetime import timedelta
import django

django.setup()
from django.utils import timezone
from django import tasks
from django.tasks import exceptions
from shop.tasks import add, break_connection, flaky, greet, hang, renamed

def wait(condition):
    while not condition():
        time.sleep(0.02)

def ended(result):
    wait(lambda: result.refresh() or result.is_finished)
    return result

try:
    renamed.enqueue()
except exceptions.TaskException as error:
    assert "shop.tasks.plain is not the task" in str(error)
else:
    raise AssertionError("a task that no worker finds was enqueued")
queued = [add.using(priority=priority).enqueue(priority, b=1) for priority in (-1, 0, 1)]
later = add.using(run_after=timezone.now() + timedelta(days=2)).enqueue(99, 1)
assert add.get_result(queued[0].id).status == queued[0].status == "READY"
print("enqueued", flush=True)

assert [ended(each).return_value for each in queued] == [{"sum": 0}, {"sum": 1}, {"sum": 2}]
log = pathlib.Path("log").read_text().splitlines()
assert [line for line in log if line.startswith("add")] == ["add 1", "add 0", "add -1"]
assert f"finished {queued[0].id} SUCCESSFUL" in log
first = tasks.default_task_backend.get_result(queued[0].id)
assert (first.args, first.kwargs, first.task.priority, first.attempts) == ([-1], {"b": 1}, -1, 1)
assert first.enqueued_at <= first.started_at <= first.finished_at
assert ended(asyncio.run(greet.aenqueue("ann"))).return_value == "hello ann"

recovered, failed = ended(flaky.enqueue(3)), ended(flaky.enqueue(4))
assert (recovered.return_value, recovered.attempts, len(recovered.errors)) == (recovered.id, 3, 2)
for number, error in enumerate(recovered.errors, 1):
    assert f"ValueError: attempt {number}" in error.traceback and "in flaky" in error.traceback
for each in (recovered, failed):
    assert each.enqueued_at <= each.started_at < each.last_attempted_at <= each.finished_at
    assert len(each.worker_ids) == 3 and all(each.worker_ids)
assert (failed.status, [each.exception_class for each in failed.errors]) == (
    "FAILED", [ValueError] * 3
)
assert "ValueError: attempt 3" in failed.errors[-1].traceback
assert ended(add.enqueue("one", 1)).errors[0].exception_class is TypeError

killed = ended(hang.enqueue())
assert (killed.status, killed.errors[0].exception_class.__name__) == ("FAILED", "TaskFailed")
assert "timeout of 1 s" in killed.errors[0].traceback
assert [ended(break_connection.enqueue()).status for _ in range(3)] == ["SUCCESSFUL"] * 3

later = add.get_result(later.id)
assert later.status == "READY" and later.task.run_after > timezone.now()

def dss_queue(verb, *words):
    command = ["-m", "dss.cli.main", "queue", verb, add.queue_name, *words, "--json"]
    return json.loads(subprocess.check_output([sys.executable, *command]))

dss_queue("cancel", later.id)
assert "it was cancelled" in ended(later).errors[0].traceback
letters = {}
while not {failed.id, killed.id} <= letters.keys():
    letters = {one["task"]["id"]: one["report"] for one in dss_queue("peek", "--dead")["items"]}
assert "in flaky" in letters[failed.id]["traceback"]
assert letters[killed.id]["exhausted"]
assert killed.worker_ids[-1].endswith(f":{letters[killed.id]['pid']}")
for unknown in ("0" * 32, "../x", ""):
    try:
        add.get_result(unknown)
    except exceptions.TaskResultDoesNotExist:
        continue
    raise AssertionError(unknown)
wait(pathlib.Path("ticked").exists)
"""
ASYNC_WORKER = """
import asyncio, os, threading
import django

django.setup()
from asgiref.sync import sync_to_async
from django.db import connection
from dss.client import TaskFailed, Worker, connect

worker = Worker(queue=os.environ["NAME"])

def query():
    with connection.cursor() as cursor:
        cursor.execute("select 1")
    used.append(connection.connection)
    connection.connection.close()

@worker.task("query", retries=0, result_ttl=60)
async def query_async():
    await sync_to_async(query)()

@worker.task("stuck", retries=0, timeout=0.1, result_ttl=60)
async def stuck():
    await sync_to_async(gate.wait)()

async def main():
    async with connect() as worker.client:
        working = asyncio.create_task(worker.run())
        for _ in range(2):
            await query_async.result(await query_async.send())
        try:
            await stuck.result(await stuck.send(), wait=30)
        except TaskFailed as failure:
            failures.append(str(failure))
        finally:
            gate.set()
        worker.stop()
        await working

used, failures, gate = [], [], threading.Event()
asyncio.run(main())
assert used[0] is not used[1]
assert "longer than its timeout" in failures[0]
"""


@pytest.fixture
def project(cluster, tmp_path):
    """Write the project, and return the arguments of `Popen` for its programs."""
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    (tmp_path / "shop/tasks.py").write_text(TASKS)
    (tmp_path / "settings.py").write_text(SETTINGS)
    variables = {
        "DJANGO_SETTINGS_MODULE": "settings",
        "DSS_ENDPOINTS": cluster.endpoints(),
        "NAME": f"django-{uuid4().hex}",
        "PYTHONPATH": str(Path(dss.__file__).parents[1]),
    }
    return {"cwd": tmp_path, "env": environment() | variables}


@pytest.mark.smoke
@pytest.mark.slow
def test_site__enqueues_tasks_and_reads_their_results(project):
    python = sys.executable
    command = [python, "-m", "dss.cli.main", "worker", "dss.django_tasks"]
    with subprocess.Popen([python, "-c", SITE], stdout=subprocess.PIPE, **project) as site:
        assert site.stdout.readline() == b"enqueued\n"
        with subprocess.Popen(command, start_new_session=True, **project) as worker:
            try:
                assert site.wait(120) == 0
                worker.terminate()
                assert worker.wait(60) == 0
            finally:
                site.kill()
                with suppress(ProcessLookupError):
                    os.killpg(worker.pid, signal.SIGKILL)


@pytest.mark.slow
def test_async_tasks__get_new_connections_and_time_out_during_a_query(project):
    done = subprocess.run([sys.executable, "-c", ASYNC_WORKER], timeout=120, **project)
    assert done.returncode == 0
