"""Every loop of the nodes and workers survives an error, and no process outlives essential work."""

import json
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from dss.client import sync
from helpers.faulty_loops.injection import Journal
from helpers.faulty_loops.inventory import declared
from helpers.inputs.tls_files import shared_settings
from helpers.inputs.token_specs import token_entry
from helpers.processes.backing_stores import sentinel
from helpers.processes.dss_serve import Serve
from helpers.processes.dss_up import environment, request
from helpers.processes.free_ports import free_port
from helpers.processes.nodes import NodeProcesses
from helpers.processes.redis_server import RedisProcess
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

PYTHONPATH = {"PYTHONPATH": ":".join(sys.path)}
RARE_LOOPS = {
    "AdmissionControl._tick",  # runs during an overload
    "CacheRestore._run",  # runs after a restore
    "Downlinks._watch",  # runs while a large response is sent
    "UnknownTasks._offer",  # runs while a worker lacks a task
    "CacheProcess._start_when_agreed",  # usually returns before the error is injected
    "Courier._scan",  # so does this one, without thousands of runs
    "LinkMonitor._check",  # these two run only on a follower that forwards commands
    "Forwarder._sweep",
}
"""The loops of a node that the test cannot rely on. All others must run, including new ones."""


def faulty_dss(journal):
    return [sys.executable, "-m", "helpers.faulty_loops.injection", str(journal.path)]


class FaultyNodes(NodeProcesses):
    def __init__(self, folder, counts, journal, **env):
        super().__init__(folder, counts, PYTHONPATH | env)
        self._journal = journal

    def command_of(self, name):
        return [*faulty_dss(self._journal), "node"]


def wait_for_recovery(journal, loops):
    try:
        wait_until("every loop runs again", lambda: journal.recovered() >= loops, 60)
    except AssertionError:
        pytest.fail(f"these loops have not run again: {sorted(loops - journal.recovered())}")


def assert_history_is_trimmed(client):
    queue = client.queue("reports")
    queue.create(history=3600, history_max_bytes=64 * 1024)
    assert all(sent.ok for sent in queue.send_many([{"task": "a", "args": ["x" * 1024]}] * 300))
    queue.purge()
    wait_until("the history is trimmed", lambda: 0 < len(list(queue.history())) <= 64, 60)


def test_error_in_every_loop_of_the_nodes__all_run_again_and_the_cluster_works(tmp_path):
    journal = Journal(tmp_path / "journal")
    with ExitStack() as stack:
        first, second, third = (stack.enter_context(RedisProcess(tmp_path / n)) for n in "abc")
        pair = f"redis+pair://{first.address},{second.address}/0"
        nodes = FaultyNodes(tmp_path / "data", (1, 1, 1), journal, MEMORY_URL=pair)
        stack.callback(nodes.stop)
        nodes.start()
        # A lone cache node runs the loops that need a Sentinel, TLS or a file of tokens.
        watcher = stack.enter_context(sentinel(tmp_path, third.port))
        (tmp_path / "tokens").write_text(json.dumps([token_entry("test")]))
        other = FaultyNodes(
            tmp_path / "other", (0, 0, 1), journal, **shared_settings("cache-1"),
            MEMORY_URL=f"redis+sentinel://127.0.0.1:{watcher}/main/0",
            AUTH_TOKENS_FILE=str(tmp_path / "tokens"),
        )  # fmt: skip
        stack.callback(other.stop)
        other.start(wait=False)
        client = stack.enter_context(sync.connect(nodes.url("lock-1")))
        client.queue("empty").create()
        assert not client.queue("empty").receive(wait=3)

        wait_for_recovery(journal, declared("dss/server/") - RARE_LOOPS)

        nodes.wait_ready()
        with client.lock("a"):
            client.cache.set("key", "value")
        assert client.cache.get("key") == "value"
        assert_history_is_trimmed(client)
        assert "Upkeep._trim_histories failed, and will run again" in str(nodes.logs["queue-1"])


def test_queue_node_restarts_before_the_lock_node__trims_without_an_error(tmp_path):
    nodes = NodeProcesses(tmp_path, (1, 1, 0))
    try:
        nodes.start()
        with sync.connect(nodes.url("lock-1")) as client:
            assert_history_is_trimmed(client)
        nodes.stop()
        nodes.start_node("queue-1")
        # The node leads its partitions for seconds before it falls back to its saved metadata.
        nodes.until(lambda: "saved copy" in str(nodes.logs["queue-1"]), "the node gives up", 60)
        nodes.start_node("lock-1")
        nodes.wait_ready()
        with sync.connect(nodes.url("lock-1")) as client:
            assert_history_is_trimmed(client)
        assert "background task" not in str(nodes.logs["queue-1"])
    finally:
        nodes.stop()


