"""Stopping a task ends its own processes, and affects no other task.

One worker runs all means of `isolation_means.py` side by side. For each of them, a first task is
stopped while a second one runs, and a third one follows.
"""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from isolation_means import ASYNC_OWN, ASYNC_SHARED, BLOCKING, POLLED, SHARED, UNSTOPPABLE
from project_lab import Project

from dss.client import sync
from helpers.marks import linux_only
from helpers.processes.dss_serve import Serve
from helpers.processes.dss_up import alive, environment
from helpers.waiting import wait_until

pytestmark = [pytest.mark.slow, linux_only]

TIMEOUT_S = 120
ENDS = ("cancelled", "failed")
IN_THREADS = POLLED | BLOCKING | UNSTOPPABLE | SHARED
CHOICES = {
    "threads": IN_THREADS,
    "child": IN_THREADS,
    "django": IN_THREADS,
    "async": ASYNC_OWN | ASYNC_SHARED,
    "async-child": ASYNC_OWN | ASYNC_SHARED,
    "dramatiq": POLLED | SHARED,
    "celery": SHARED,  # Its thread pool stops no subprocesses.
}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    made = Serve(tmp_path_factory.mktemp("isolation"))
    try:
        made.start()
        yield made
    finally:
        made.kill()


class Site:
    """A worker of `isolation_site.py`. A task's name is its means and its role."""

    def __init__(self, kind, inherits, server, folder, stack):
        self.folder, self.ids, self.sender = folder, {}, None
        project = Project(folder, server.url)
        env = {
            "KIND": kind, "PYTHON_THREAD_INHERIT_CONTEXT": str(int(inherits)),
            "PYTHONPATH": str(Path(__file__).parent),
        }  # fmt: skip
        client = stack.enter_context(sync.connect(server.url))
        self.queue = client.queue(project.queue + ("/celery" if kind == "celery" else ""))
        program = "import isolation_site; isolation_site.{}()"
        self.worker = stack.enter_context(project.running("-c", program.format("work"), **env))
        if kind in ("django", "dramatiq", "celery"):
            env |= {"DSS_ENDPOINTS": server.url, "NAME": project.queue}
            sender = subprocess.Popen(
                [sys.executable, "-c", program.format("send")],
                env=environment() | env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
            )  # fmt: skip
            self.sender = stack.enter_context(sender)
        else:
            self.queue.create()

    def start(self, choices, role):
        for means in choices:
            name = f"{means}.{role}"
            if self.sender is None:
                self.ids[name] = self.queue.send({"task": "job", "args": [means, name]})
            else:
                print(means, name, file=self.sender.stdin, flush=True)
                self.ids[name] = self.sender.stdout.readline().strip()
            # A fork beside another start would inherit that process's pipes, and hide its end.
            self.wait_for([means], f"{role}.started", f"{role}.ended")

    def stop(self, choices, way):
        for means in choices:
            if way == "timeout":
                self.touch([means], "first.expire")
            else:
                self.queue.cancel(self.ids[f"{means}.first"], wait=0)

    def touch(self, choices, suffix):
        for means in choices:
            (self.folder / f"{means}.{suffix}").touch()

    def wait_for(self, choices, *suffixes):
        for means in choices:
            paths = [self.folder / f"{means}.{suffix}" for suffix in suffixes]
            wait_until(paths[0].name, lambda p=paths: any(map(os.path.exists, p)), TIMEOUT_S)

    def wait_for_stop(self, choices):
        for means in choices:
            task_id = self.ids[f"{means}.first"]
            wait_until(means, lambda i=task_id: self.queue.status(i).state in ENDS, TIMEOUT_S)

    def running(self, choices, role):
        """Return the means whose work still has its process."""
        pids = {means: self.folder / f"{means}.{role}.started" for means in choices}
        return [means for means, path in pids.items() if alive(int(path.read_text()))]

    def failures(self, choices, role):
        self.wait_for(choices, f"{role}.ended")
        ends = {means: (self.folder / f"{means}.{role}.ended").read_text() for means in choices}
        return {means: end for means, end in ends.items() if end != "succeeded"}


@pytest.fixture
def open_site(server, tmp_path):
    with ExitStack() as stack:
        yield lambda kind, inherits=False: Site(kind, inherits, server, tmp_path, stack)


def check_isolation(site, choices, way):
    own = [means for means in choices if means in POLLED | BLOCKING | ASYNC_OWN]
    site.start(choices, "first")
    site.start(choices, "second")
    site.stop(choices, way)
    site.wait_for_stop(means for means in choices if means not in UNSTOPPABLE)
    assert site.running(own, "first") == []
    assert site.running(own, "second") == own
    for role in ("first", "second", "third"):
        site.touch(choices, f"{role}.finish")
    assert site.failures(choices, "second") == {}
    site.wait_for(choices, "first.ended")
    site.start(choices, "third")
    assert site.failures(choices, "third") == {}


@pytest.mark.parametrize("inherits", [False, True], ids=["", "inherited contexts"])
@pytest.mark.parametrize(
    ("kind", "way"),
    [(kind, "cancel") for kind in CHOICES] + [("async", "timeout"), ("async-child", "timeout")],
)
def test_tasks_are_stopped__their_processes_end_and_all_others_succeed(
    open_site, kind, way, inherits
):
    check_isolation(open_site(kind, inherits), CHOICES[kind], way)


@pytest.mark.smoke
def test_task_that_started_the_fork_server_or_a_pools_thread_is_cancelled__others_succeed(
    open_site,
):
    choices = ["own_executor-forkserver", "shared_threads"]
    check_isolation(open_site("threads", inherits=True), choices, "cancel")


@pytest.mark.parametrize("way", ["cancel", "timeout"])
def test_task_with_its_own_process_is_stopped__the_next_can_use_what_it_has_started(open_site, way):
    site = open_site("async-child-solo")
    for means in [*ASYNC_SHARED.keys() - {"single_flight"}, "waited"]:
        site.start([means], "first")
        site.stop([means], way)
        site.wait_for_stop([means])
        assert site.running([means], "first") == ([] if means in ASYNC_OWN else [means])
        site.touch([means], "first.finish")
        site.touch([means], "second.finish")
        site.start([means], "second")
        assert site.failures([means], "second") == {}


@pytest.mark.parametrize("kind", ["threads", "child", "async"])
def test_shutdown_cuts_tasks_off__the_worker_exits_and_none_of_their_work_goes_on(open_site, kind):
    site = open_site(kind)
    choices = CHOICES[kind].keys() - {"shared_threads"}
    site.start(choices, "first")
    site.worker.terminate()
    assert site.worker.wait(TIMEOUT_S) == 0
    assert site.running(choices, "first") == []
