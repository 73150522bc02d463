"""Results and cancellations with child processes, failovers, scoped tokens and release 0.4.0."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from uuid import uuid4

import pytest

import dss
from dss.client import Forbidden, TaskFailed, Worker, connect, sync
from helpers.clients.queue_stats import counts
from helpers.in_process.worker_scenarios import running
from helpers.inputs.token_specs import secret_of, token_entry
from helpers.processes.dss_up import Cluster, environment
from helpers.waiting import run, until, wait_until

pytestmark = pytest.mark.slow

HOUR = 3_600
CURRENT = Path(dss.__file__).parents[1]

WORKER = """
import logging, os, sys, time
from dss.client import sync

logging.basicConfig(format="%(message)s", level=logging.INFO)
endpoints, queue, processes, grace = sys.argv[1:]
worker = sync.Worker(
    sync.connect(endpoints), queue=queue, processes=int(processes) or None, lease=2,
    grace=float(grace),
)

@worker.task("export", retries=3, pause=0, result_ttl=3600)
def export(step):
    print(step, flush=True)
    if step == "reject":
        raise sync.Reject("no")
    while step == "report":
        sync.report_progress(step)
        time.sleep(0.05)
    time.sleep(600 if step == "hang" else 0)
    return step

worker.run()
"""


@contextmanager
def worker_process(cluster, queue, processes=0, code=CURRENT, grace=600):
    command = [sys.executable, "-c", WORKER, cluster.endpoints(), queue, str(processes), str(grace)]
    with subprocess.Popen(
        command, env=environment() | {"PYTHONPATH": str(code)}, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True,
    ) as process:  # fmt: skip
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture
def export(cluster):
    """Yield the task of WORKER, as its producer sees it."""
    with sync.connect(cluster.endpoints()) as client:
        worker = sync.Worker(client, queue=f"life-{uuid4().hex}")
        yield worker.task("export", result_ttl=HOUR)(lambda step: None)
        client.queue(worker.queue).delete()


def assert_cancelled(task, sent):
    with pytest.raises(TaskFailed, match="it was cancelled"):
        task.result(sent, wait=None)
    assert task.status(sent).state == "cancelled"


def test_cancel_with_processes__the_child_is_killed_and_the_log_names_the_task(cluster, export):
    sent = export.send("hang")
    with worker_process(cluster, export.queue, processes=1) as process:
        assert process.stdout.readline() == "hang\n"
        assert export.cancel(sent, wait=60).state == "cancelled"
        assert_cancelled(export, sent)
        assert export.result(export.send("next")) == "next"
        process.terminate()
        out, log = process.communicate(timeout=60)
    assert out == "next\n"
    assert re.search(rf"export {sent} \(message \S+\) was cancelled: killing worker process", log)


@pytest.mark.parametrize("processes", [0, 1])
def test_cancel_while_the_worker_is_stalled__it_stops_the_task_once_it_resumes(
    cluster, export, processes
):
    sent = export.send("report")
    with worker_process(cluster, export.queue, processes) as process:
        assert process.stdout.readline() == "report\n"
        os.killpg(process.pid, signal.SIGSTOP)
        assert export.cancel(sent, wait=60).state == "cancelled"
        os.killpg(process.pid, signal.SIGCONT)
        process.terminate()  # The worker then waits for the task, which never ends by itself.
        _, log = process.communicate(timeout=60)
    assert re.search(rf"export {sent} \(message \S+\) was cancelled", log)
    assert_cancelled(export, sent)


def test_watch_with_a_keepalive__repeats_an_unchanged_status(export):
    sent = export.send("next")
    statuses = export.watch(sent, keepalive=0.01)
    assert [next(statuses).state for _ in range(4)] == ["waiting"] * 4
    export.cancel(sent)
    assert list(statuses)[-1].state == "cancelled"


def test_worker_dies_after_a_cancellation__the_task_is_not_retried(cluster, export):
    sent = export.send("hang")
    with worker_process(cluster, export.queue) as process:
        assert process.stdout.readline() == "hang\n"
        assert export.cancel(sent, wait=0).cancelling
    with worker_process(cluster, export.queue) as process:
        assert_cancelled(export, sent)
        assert export.result(export.send("next")) == "next"
        assert process.stdout.readline() == "next\n"


@pytest.mark.parametrize(
    ("processes", "signals", "grace", "reason"),
    [
        (0, [signal.SIGTERM, signal.SIGINT], 600, "by a second signal"),
        (1, [signal.SIGTERM, signal.SIGINT], 600, "by a second signal"),
        (0, [signal.SIGTERM], 0.5, "did not end in 0.5 s"),
        (1, [signal.SIGTERM], 0.5, "did not end in 0.5 s"),
    ],
)
def test_worker_cuts_off_a_task__the_failure_has_the_true_reason(
    cluster, export, processes, signals, grace, reason
):
    sent = export.send("hang")
    with worker_process(cluster, export.queue, processes, grace=grace) as process:
        assert process.stdout.readline() == "hang\n"
        for number in signals[:-1]:
            process.send_signal(number)
            next(line for line in process.stderr if line.startswith("stopping: "))
        process.send_signal(signals[-1])
        assert process.wait(60) == 0
    status = next(one for one in export.watch(sent) if one.state == "waiting")
    # Only a parent process can requeue a task whose thread runs until the exit.
    assert (reason if processes else "was stopped or lost the lease") in status.error


def test_worker_of_the_previous_release__results_and_cancellations_work(cluster, export, released):
    sent = {step: export.send(step) for step in ("value", "reject", "hang")}
    with worker_process(cluster, export.queue, processes=1, code=released):
        wait_until("it runs", lambda: export.status(sent["hang"]).state == "running", 60)
        assert export.cancel(sent["hang"], wait=60).state == "cancelled"
        assert_cancelled(export, sent["hang"])
        assert export.result(sent["value"]) == "value"
        assert list(export.watch(sent["value"]))[-1].state == "succeeded"
        with pytest.raises(TaskFailed, match="Reject: no"):
            export.result(sent["reject"])


def test_unique_id_from_the_previous_release__merges_only_the_same_task(cluster, export, released):
    program = (
        "import sys; from dss.client import sync; "
        "worker = sync.Worker(sync.connect(sys.argv[1]), queue=sys.argv[2]); "
        "tasks = [worker.task(name)(lambda step: None) for name in ('export', 'other')]; "
        "print(*[task.with_options(unique_id='order-42').send('old') for task in tasks])"
    )
    older, other = subprocess.check_output(
        [sys.executable, "-c", program, cluster.endpoints(), export.queue],
        env=environment() | {"PYTHONPATH": str(released)}, text=True, timeout=60,
    ).split()  # fmt: skip
    assert export.with_options(unique_id="order-42").send("new") == older != other


def test_scoped_tokens__a_missing_right_never_makes_a_task_gone(tmp_path, request):
    tokens = [
        token_entry("admin", role="admin"),
        token_entry("reader", "dss/results/", actions=["cache.read"]),
        token_entry("manager", "tasks", actions=["queue.manage", "queue.describe"]),
    ]
    env = {"AUTH_TOKENS": json.dumps(tokens), "DSS_TOKEN": secret_of("admin")}
    guarded = Cluster(tmp_path / "data", (1, 1, 1), env)
    request.addfinalizer(guarded.stop)
    guarded.start()

    def task_with(token):
        client = sync.connect(guarded.endpoints(), token=secret_of(token))
        request.addfinalizer(client.close)
        return sync.Worker(client).task("export", result_ttl=HOUR)(lambda: None)

    admin, reader, manager = map(task_with, ("admin", "reader", "manager"))
    sent, other = admin.send(), admin.send()
    with pytest.raises(Forbidden, match=r"queue\.describe"):
        reader.status(sent)
    with pytest.raises(TimeoutError) as raised:
        reader.result(sent, wait=0)
    assert raised.type is TimeoutError
    admin.cancel(sent)
    with pytest.raises(TaskFailed, match="it was cancelled"):
        reader.result(sent)

    # The manager may not see names, but its worker still knows only its own tasks.
    manager._worker.task("import")(lambda: None)
    foreign = admin._worker.task("foreign")(lambda: None).send()
    assert manager._worker.cancel(foreign).state == "unknown"
    assert manager._worker.cancel(other).state == "cancelled"
    assert_cancelled(admin, other)


def test_queue_nodes_fail_in_turn__no_waiting_task_is_reported_as_gone(own_cluster):
    own_cluster.start()

    async def scenario():
        async with connect(own_cluster.endpoints()) as client:
            workers = [Worker(client, queue=f"tasks-{number}") for number in range(4)]
            tasks = [one.task("echo", result_ttl=HOUR)(lambda value: value) for one in workers]
            callers, watchers = [], []

            async def states(task, sent):
                return {status.state async for status in task.watch(sent)}

            for name in own_cluster.names("queue"):
                for task in tasks:
                    sent = await task.send(name)
                    callers.append(asyncio.create_task(task.result(sent, wait=None)))
                    watchers.append(asyncio.create_task(states(task, sent)))
                killed = own_cluster.kill(name)
                await until(lambda: own_cluster.pid(name) not in (0, killed), 120)  # noqa: B023
                await asyncio.to_thread(wait_until, "ready", own_cluster.all_ready, 120)
            assert not any(one.done() for one in callers + watchers)
            for worker in workers:
                async with running(worker):
                    await counts(client.queue(worker.queue), acked=3)
            expected = [name for name in own_cluster.names("queue") for _ in tasks]
            assert await asyncio.gather(*callers) == expected
            for seen in await asyncio.gather(*watchers):
                assert seen - {"running"} == {"waiting", "succeeded"}

    run(scenario(), 400)
