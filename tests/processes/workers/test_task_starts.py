"""Whether a task starts, and how its attempts count, when its worker is paused or crashes."""

import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import pytest

from dss.client import TaskFailed, sync
from helpers.processes.dss_up import environment
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

PROGRAM = """
import os, signal, sys, time
from dss.client import Reject, Worker

def note(name):
    with open("starts", "a") as starts:
        print(name, file=starts)

def register(worker):
    def crash(name):
        note(name)
        os._exit(9)

    def stall(name):
        note(name)
        os.kill(os.getpid(), signal.SIGSTOP)
        return name

    async def note_async(name):
        note(name)

    async def act(name):
        note(name)
        if name == "crash":
            os._exit(9)
        if name == "slow":
            time.sleep(0.3)  # The other leases are no longer fresh.
        if name == "reject":
            raise Reject(name)
        return name

    worker.task("act", retries=5, result_ttl=60)(act)
    for retries in (0, 1):
        worker.task(f"def {retries}", retries=retries)(note)
        worker.task(f"async {retries}", retries=retries)(note_async)
    worker.task("crash", retries=1, pause=0)(crash)
    worker.task("stall", retries=0, result_ttl=60)(stall)
    return worker

queue, lease, processes = sys.argv[1:]
worker = register(Worker(queue=queue, lease=float(lease), processes=int(processes) or None))
"""


@pytest.fixture
def queue(cluster):
    with sync.connect(cluster.endpoints()) as client:
        made = client.queue(f"starts-{uuid4().hex}")
        made.create()
        yield made, sync.Worker(client, queue=made.name)


@contextmanager
def working(cluster, folder, name, lease=120, processes=0):
    """Run a worker, and yield its process and a function that lists the tasks that have started."""
    source = PROGRAM.replace("sys.argv[1:]", repr((name, lease, processes)))
    (folder / "site_tasks.py").write_text(source)
    (folder / "starts").touch()
    command = [Path(sys.executable).with_name("dss"), "worker", "site_tasks:worker"]
    env = environment() | {"DSS_ENDPOINTS": cluster.endpoints()}
    with subprocess.Popen(command, cwd=folder, env=env) as process:
        try:
            yield process, lambda: (folder / "starts").read_text().split()
        finally:
            process.send_signal(signal.SIGCONT)
            process.terminate()


def test_task_is_cancelled_in_the_socket_of_a_paused_worker__it_does_not_start(
    cluster, queue, tmp_path
):
    queue, _ = queue
    with working(cluster, tmp_path, queue.name) as (process, starts):
        for count, task in enumerate(("def 0", "def 1", "async 0", "async 1"), 1):
            earlier = queue.send({"task": task, "args": ["earlier"]})
            wait_until("a success", lambda: queue.status(earlier).state == "succeeded", 60)  # noqa: B023
            process.send_signal(signal.SIGSTOP)
            sent = queue.send({"task": task, "args": ["cancelled"]})
            assert queue.cancel(sent, wait=0.5).state in ("waiting", "cancelled")
            process.send_signal(signal.SIGCONT)
            wait_until("the end", lambda: queue.status(sent).is_final, 60)  # noqa: B023
            status = queue.status(sent)
            assert (status.state, status.attempts) == ("cancelled", 0)
            assert starts() == count * ["earlier"]


def test_task_crashes_its_worker_each_time__attempts_equals_its_starts(cluster, queue, tmp_path):
    queue, caller = queue
    crash = caller.task("crash", result_ttl=60)(lambda name: None)
    with working(cluster, tmp_path, queue.name, lease=2, processes=1) as (_, starts):
        sent = crash.send("crash")
        with pytest.raises(TaskFailed, match="its worker crashed"):
            crash.result(sent, wait=60)
        assert crash.status(sent).attempts == len(starts()) == 2


@pytest.mark.parametrize(
    "earlier", [("ok", "reject", "ok", "ok"), ("ok", "ok", "ok", "reject"), ("ok", "slow", "ok")]
)
def test_async_task_crashes_amid_a_batch__earlier_ends_count_and_later_tasks_have_not_started(
    cluster, queue, tmp_path, earlier
):
    queue, caller = queue
    act = caller.task("act", result_ttl=60)(lambda name: name)
    sent = [act.send(name) for name in (*earlier, "crash", "later")]
    with working(cluster, tmp_path, queue.name) as (process, starts):
        assert process.wait(60) == 9
        assert starts() == [*earlier, "crash"]
    ends = [("failed" if name == "reject" else "succeeded", 1) for name in earlier]

    def states():
        return [(status.state, status.attempts) for status in map(act.status, sent)]

    wait_until("the states", lambda: states() == [*ends, ("running", 1), ("waiting", 0)], 20)
    assert act.result(sent[0]) == "ok"


def test_worker_stalls_beyond_its_lease__the_result_still_counts(cluster, queue, tmp_path):
    queue, caller = queue
    stall = caller.task("stall", result_ttl=60)(lambda name: name)
    with working(cluster, tmp_path, queue.name, lease=1) as (process, starts):
        sent = stall.send("late")
        wait_until("the start", starts, 60)
        queue.pause()  # The worker's long poll would receive the task again.
        wait_until("the expiry", lambda: not queue.stats()["leased"], 60)
        process.send_signal(signal.SIGCONT)
        assert (stall.result(sent, wait=60), starts()) == ("late", ["late"])