BROKEN_NODE = """
import sys
from dss.cli.main import main
from dss.server.backing_store.sqlite.store import SqliteStore
from dss.server.services.queues.tasks.upkeep import Upkeep

def fail(*args):
    raise {error}

{method} = fail
sys.exit(main(sys.argv[4:]))
"""


@pytest.mark.parametrize(
    ("method", "error", "reason"),
    [
        ("SqliteStore._execute", "KeyError", "SqliteStore._run has ended with KeyError"),
        ("Upkeep._led", "BaseException", "_trim_histories has ended with BaseException"),
        ("Upkeep._led", "AssertionError", "a defect of DSS"),
    ],
)
def test_essential_work_of_a_node_ends__the_node_exits_with_1(tmp_path, method, error, reason):
    serve = Serve(tmp_path)
    serve.prefix = [sys.executable, "-c", BROKEN_NODE.format(method=method, error=error)]
    serve.launch()
    try:
        assert serve.process.wait(90) == 1
    finally:
        serve.kill()
    assert reason in serve.log()


JOBS = """
import os, time
from pathlib import Path
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import Session
from dss.base.tasks import essential
from dss.client import Worker
from dss.sqlalchemy import Outbox, outbox_table

metadata, engine = MetaData(), create_engine("sqlite:///shop.db")
worker = Worker(queue=os.environ["NAME"], lease=3)
outbox = Outbox(worker, engine, outbox_table(metadata))
metadata.create_all(engine)

@worker.task("last")
def last():
    Path("done").touch()

@worker.task("first", retries=0)
def first():
    time.sleep(5)  # Only extensions keep the lease for so long.
    with Session(engine) as session, session.begin():
        outbox.send(session, last)

@worker.task("break", retries=0)
def end_essential_work():
    try:
        essential(lambda: 1 / 0)()
    except ZeroDivisionError:
        print("broken", flush=True)
    while not Path("done").exists():
        time.sleep(0.05)

worker.schedule(last, "0 0 29 2 *")
"""


@contextmanager
def running_worker(tmp_path, cluster, command, task, *options):
    name, port = f"loops-{tmp_path.name}-{free_port()}", free_port()
    (tmp_path / "jobs.py").write_text(JOBS)
    env = environment() | PYTHONPATH | {"DSS_ENDPOINTS": cluster.url("lock-1"), "NAME": name}
    with sync.connect(cluster.url("lock-1")) as client:
        client.queue(name).create()
        client.queue(name).send({"task": task})
    with (tmp_path / "log").open("w") as log:
        words = [*command, "worker", "jobs", f"--health={port}", *options]
        process = subprocess.Popen(words, cwd=tmp_path, env=env, stdout=log, stderr=log)
    try:
        yield process, lambda path: request("GET", f"http://127.0.0.1:{port}{path}").status
    finally:
        process.kill()
        process.wait()
        print((tmp_path / "log").read_text())


def test_error_in_every_loop_of_a_worker__all_run_again_and_tasks_finish(tmp_path, cluster):
    journal = Journal(tmp_path / "journal")
    loops = declared("dss/client/worker/", "dss/client/queues/", "dss/client/locks/sessions.py")
    command = faulty_dss(journal)
    with running_worker(tmp_path, cluster, command, "first", "--processes=1") as (worker, probe):
        wait_for_recovery(journal, loops)
        wait_until("the outbox relays the last task", (tmp_path / "done").exists, 60)
        assert probe("/readyz") == 200
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(60) == 0


DSS = [sys.executable, "-m", "dss.cli.main"]


def test_essential_work_of_a_worker_ends__it_is_not_live_and_exits_with_1(tmp_path, cluster):
    with running_worker(tmp_path, cluster, DSS, "break") as (worker, probe):
        wait_until("the work has ended", lambda: "broken" in (tmp_path / "log").read_text(), 60)
        assert (probe("/livez"), probe("/readyz")) == (503, 503)
        (tmp_path / "done").touch()
        assert worker.wait(60) == 1
    assert "has ended with ZeroDivisionError" in (tmp_path / "log").read_text()


def test_essential_work_of_a_child_process_ends__the_child_is_replaced(tmp_path, cluster):
    def starts():
        return (tmp_path / "log").read_text().count("up to 1 at a time")

    (tmp_path / "done").touch()
    with running_worker(tmp_path, cluster, DSS, "break", "--processes=1") as (_, probe):
        wait_until("another child starts", lambda: starts() == 2, 60)
        assert probe("/livez") == 200
    assert "is replaced, because the background task" in (tmp_path / "log").read_text()
