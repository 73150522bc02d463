"""The commands that cancel tasks, with real workers, and with nodes of the last release."""

import json

import pytest
from consumer_lab import TIMEOUT_S, Site

from dss.cli.main import main
from dss.client import sync
from helpers.processes.fault_cluster import FaultCluster
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def dss(capsys):
    def call(endpoints, *words):
        capsys.readouterr()
        return main([*words, "--endpoints", endpoints]), *capsys.readouterr()

    return call


@pytest.fixture
def site(kind, cluster, tmp_path):
    made = Site(kind, cluster.endpoints(), tmp_path, "")
    made.configure(2)
    yield made
    made.queue.delete()
    made.close()


@pytest.mark.smoke(first_only=True)
@pytest.mark.parametrize("kind", ["celery-prefork-early", "celery-prefork", "worker-processes"])
@pytest.mark.parametrize("stop", ["queue interrupt", "task cancel"])
def test_task_that_has_just_started__is_stopped_but_not_by_queue_cancel(site, cluster, dss, stop):
    def run(command, task_id):
        return dss(cluster.endpoints(), *command.split(), site.queue.name, task_id)

    def start(name):
        site.send(name)
        [message] = site.queue.peek()
        return json.loads(run("task status --json", message.id)[1])["task"]["id"]

    task_id = start("gated")
    site.worker()
    site.wait_for_run("gated")
    if stop == "task cancel":
        code, _, err = run("queue cancel", task_id)
        assert (code, "running" in err, "dss task cancel" in err) == (1, True, True)
    assert run(stop, task_id)[::2] == (0, "")
    assert site.call("succeeded", "gated") is False
    wait_until("it is cancelled", lambda: "cancelled" in run("task status", task_id)[1], TIMEOUT_S)
    assert site.runs() == {"gated": 1}


@pytest.mark.parametrize("kind", ["celery-solo", "django"])
def test_waiting_task__its_caller_learns_of_the_cancellation(site, cluster, dss):
    site.send("unwanted")
    words = (site.queue.name, site.queue.peek()[0].id)
    status = json.loads(dss(cluster.endpoints(), "task", "status", *words, "--json")[1])
    cancel = ("task", "cancel", site.queue.name, status["task"]["id"])
    assert dss(cluster.endpoints(), *cancel)[::2] == (0, "")
    assert site.call("succeeded", "unwanted") is False


@pytest.mark.parametrize("released", ["9869a09"], indirect=True)
@pytest.mark.parametrize("upgraded", [(), ("queue-3",)], ids=["older", "mixed"])
def test_older_nodes__queue_cancel_works_and_the_new_commands_explain_themselves(
    released, upgraded, dss, tmp_path, request, monkeypatch
):
    monkeypatch.setattr("dss.cli.queues.notifications.NOTIFY_S", 0)  # This cluster has no cache.
    old = {"PYTHONPATH": str(released), "PARTITIONS": "6"}
    cluster = FaultCluster(tmp_path / "data", 3, role="queue", env=old)
    request.addfinalizer(cluster.stop)
    for name in upgraded:
        del cluster.env_of(name)["PYTHONPATH"]
    cluster.start()
    url = cluster.url("queue-3")
    with sync.connect(cluster.endpoints()) as client:
        for number in range(6):  # Both releases lead some of these queues' partitions.
            queue = client.queue(f"tasks-{number}")
            queue.create()
            running, waiting = queue.send("running"), queue.send("waiting")
            queue.receive(visibility=600)
            wait_until(
                "it is listed", lambda q=queue: "running (" in dss(url, "queue", "peek", q.name)[1]
            )
            assert dss(url, "queue", "cancel", queue.name, waiting)[::2] == (0, "")
            code, _, err = dss(url, "queue", "cancel", queue.name, running)
            assert (code, ("task cancel" if upgraded else "queue interrupt") in err) == (1, True)
    code, _, err = dss(url, "queue", "create", "tasks-5", "--history", "1h")
    assert (code > 0, "feature level 7" in err or "older release" in err) == (True, True)
    for name in () if upgraded else ("status", "watch", "cancel", "history", "rerun"):
        code, out, err = dss(url, "task", name, "tasks-5", running)
        assert (code, out, "older release" in err) == (1, "", True)
