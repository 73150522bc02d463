"""`dss.testing`: the test cluster, the worker helper, and the pytest plugin in users' projects."""

import asyncio
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

import dss.client
from dss.client import sync
from dss.testing import Cluster, run_until_empty
from helpers.waiting import run, wait_until


@pytest.fixture(scope="module")
def running():
    with Cluster() as cluster:
        with sync.connect() as client:
            client.queue("failed").create(partitions=1)
            client.queue("from/startup").create(max_deliveries=7, dead_letter_queue="failed")
        yield cluster


@pytest.fixture
def client(running):
    running.reset()
    with sync.connect() as client:
        yield client


@pytest.mark.slow
@pytest.mark.smoke
def test_reset__leaves_only_the_empty_startup_queues(running, client):
    client.cache.set_many({f"key/{n}": n for n in range(1_001)})
    client.lock("a/b", ttl=600).acquire()
    client.semaphore("pool", limit=1, ttl=600).acquire()
    for name in ("jobs", "from/startup"):
        client.queue(name).create(max_deliveries=2)
        client.queue(name).send(1, dedup_id="once")
    running.reset()
    assert list(client.cache.keys()) == []
    with pytest.raises(sync.NotFound):
        client.queue("jobs").stats()
    kept = client.queue("from/startup")
    assert kept.settings()["max_deliveries"] == 7
    assert kept.settings()["dead_letter_queue"] == "failed"
    assert client.queue("failed").settings()["partitions"] == 1
    kept.send(2, dedup_id="once")
    assert [message.body for message in kept.receive(wait=30)] == [2]
    with sync.connect() as other, other.lock("a/b", wait=0), other.semaphore("pool", limit=1):
        pass


def test_reset__a_kept_queue_loses_its_leases_dead_letters_and_counters(running, client):
    queue = client.queue("failed")
    queue.send_many([1, 2])
    queue.reject(*queue.receive(1, wait=30))
    assert queue.receive(1, wait=30)
    running.reset()
    assert {"leased": 0, "dead": 0, "sent": 0}.items() <= queue.stats().items()


def test_reset__empties_a_history_and_restores_its_settings(running, client):
    queue = client.queue("failed")
    before = queue.settings()
    queue.create(history=3_600, history_max_bytes=2**20)
    sent = queue.send(1)
    assert queue.cancel(sent).state == next(queue.history()).state == "cancelled"
    running.reset()
    assert (queue.settings() | {"version": 0}, list(queue.history())) == (
        before | {"version": 0},
        [],
    )


def test_reset__restores_immutable_settings(running, client):
    queue = client.queue("from/startup")
    queue.delete()
    queue.create(ordered=True, partitions=2)
    running.reset()
    assert {"ordered": False, "partitions": 1}.items() <= queue.settings().items()


def test_reset__a_consumer_never_finds_a_kept_queue_missing(running, client):
    with ThreadPoolExecutor(1) as pool:
        resetting = pool.submit(lambda: [running.reset() for _ in range(3)])
        while not resetting.done():
            client.queue("failed").send(1)
            client.queue("failed").receive(wait=0)
        resetting.result()


def test_reset__a_running_worker_keeps_the_queue_that_it_created(running, client):
    worker = sync.Worker(client)
    negate = worker.task("negate", result_ttl=60)(lambda number: -number)
    with ThreadPoolExecutor(1) as pool:
        working = pool.submit(worker.run)
        try:
            for number in range(3):
                assert negate.result(negate.send(number)) == -number
                running.reset()
                assert client.queue("tasks").stats()["sent"] == 0
        finally:
            worker.stop()
        working.result()
    running.reset()
    with pytest.raises(sync.NotFound):
        client.queue("tasks").stats()


def test_run_until_empty__includes_follow_up_tasks_and_retries(client):
    worker, calls = sync.Worker(client), []

    @worker.task("count", pause=0.01)
    def count(number):
        calls.append(number)
        if calls == [3]:
            raise ValueError("the first attempt fails")
        if number:
            count.send(number - 1)

    run_until_empty(worker)  # the queue does not exist yet
    count.send(3)
    run_until_empty(worker)
    assert calls == [3, 3, 2, 1, 0]


def test_run_until_empty__reports_failed_and_remaining_tasks(client):
    worker = sync.Worker(client)
    divide = worker.task("divide", retries=0)(lambda number: 1 / number)
    with pytest.raises(sync.Invalid, match=r"takes a DSS Worker, not .*Task"):
        run_until_empty(divide)
    divide.send(0)
    with pytest.raises(AssertionError, match=r"1 task.*ZeroDivisionError"):
        run_until_empty(worker)
    divide.send(0)
    run_until_empty(worker, check=False)
    divide.with_options(delay=3_600).send(1)
    run_until_empty(worker, delayed=False)
    with pytest.raises(TimeoutError, match="1 delayed in 'tasks'"):
        run_until_empty(worker, timeout=0.05)


@pytest.mark.parametrize("pause", [None, "key", "queue"])
def test_run_until_empty__counts_snoozed_and_paused_tasks_as_delayed(client, pause):
    worker = sync.Worker(client, concurrency=1, queue_settings={"tasks": {"fair": True}})

    @worker.task("call", retries=0)
    def call():
        raise sync.Snooze(3_600, pause=pause)

    for key in "aab":
        call.with_options(key=key).send()
    run_until_empty(worker, delayed=False)
    assert client.queue("tasks").stats()["delayed"] == {None: 3, "key": 2, "queue": 1}[pause]


