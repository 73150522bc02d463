"""With `requeue_on_shutdown`, a task that a shutdown cuts off keeps its only attempt."""

import signal
import subprocess
import sys
from contextlib import ExitStack
from uuid import uuid4

import pytest

from dss.client import Invalid, sync
from dss.testing import Cluster
from helpers.marks import linux_only
from helpers.processes.dss_up import environment
from helpers.waiting import wait_until

pytestmark = [pytest.mark.slow, linux_only]

TIMEOUT_S = 90
BODY = """
import asyncio, ctypes, os, subprocess, time
from pathlib import Path

QUEUE = os.environ["QUEUE"]

def block(how):
    if Path("started").exists():
        return "done"
    Path("started").touch()
    if how == "subprocess":
        subprocess.run(["sleep", "600"], check=True)
    if how == "gil":
        ctypes.PyDLL(None).sleep(600)
    while how == "crash" and not Path("crash").exists():
        time.sleep(0.01)
    if how == "crash":
        os._exit(1)
    time.sleep(600)
"""
SITE = f"""{BODY}
from dss.client import Reject, Worker

worker = Worker(queue=QUEUE, lease=2)
worker.task("def", retries=0)(block)

@worker.task("async", retries=0)
async def wait(how):
    if how == "to_thread":
        return await asyncio.to_thread(block, how)
    if not Path("started").exists():
        Path("started").touch()
        try:
            await asyncio.sleep(600)
        finally:
            if how == "reject":
                raise Reject("half done")
"""
DJANGO_SITE = f"""{BODY}
import django
from django.conf import settings

options = {{"requeue_on_shutdown": True, "lease": 2}}
backend = {{"BACKEND": "dss.django_tasks.DssBackend", "QUEUES": [QUEUE], "OPTIONS": options}}
settings.configure(TASKS={{"default": backend}})
django.setup()
from dss.django_tasks import worker
from django import tasks
from django.tasks import signals

@tasks.task(queue_name=QUEUE)
def export(how):
    return block(how)

def on_finished(task_result, **kwargs):
    with Path("finished").open("a") as file:
        print(task_result.status, len(task_result.errors), task_result.attempts, file=file)

signals.task_finished.connect(on_finished)
"""


@pytest.fixture(scope="module")
def nodes():
    with Cluster() as cluster:
        yield cluster


class Site:
    def __init__(self, nodes, folder, stack):
        self.nodes, self.folder, self.stack = nodes, folder, stack
        self.queue = stack.enter_context(sync.connect(nodes.endpoints)).queue(uuid4().hex)
        self.queue.create()

    def start(self, source, *options):
        (self.folder / "site_under_test.py").write_text(source)
        worker = subprocess.Popen(
            [sys.executable, "-m", "dss.cli.main", "worker", "site_under_test", *options],
            cwd=self.folder,
            env=environment() | {"QUEUE": self.queue.name, "DSS_ENDPOINTS": self.nodes.endpoints},
        )
        self.stack.callback(worker.wait)
        self.stack.callback(worker.kill)
        return worker

    def stop_during(self, task, how, worker):
        self.queue.send({"task": task, "args": [how]})
        wait_until("the task runs", (self.folder / "started").exists, TIMEOUT_S)
        worker.terminate()

    def wait_for(self, state):
        wait_until(f"a task is {state}", lambda: self.queue.stats()[state], TIMEOUT_S)


@pytest.fixture
def site(nodes, tmp_path):
    with ExitStack() as stack:
        yield Site(nodes, tmp_path, stack)


@pytest.mark.parametrize(
    ("task", "how", "processes"),
    [
        ("async", "sleep", False),
        ("async", "sleep", True),
        ("async", "to_thread", False),
        pytest.param("def", "sleep", False, marks=pytest.mark.smoke),
        ("def", "sleep", True),
        ("def", "subprocess", False),
        ("def", "gil", True),
    ],
)
def test_task_is_cut_off__the_next_worker_runs_it(site, task, how, processes):
    options = ["--grace", "0.1", "--requeue-on-shutdown", *processes * ["--processes", "1"]]
    worker = site.start(SITE, *options)
    site.stop_during(task, how, worker)
    if how == "to_thread":  # Only a second signal ends the wait for such a thread.
        worker.send_signal(signal.SIGINT)
    assert worker.wait(TIMEOUT_S) == 0
    [message] = site.queue.peek()
    assert (message.tries, message.state != "leased") == (0, True)
    site.start(SITE)
    site.wait_for("acked")


@pytest.mark.parametrize(("how", "options"), [("sleep", []), ("reject", ["--requeue-on-shutdown"])])
def test_option_is_off_or_the_task_rejects__it_is_a_dead_letter(site, how, options):
    site.stop_during("async", how, site.start(SITE, "--grace", "0.1", *options))
    site.wait_for("dead")


def test_child_crashes_during_the_grace_period__its_attempt_counts(site):
    worker = site.start(SITE, "--grace", "60", "--processes", "1", "--requeue-on-shutdown")
    site.stop_during("def", "crash", worker)
    (site.folder / "crash").touch()
    worker.wait(TIMEOUT_S)
    wait_until("its lease has ended", lambda: not site.queue.stats()["leased"], TIMEOUT_S)
    assert site.queue.stats()["released"] == 0


@pytest.mark.parametrize("how", ["sleep", "subprocess"])
def test_django_task_is_cut_off__it_finishes_once_and_without_errors(site, how):
    worker = site.start(DJANGO_SITE, "--grace", "0.1")
    site.stop_during("site_under_test.export", how, worker)
    assert worker.wait(TIMEOUT_S) == 0
    site.start(DJANGO_SITE)
    site.wait_for("acked")
    assert (site.folder / "finished").read_text() == "SUCCESSFUL 0 1\n"


def test_option_is_no_bool__is_refused():
    with pytest.raises(Invalid, match="True or False"):
        sync.Worker(requeue_on_shutdown="false")
