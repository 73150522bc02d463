"""What is added to a running worker takes effect or is refused, and dead letters stay dead."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

import dss.client
from dss.client import Invalid, Reject, sync
from dss.testing import Cluster, run_until_empty
from helpers.marks import linux_only
from helpers.waiting import run, until, wait_until

EVERY_SECOND = "* * * * * *"


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as started:
        started.reset()
        yield started


@pytest.fixture
def client(cluster):
    cluster.reset()
    with sync.connect() as connected:
        yield connected


@contextmanager
def running(worker):
    started = []
    worker.task("started")(lambda: started.append(True)).send()
    with ThreadPoolExecutor(1) as pool:
        working = pool.submit(worker.run, signals=False)
        try:
            wait_until("the worker runs", lambda: started or working.done())
            yield
        finally:
            worker.stop()
        working.result()


# --- schedules ----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.smoke
def test_blocking_worker__runs_the_schedules_of_another_thread_and_of_a_task(client):
    worker, runs = sync.Worker(client), set()
    tick = worker.task("tick")(lambda origin: runs.add(origin))
    add = worker.task("add")(lambda: worker.schedule(tick, EVERY_SECOND, args=["task"]))
    with running(worker):
        add.send()
        for _ in range(2):
            worker.schedule(tick, EVERY_SECOND, args=["thread"], name="other")
        with pytest.raises(Invalid, match="two schedules"):
            worker.schedule(tick, "@daily", args=["thread"], name="other")
        wait_until("both schedules run", lambda: runs == {"task", "thread"})


@pytest.mark.slow
@pytest.mark.usefixtures("client")
def test_lifespan__runs_the_schedules_of_its_block_and_of_a_def_task():
    worker, runs = dss.client.Worker(), set()
    tick = worker.task("tick")(lambda origin: runs.add(origin))
    add = worker.task("add")(lambda: worker.schedule(tick, EVERY_SECOND, args=["task"]))

    async def scenario():
        async with worker.lifespan(run=True):
            worker.schedule(tick, EVERY_SECOND, args=["block"], name="other")
            await add.send()
            await until(lambda: len(runs) == 2)

    run(scenario())
    assert runs == {"block", "task"}


FORKING = """
import pathlib, sys, threading, time
import dss.client
from dss.client import Invalid, sync

options = {"processes": 2, "max_tasks": 1}
is_blocking = sys.argv[1] == "blocking"
worker = sync.Worker(sync.connect(), **options) if is_blocking else dss.client.Worker(**options)

@worker.task("note")
def note(text):
    with open("notes", "a") as file:
        print(text, file=file)

def note_refusal(text, call, *args, **options):
    try:
        call(*args, **options)
    except Invalid as error:
        note(f"{text}: {error.message}")

def around(call):
    yield

@worker.on_process_start
def start():
    worker.schedule(note, "* * * * * *", args=["hook"], name="hook")
    worker.task("from_hook")(note.function)

@worker.task("add")
def add():
    worker.schedule(note.with_options(ttl=60), "* * * * * *", args=["task"], name="task")
    elsewhere = note.with_options(headers={"by": "child"}, queue="other")
    worker.schedule(elsewhere, "* * * * * *", args=["other"])
    pathlib.Path("forked").touch()
    while not pathlib.Path("added").exists():
        time.sleep(0.01)
    note_refusal("conflict", worker.schedule, note, "@daily", args=[1], name="thread")
    note_refusal("late task", worker.task("late"), print)
    note_refusal("late hook", worker.around_task, around)

def add_in_parent():
    while not pathlib.Path("forked").exists():
        time.sleep(0.01)
    worker.schedule(note, "* * * * * *", args=["thread"], name="thread")
    note_refusal("parent's task", worker.task("late"), print)
    pathlib.Path("added").touch()