@pytest.mark.usefixtures("client")
def test_run_until_empty__with_an_asyncio_worker():
    async def scenario():
        async with dss.client.connect() as client:
            worker, done = dss.client.Worker(client), []

            @worker.task("nap")
            async def nap(number):
                await asyncio.sleep(0.05)
                done.append(number)

            await asyncio.gather(*map(nap.send, range(5)))
            await run_until_empty(worker)
            return sorted(done)

    assert run(scenario()) == list(range(5))


FROZEN = """
import asyncio, datetime, pytest
from freezegun import freeze_time
from dss.client import Invalid, Worker, connect, sync
from dss.testing import run_until_empty

async def run_asyncio_worker():
    async with connect() as client:
        await run_until_empty(Worker(client))

with sync.connect() as client:
    worker = sync.Worker(client)
    year = worker.task("year", result_ttl=60)(lambda: datetime.date.today().year)
    with freeze_time("2001-02-03"):
        with pytest.raises(Invalid, match="real_asyncio=True"):
            run_until_empty(worker)
        with pytest.raises(Invalid, match="real_asyncio=True"):
            asyncio.run(run_asyncio_worker())
    with freeze_time("2001-02-03", real_asyncio=True):
        asyncio.run(run_asyncio_worker())
        for processes in (None, 1):
            worker.configure(processes=processes)
            sent = year.send()
            run_until_empty(worker)
            assert year.result(sent) == 2001
        year.with_options(delay=600).send()
        with pytest.raises(TimeoutError):
            run_until_empty(worker, timeout=0.05)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("client")
def test_run_until_empty_under_freezegun__raises_and_its_advice_works():
    subprocess.run([sys.executable, "-c", FROZEN], check=True, timeout=60)


def start_pytest(folder: Path, files: dict[str, str], *options: str):
    for name, text in files.items():
        (folder / name).write_text(text)
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    env |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "DSS_ENDPOINTS": "unused", "TMPDIR": str(folder)}
    command = [sys.executable, "-m", "pytest", "-p", "dss.testing.plugin", "-Werror", *options]
    return subprocess.Popen(command, cwd=folder, env=env, stdout=subprocess.PIPE, text=True)


def assert_passes(process, count):
    output, _ = process.communicate(timeout=600)
    assert f"{count} passed" in output, output
    assert process.returncode == 0, output


UNRELATED = """
import os, sys

def test_nothing_changed(request):
    loaded = {name for name in sys.modules if name.partition(".")[0] in ("dss", "aiohttp")}
    assert loaded == {"dss", "dss.testing", "dss.testing.plugin"}
    assert os.environ["DSS_ENDPOINTS"] == "unused"
    assert not [name for name in request.fixturenames if "dss" in name]
"""


def test_project_without_dss__is_not_affected(tmp_path):
    assert_passes(start_pytest(tmp_path, {"test_it.py": UNRELATED}), 1)


APPLICATION = """
from django.conf import settings
from dss.client.sync import connect

settings.configure(SECRET_KEY="test", CACHES={"default": {"BACKEND": "dss.django.DssCache"}})
client = connect()
client.queue("jobs").create()
"""
ISOLATED = """
import pytest
from conftest import client
from django.core.cache import cache

@pytest.mark.parametrize("number", range(8))
def test_starts_empty(number):
    assert cache.add("visited", number)
    client.lock("leaked", wait=0, ttl=600, owner=str(number)).acquire()
    client.queue("jobs").send(number)
    assert client.queue("jobs").stats()["ready"] == 1
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("-p", "xdist", "-n", "2")], ids=["serial", "xdist"])
def test_autouse__serves_an_application_that_connects_on_import(tmp_path, options):
    ini = "[pytest]\ndss_autouse = true\n"
    files = {"pytest.ini": ini, "conftest.py": APPLICATION, "test_it.py": ISOLATED}
    assert_passes(start_pytest(tmp_path, files, "-Wignore::ResourceWarning", *options), 8)
    assert not list(tmp_path.glob("dss-test-*"))


WIDER_FIXTURE = """
import pytest
from dss.client.sync import NotFound, connect

def test_first(dss_client):
    dss_client.queue("own").create()
    dss_client.queue("shared").create(max_deliveries=2)

@pytest.fixture(scope="module")
def shared(dss_session_cluster):
    with connect() as client:
        client.queue("shared").create(max_deliveries=7)
        yield client.queue("shared")

@pytest.mark.parametrize("number", range(2))
def test_later(shared, dss_client, number):
    shared.send(number)
    assert (shared.stats()["ready"], shared.settings()["max_deliveries"]) == (1, 7)
    shared.create(max_deliveries=3)
    with pytest.raises(NotFound):
        dss_client.queue("own").stats()
"""


@pytest.mark.slow
def test_wider_fixture_starts_after_the_first_test__its_queues_are_kept(tmp_path):
    assert_passes(start_pytest(tmp_path, {"test_it.py": WIDER_FIXTURE}), 3)


HANGS = """
import pathlib, time

def test_hangs(dss_client):
    dss_client.cache.set("key", 1)
    pathlib.Path("started").touch()
    time.sleep(600)
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT])
def test_pytest_is_killed__no_process_and_no_data_is_left(tmp_path, number):
    def has_exited(process):
        try:
            return process.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    with start_pytest(tmp_path, {"test_it.py": HANGS}) as process:
        try:
            wait_until("the test runs", (tmp_path / "started").exists)
            (nodes,) = psutil.Process(process.pid).children()
        finally:
            process.send_signal(number)
        process.communicate()
    wait_until("the nodes exit", lambda: has_exited(nodes))
    assert not list(tmp_path.glob("dss-test-*"))
