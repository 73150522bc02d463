"""`dss worker` with both kinds of worker: time limits, recycling, hooks and released programs."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from unittest.mock import ANY
from uuid import uuid4

import pytest

from dss.client import sync
from helpers.processes.dss_up import alive, dss, environment
from helpers.waiting import wait_until

PROGRAM = """
import asyncio, ctypes, os, pathlib, subprocess, time
from dss.client import Worker, sync

kind = Worker if os.environ["KIND"] == "asyncio" else sync.Worker
worker = kind(queue=os.environ["NAME"], processes=1, lease=600)
started, leaked = [], []

@worker.on_process_start
def start():
    if pathlib.Path("broken").exists():
        raise OSError("no database")
    started.append(os.getpid())
    yield
    pathlib.Path(f"stopped-{os.getpid()}").touch()

@worker.task("pid", result_ttl=600, queue=worker.queue + "-other")
def pid(leak_mib=0):
    leaked.append(b"x" * (leak_mib << 20))
    return started

@worker.task("hang", timeout=1, retries=1, pause=0, result_ttl=600)
def hang():
    pathlib.Path(f"sleep-{subprocess.Popen(['sleep', '600']).pid}").touch()
    ctypes.PyDLL(None).sleep(600)  # holds the GIL

@worker.task("hold", timeout=3, retries=0)
def hold():
    libc = ctypes.PyDLL(None)  # its calls hold the GIL
    libc.mkdir(b"holding", 0o700)
    libc.sleep(600)

@worker.task("tries", retries=0, result_ttl=600, queue=worker.queue + "-other")
def tries():
    return worker.message.tries

@worker.task("bystander", retries=0, result_ttl=600)
def bystander():
    pathlib.Path(f"bystander-{os.getpid()}").touch()
    while not pathlib.Path("gate").exists():
        time.sleep(0.01)
    return worker.message.tries, worker.message.deliveries

if kind is Worker:
    @worker.around_task
    async def throttle(call):
        if "throttled" in call.args:
            await asyncio.sleep(6)
        yield

    @worker.task("stall", timeout=0.1, retries=0, result_ttl=600)
    async def stall(how):
        if how == "blocks":
            time.sleep(600)
        try:
            await asyncio.sleep(600)
        finally:
            await asyncio.sleep(600 if how == "ignores cancellation" else 0.3)
