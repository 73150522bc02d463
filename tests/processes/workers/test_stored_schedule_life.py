"""Stored schedules on real nodes: failovers, backups, and the command line."""

import json
import signal
from contextlib import contextmanager
from operator import ne
from pathlib import Path

import pytest

from dss.base.task_ids import ID_HEADER
from dss.cli.main import main
from dss.client import sync
from dss.server.backup.locations import Folder
from dss.server.backup.restore import write_seed
from dss.server.config.config import load_node_config
from helpers.processes.dss_up import request
from helpers.processes.fault_growing_cluster import GrowingCluster
from helpers.processes.nodes import NodeProcesses
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

NEVER = "0 0 29 2 *"
EVERY_SECOND = "* * * * * *"


@contextmanager
def started(path, counts, backup=None):
    nodes = NodeProcesses(path, counts, {"PARTITIONS": "2"})
    try:
        for name in nodes.all_names() if backup else ():
            write_seed(Folder(Path(backup)), load_node_config(nodes.env_of(name)))
        nodes.start()
        with sync.connect(nodes.url("lock-1")) as client:
            yield nodes, client
    finally:
        nodes.stop(signal.SIGKILL)


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with started(tmp_path_factory.mktemp("nodes"), (1, 1, 1)) as running:
        yield running


@pytest.fixture
def dss(shared, capsys):
    def call(*words, code=0, as_json=True):
        options = ["--json"] * as_json
        found = main([*words, *options, "--endpoints", shared[0].url("lock-1")])
        out, err = capsys.readouterr()
        assert found == code, out + err
        return json.loads(out) if as_json and not code else out + err

    return call


def reporting(client, queue):
    worker = sync.Worker(client, queue=queue)

    @worker.task("report", result_ttl=600)
    def report(tenant: str) -> str:
        return tenant.upper()

    return worker, report


def drain(queue):
    messages = []
    while queue.stats()["ready"]:
        batch = queue.receive(1_000, wait=5)
        queue.ack(*batch)
        messages += batch
    return messages


def test_killed_leaders__send_no_run_twice_and_every_schedule_continues(tmp_path):
    with started(tmp_path, (1, 3, 1)) as (nodes, client):
        worker, report = reporting(client, "jobs")
        names = [f"{number:03}" for number in range(150)]
        for name in names:
            worker.schedules.set(name, report.prepare(name), "*/2 * * * * *")

        def last_runs():
            return [one.last_run_at for one in worker.schedules.list()]

        def wait_for_further_runs():
            before = last_runs()
            wait_until("all have run", lambda: all(map(ne, last_runs(), before, strict=True)))

        def leader():
            for name in filter(lambda name: name.startswith("queue"), nodes.running()):
                groups = request("GET", f"{nodes.url(name)}/v1/raft/status").body["groups"]
                if any(one["group_id"] == 16 and one["role"] == "leader" for one in groups):
                    return name
            return None

        for _ in range(2):
            wait_for_further_runs()
            killed = wait_until("the queue has a leader", leader, 60)
            nodes.kill(killed)
            wait_for_further_runs()
            nodes.start_node(killed)
            nodes.wait_ready()
        paused = {name: worker.schedules.pause(name) for name in names}
        task_ids = {name: [] for name in names}
        for message in drain(client.queue("jobs")):
            task_ids[message.body["args"][0]].append(message.headers[ID_HEADER])
        for name, ids in task_ids.items():
            # An id starts with the time of its send, which belongs to exactly one run.
            runs = [int(task_id[:12], 16) // 2_000 for task_id in ids]
            assert len(set(runs)) == len(runs) >= 4
            assert ids[-1] == paused[name].last_task_id


def test_partitions_move_to_another_node__every_schedule_continues(tmp_path):
    nodes = GrowingCluster(tmp_path, {})
    try:
        nodes.start()
        with sync.connect(nodes.endpoints()) as client:
            client.queue("jobs").create(partitions=6)
            worker, report = reporting(client, "jobs")
            for name in map(str, range(30)):
                worker.schedules.set(name, report.prepare(name), EVERY_SECOND)
            nodes.grow(4)
            nodes.members("add", "queue-4")
            nodes.members("remove", "queue-1")
            # Each partition now needs the new node for its quorum.
            nodes.kill("queue-1")
            nodes.kill("queue-2")
            before = [one.last_run_at for one in worker.schedules.list()]
            assert len(before) == 30

            def have_all_run():
                now = [one.last_run_at for one in worker.schedules.list()]
                return all(map(ne, now, before, strict=True))

            wait_until("all have run", have_all_run, 60)
    finally:
        nodes.stop(signal.SIGKILL)


def test_backup__restores_the_schedules_of_a_cluster_and_of_one_queue(shared, dss, tmp_path):
    client = shared[1]
    worker, report = reporting(client, "saved")
    for number in range(60):
        worker.schedules.set(f"rare/{number}", report.prepare("x" * 16_000), NEVER, catch_up=5)
    worker.schedules.pause("rare/7")
    rare = list(worker.schedules.list("rare/"))
    worker.schedules.set("often", report.prepare("often"), EVERY_SECOND)
    backup = dss("backup", "--to", str(tmp_path / "backups"))["location"]

    def check_restored(worker):
        assert list(worker.schedules.list("rare/")) == rare
        before = worker.schedules.get("often").last_task_id
        wait_until("it runs", lambda: worker.schedules.get("often").last_task_id != before)

    with started(tmp_path / "restored", (1, 1, 1), backup) as (_, other):
        check_restored(reporting(other, "saved")[0])

    client.queue("saved").delete()
    assert list(worker.schedules.list()) == []
    assert dss("queue", "restore", "--from", backup, "saved")["schedules_added"] == 61
    check_restored(worker)

    worker.schedules.set("often", report.prepare("changed"), NEVER)
    worker.schedules.delete("rare/1")
    assert dss("queue", "restore", "--from", backup, "saved", "--append")["schedules_added"] == 1
    assert worker.schedules.get("often").args == ["changed"]

    text = dss("queue", "restore", "--from", backup, "saved", "--as", "copy", as_json=False)
    assert "restored 61 of 61, paused" in text
    assert [one.paused for one in worker.schedules.list(queue="copy")] == [True] * 61


def test_command_line__manages_a_schedule_whose_runs_a_worker_executes(shared, dss):
    client = shared[1]
    worker, report = reporting(client, "cli")
    client.queue("cli").create()
    subject = ("cli", "report/acme")
    assert "needs --cron" in dss("schedule", "set", *subject, "--task", "report", code=2)
    task = ("--task", "report", "--args", '["acme"]')
    assert "not a valid cron" in dss("schedule", "set", *subject, "--cron", "x", *task, code=2)
    dss("schedule", "set", *subject, "--cron", NEVER, "--key", "acme", *task)
    changed = dss("schedule", "set", *subject, "--timezone", "Asia/Tokyo")
    assert (changed["cron"], changed["key"], changed["task"]) == (NEVER, "acme", "report")
    assert dss("schedule", "show", *subject) == changed

    dss("schedule", "pause", *subject)
    assert "paused" in dss("queue", "schedules", "cli", as_json=False)
    assert dss("schedule", "list", "--prefix", "report/") == dss("queue", "schedules", "cli")
    assert dss("schedule", "resume", *subject) == changed

    task_id = dss("schedule", "run", *subject)["id"]
    worker.around_task(lambda _: (worker.stop(), (yield)))
    worker.run(signals=False)
    assert report.result(task_id) == "ACME"
    dss("schedule", "delete", *subject)
    assert "no stored schedule" in dss("schedule", "delete", *subject, code=1)