threading.Thread(target=add_in_parent, daemon=True).start()
worker.run() if is_blocking else worker.main()
"""


@linux_only
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["blocking", "asyncio"])
def test_processes__schedules_outlive_their_child_and_late_tasks_are_refused(
    client, tmp_path, kind
):
    notes = tmp_path / "notes"
    notes.touch()
    client.queue("tasks").create()
    client.queue("tasks").send({"task": "add", "args": []})
    client.queue("tasks").send({"task": "from_hook", "args": ["task of a hook"]})

    def has_all_runs():
        lines = notes.read_text().splitlines()
        assert process.poll() is None
        return "task of a hook" in lines and min(map(lines.count, ["hook", "task", "thread"])) >= 2

    with subprocess.Popen([sys.executable, "-c", FORKING, kind], cwd=tmp_path) as process:
        try:
            wait_until("each schedule runs twice", has_all_runs)
        finally:
            process.terminate()
    assert process.returncode == 0
    assert client.queue("other").receive(wait=10)[0].headers["by"] == "child"
    refusals = dict(line.split(": ", 1) for line in notes.read_text().splitlines() if ":" in line)
    assert "two schedules are called 'thread'" in refusals.pop("conflict")
    assert refusals.keys() == {"late task", "late hook", "parent's task"}
    assert all("before the worker starts" in text for text in refusals.values())


@linux_only
@pytest.mark.filterwarnings("ignore:.* is multi-threaded")
def test_fork_of_a_worker_without_processes__cannot_add_a_schedule(client):
    worker = sync.Worker(client)
    tick = worker.task("tick")(print)
    with running(worker):
        if (pid := os.fork()) == 0:
            try:
                worker.schedule(tick, EVERY_SECOND)
            except Invalid:
                os._exit(7)
            finally:
                os._exit(0)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7


# --- tasks and hooks ----------------------------------------------------------------------------


def test_task_and_hook_of_a_running_worker__take_effect(client):
    worker, seen = sync.Worker(client), []
    with running(worker):

        @worker.around_task
        def note(call):
            seen.append(call.name)
            yield

        late = worker.task("late", result_ttl=60)(lambda: 7)
        assert late.result(late.send()) == 7
    assert seen == ["late"]


@pytest.mark.parametrize(
    ("register", "reason"),
    [
        (lambda worker: worker.task("late", queue="other")(print), "its queue 'other'"),
        (lambda worker: worker.task("late", retries=50)(print), "so many retries"),
        (lambda worker: worker.on_process_start(lambda: None), "start hooks"),
    ],
    ids=["queue", "retries", "start hook"],
)
def test_registration_that_cannot_take_effect__is_refused_until_the_worker_stops(
    client, register, reason
):
    worker = sync.Worker(client)
    with running(worker), pytest.raises(Invalid, match=f"{reason}.*before the worker starts"):
        register(worker)
    register(worker)


def test_late_task_of_a_queue_that_the_options_leave_out__can_be_sent(client):
    worker = sync.Worker(client, queues=["tasks"])
    with running(worker):
        worker.task("late", queue="other")(print).send()
    assert client.queue("other").stats()["ready"] == 1


# --- queue_settings and dead letters ------------------------------------------------------------


@pytest.mark.parametrize(
    "settings", [{"urgent": {}}, {"urgent": {"max_in_flight": 2}, "tasks": {}}]
)
def test_entry_of_a_queue_that_is_only_sent_to__the_worker_runs_and_leaves_it(client, settings):
    worker, runs = sync.Worker(client, queue_settings=settings), []
    mail = worker.task("mail")(lambda: runs.append(1))
    mail.send()
    mail.with_options(queue="urgent").send()
    run_until_empty(worker)
    urgent = client.queue("urgent")
    assert (runs, urgent.stats()["ready"]) == ([1], 1)
    assert settings["urgent"].items() <= urgent.settings().items()


def test_misspelt_entry__is_refused_without_the_advice_to_receive_from_it(client):
    worker = sync.Worker(client, queue_settings={"taks": {"max_in_flight": 1}})
    with pytest.raises(Invalid, match=r"names 'taks'.*correct the name.*\"tasks\": {}$"):
        run_until_empty(worker)


def failing_task(worker):
    runs = []

    @worker.task("charge", retries=0)
    def charge():
        runs.append(1)
        if len(runs) == 1:
            raise Reject("the receipt has failed")

    return charge, runs


def test_declared_dead_letter_queue__is_set_up_and_its_task_runs_only_after_a_redrive(client):
    settings = {"tasks": {"dead_letter_queue": "dead"}, "dead": {"max_length": 50}}
    worker = sync.Worker(client, queue_settings=settings)
    charge, runs = failing_task(worker)
    with ThreadPoolExecutor(1) as pool:
        working = pool.submit(worker.run, signals=False)
        try:
            wait_until("the worker is ready", lambda: worker._health.process.ready_queues)
            charge.send()
            wait_until("the task has failed", lambda: client.queue("dead").stats()["ready"])
            assert (runs, client.queue("dead").settings()["max_length"]) == ([1], 50)
            client.queue("dead").redrive()
            wait_until("the task runs again", lambda: runs == [1, 1] or working.done())
        finally:
            worker.stop()
        working.result()


def test_worker_receives_from_a_declared_dead_letter_queue__it_does_not_start(client):
    client.queue("dead").create()
    settings = {"tasks": {"dead_letter_queue": "dead"}}
    worker = sync.Worker(client, queues=["tasks", "dead"], queue_settings=settings)
    charge, runs = failing_task(worker)
    charge.send()
    with pytest.raises(Invalid, match="'dead' is the dead-letter queue of 'tasks'"):
        run_until_empty(worker)
    assert runs == []


def test_worker_receives_a_moved_dead_letter__it_stops_and_the_letter_can_be_redriven(client):
    client.queue("dead").create()
    client.queue("tasks").create(dead_letter_queue="dead")
    worker = sync.Worker(client)
    charge, runs = failing_task(worker)
    charge.send()
    run_until_empty(worker, check=False)
    worker.configure(queues=["dead"])
    with pytest.raises(Invalid, match="'dead' is the dead-letter queue of 'tasks'"):
        run_until_empty(worker)
    assert (runs, client.queue("dead").stats()["ready"]) == ([1], 1)
    client.queue("dead").redrive()
    worker.configure(queues=None)
    run_until_empty(worker)
    assert runs == [1, 1]