"""

both_kinds = pytest.mark.parametrize("kind", ["blocking", "asyncio"])


@contextmanager
def worker_process(cluster, folder, kind, *options):
    """Run `dss worker`, and yield a function that returns a task for sending to it."""
    (folder / "jobs.py").write_text(PROGRAM)
    name = f"command-{uuid4().hex}"
    command = [sys.executable, "-P", "-m", "dss.cli.main", "worker", "jobs", *options]
    process = subprocess.Popen(
        [*command, "--endpoints", cluster.endpoints()],
        env=environment() | {"KIND": kind, "NAME": name}, cwd=folder, start_new_session=True,
    )  # fmt: skip

    def task(task_name, suffix=""):
        worker = sync.Worker(client, queue=name + suffix)
        return worker.task(task_name, result_ttl=600)(lambda *args: None)

    try:
        with sync.connect(cluster.endpoints()) as client:
            yield task, process
        if process.poll() is None:
            process.terminate()
            assert process.wait(60) == 0
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.mark.slow
@both_kinds
def test_max_tasks__each_process_runs_that_many_between_its_hooks(cluster, tmp_path, kind):
    with worker_process(cluster, tmp_path, kind, "--max-tasks=2", "--concurrency=4") as (task, _):
        pid = task("pid", "-other")
        pids = [each for sent in [pid.send() for _ in range(5)] for each in pid.result(sent)]
    assert sorted(map(pids.count, set(pids))) == [1, 2, 2]
    assert {path.name for path in tmp_path.glob("stopped-*")} == {f"stopped-{p}" for p in pids}


@pytest.mark.slow
@pytest.mark.parametrize("how", ["blocks", "ignores cancellation", "throttled"])
def test_async_timeout__kills_the_process_only_if_cancelling_fails(cluster, tmp_path, how):
    with worker_process(cluster, tmp_path, "asyncio", "--grace=1") as (task, _):
        pid, stall = task("pid", "-other"), task("stall")
        before = pid.result(pid.send())
        with pytest.raises(sync.TaskFailed, match=r"longer than its timeout of 0\.1 s"):
            stall.result(stall.send(how), wait=30)
        assert (pid.result(pid.send()) == before) == (how == "throttled")


@pytest.mark.slow
def test_max_memory__only_a_process_above_it_is_replaced(cluster, tmp_path):
    with worker_process(cluster, tmp_path, "blocking", "--max-memory-mib=200") as (task, _):
        pid = task("pid", "-other")
        first, leaking, after = [pid.result(pid.send(mib)) for mib in (0, 200, 0)]
    assert first == leaking != after


@pytest.mark.smoke(first_only=True)
@pytest.mark.slow
@both_kinds
def test_timeout__kills_and_retries_the_task_and_costs_others_no_attempt(cluster, tmp_path, kind):
    with worker_process(cluster, tmp_path, kind, "--concurrency=2") as (task, _):
        bystander, hang = task("bystander"), task("hang")
        waiting = bystander.send()
        with pytest.raises(sync.TaskFailed, match="longer than its timeout of 1 s"):
            hang.result(hang.send())
        (tmp_path / "gate").touch()
        assert bystander.result(waiting) == [1, 3]
        sleeps = [int(path.name.partition("-")[2]) for path in tmp_path.glob("sleep-*")]
        assert len(sleeps) == 2
        if sys.platform == "linux":
            wait_until("the subprocesses have ended", lambda: not any(map(alive, sleeps)), 60)


@pytest.mark.slow
def test_tasks_keep_timing_out__a_bystander_runs_alone_after_two_restarts(cluster, tmp_path):
    with worker_process(cluster, tmp_path, "blocking", "--concurrency=2") as (task, _):
        bystander, hang = task("bystander"), task("hang")
        waiting = bystander.send()
        hanging = [hang.send() for _ in range(10)]
        wait_until("two attempts hang", lambda: len(list(tmp_path.glob("sleep-*"))) >= 2, 60)
        with pytest.raises(TimeoutError):  # This leaves time for several more timeouts.
            hang.result(hanging[-1], wait=6)
        (tmp_path / "gate").touch()
        assert bystander.result(waiting) == [1, ANY]
        assert len(list(tmp_path.glob("bystander-*"))) <= 3


@pytest.mark.slow
def test_task_holds_the_gil__its_process_receives_nothing_from_other_queues(cluster, tmp_path):
    with worker_process(cluster, tmp_path, "blocking") as (task, _):
        tries = task("tries", "-other")
        assert tries.result(tries.send()) == 1
        task("hold").send()
        wait_until("the task holds the GIL", (tmp_path / "holding").exists, 60)
        assert tries.result(tries.send()) == 1


@pytest.mark.slow
@both_kinds
def test_start_hook_raises__the_worker_exits_with_the_reason(cluster, tmp_path, kind, capfd):
    (tmp_path / "broken").touch()
    with worker_process(cluster, tmp_path, kind) as (_, process):
        assert process.wait(60) == 1
    assert "did not start: OSError: no database" in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("jobs.py", "write shop.tasks:worker"),
        ("missing.jobs:worker", "there is no module 'missing.jobs'"),
        ("jobs:app", "is not a Worker: try jobs:worker"),
    ],
)
def test_wrong_target__is_a_usage_error_with_advice(tmp_path, target, message):
    (tmp_path / "jobs.py").write_text("from dss.client import Worker\nworker = Worker()")
    done = dss("worker", target, env={"PYTHONPATH": str(tmp_path)})
    assert (done.returncode, message in done.stderr) == (2, True), done.stderr


RELEASED = """
import os, sys
from dss.client import sync

worker = sync.Worker(sync.connect(sys.argv[1]), queue=sys.argv[2])

@worker.task("relay")
def relay(text, *, times):
    relay.with_options(queue=sys.argv[2] + "-back").send(text * times, times=1)
    worker.stop()

assert sync.__file__.startswith(os.environ["PYTHONPATH"]), "this is not the released SDK"
worker.run()
"""


@pytest.mark.slow
def test_released_worker__exchanges_tasks_with_this_one(cluster, released):
    name = f"released-{uuid4().hex}"
    with sync.connect(cluster.endpoints()) as client:
        worker = sync.Worker(client, queue=f"{name}-back")

        @worker.task("relay", result_ttl=600, convert=True)
        def relay(text: str, *, times: int) -> None:
            received.append(text)
            worker.stop()

        received = []
        client.queue(worker.queue).create()
        relay.with_options(queue=name).send("ab", times=2)
        subprocess.run(
            [sys.executable, "-c", RELEASED, cluster.endpoints(), name],
            env=environment() | {"PYTHONPATH": str(released)}, check=True, timeout=60,
        )  # fmt: skip
        worker.run(signals=False)
    assert received == ["abab"]
