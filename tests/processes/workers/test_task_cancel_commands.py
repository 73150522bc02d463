"""The commands that cancel tasks, with real workers, and with nodes of the last release."""

import json

import pytest
from consumer_lab import TIMEOUT_S, Site

from dss.cli.main import main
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
