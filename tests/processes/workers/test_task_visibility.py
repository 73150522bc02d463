"""Every kind of consumer reports its worker and its tasks, and cancels those that it can."""

import json
import os
import signal

import pytest
from consumer_lab import TIMEOUT_S, Site

from dss.cli.main import main
from helpers.processes.backing_stores import redis_server
from helpers.processes.dss_up import Cluster
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

INTERRUPTIBLE = [
    "worker-processes", "django-processes", "dramatiq", "dramatiq-gevent", "celery-prefork",
    "celery-prefork-early", "celery-gevent",
]  # fmt: skip
REFUSALS = {
    "consume": "own consume", "worker": "in a thread", "async": "loop is blocked",
    "celery-threads": "pool cannot", "celery-solo": "pool cannot",
}  # fmt: skip
TASK_APIS = ["worker", "django", "dramatiq", "celery-prefork"]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    made = Cluster(tmp_path_factory.mktemp("visible") / "data", (1, 3, 1))
    try:
        made.start()
        yield made
    finally:
        made.stop()


@pytest.fixture(scope="module")
def results_url(tmp_path_factory):
    with redis_server(tmp_path_factory.mktemp("results")) as port:
        yield f"redis://127.0.0.1:{port}/0"


class WatchedSite(Site):
    def dss(self, command, *more):
        """Run a `dss queue` command on the queue. Return its JSON, or the text of its error."""
        status = main(["queue", command, self.queue.name, *more, "--json"])
        out, err = self.capsys.readouterr()
        return out + err if status else json.loads(out)

    def shows(self, command, *more, field="items", **wanted):
        """Wait for an item that has the `wanted` values."""

        def find():
            found = self.dss(command, *more)
            items = [] if isinstance(found, str) else found[field]
            return next((one for one in items if wanted.items() <= one.items()), None)

        return wait_until(f"{command} shows {wanted}", find, TIMEOUT_S)


@pytest.fixture
def site(kind, nodes, results_url, tmp_path, capsys, monkeypatch):
    wait_until("the nodes are ready", nodes.all_ready, TIMEOUT_S)
    endpoints = ",".join(map(nodes.url, nodes.all_names()))
    monkeypatch.setenv("DSS_ENDPOINTS", endpoints)
    made = WatchedSite(kind, endpoints, tmp_path, results_url)
    made.capsys = capsys
    made.configure(2)
    yield made
    made.close()


@pytest.mark.parametrize(("kind", "option"), [("dramatiq", "delay"), ("celery-solo", "countdown")])
def test_run_now__the_framework_does_not_wait_for_the_delay_itself(site, option):
    site.send("late", **{option: 3_600_000})
    site.worker()
    site.dss("run-now", site.queue.peek()[0].id)
    site.wait_for_run("late")


@pytest.mark.parametrize("kind", ["celery-solo"])
def test_workers_clock_is_behind__celery_waits_for_an_eta_that_was_not_waived(site):
    site.send("scheduled", countdown=3)
    site.send("promoted", countdown=3_600)
    site.wait_for(ready=1)
    site.dss("run-now", site.queue.peek(state="delayed")[0].id)
    site.worker(CLOCK_BEHIND="1")
    site.wait_for_run("promoted")
    assert site.runs() == {"promoted": 1}


@pytest.mark.parametrize(
    "kind", ["consume", "dramatiq", "celery-prefork", "celery-prefork-early", "celery-threads"]
)
def test_prefetched_task__can_be_cancelled_and_never_runs(site, kind):
    site.send("gated", "unwanted")
    unwanted = site.queue.peek()[1].id
    site.worker()
    site.shows("running")
    site.wait_for(ready=0)
    wait_until("it is reported", lambda: "waiting" in site.shows("peek", id=unwanted), TIMEOUT_S)
    assert site.dss("cancel", unwanted)["id"] == unwanted
    site.open_gate()
    site.send("next")
    notices = int(kind.startswith("celery"))  # The backend's namespace does not contain the queue.
    site.wait_for(acked=2 + notices, withdrawn=1, leased=0, delayed=0)
    site.wait_for_run("next")
    assert site.runs() == {"gated": 1, "next": 1}
    assert not (kind.startswith("celery") and site.call("succeeded", "unwanted"))


@pytest.mark.parametrize("kind", INTERRUPTIBLE)
def test_interrupted_task__gets_a_final_result_and_the_next_one_is_unharmed(site, kind):
    site.send("gated", "next")
    worker = site.worker()
    site.wait_for_run("gated")
    task = site.shows("running")
    assert os.getsid(task["pid"]) == worker.pid
    assert (task["pid"] != worker.pid) == ("processes" in kind or "prefork" in kind)
    site.shows("workers", framework=kind.split("-")[0], slots=1, used=1, free=0)
    assert isinstance(site.dss("cancel", task["id"]), str), "`cancel` leaves a running task alone"
    assert isinstance(site.dss("interrupt", task.get("task_id", task["id"])), dict)
    assert [site.call("succeeded", name) for name in ("gated", "next")] == [False, True]
    site.wait_for(ready=0, leased=0, delayed=0, dead=0)
    site.shows("finished", field="totals", succeeded=1, cancelled=1, retried=0, failed=0)
    assert site.runs() == {"gated": 1, "next": 1}


@pytest.mark.parametrize("kind", REFUSALS)
def test_uninterruptible_task__says_why_and_its_killed_worker_is_dropped(site, kind):
    site.send("gated")
    worker = site.worker()
    task = site.shows("running", pid=worker.pid)
    assert REFUSALS[kind] in site.dss("interrupt", task["id"])
    assert site.shows("peek", state="leased")["leased_by"].endswith(f":{worker.pid}")
    os.killpg(worker.pid, signal.SIGKILL)
    wait_until("the worker is dropped", lambda: not site.dss("workers")["items"], TIMEOUT_S)


@pytest.mark.parametrize("kind", [*TASK_APIS, "celery-prefork-early"])
def test_failures_and_snoozes__are_explained_and_a_stopping_worker_is_listed(site, kind):
    site.send("retried")
    site.call("send_unknown", "missing", key=None)
    worker = site.worker()
    assert "ValueError" in site.shows("finished", field="recent", outcome="retried")["reason"]
    site.shows("finished", field="totals", succeeded=1, retried=1)
    if kind in ("worker", "django"):
        site.shows("peek", waiting={"reason": "unknown_task", "detail": "unknown task 'missing'"})
    else:
        assert "missing" in site.shows("peek", "--dead")["reason"]
    site.send("pause-key", "gated")
    site.shows("peek", waiting={"reason": "snoozed", "detail": "snoozed"})
    site.wait_for_run("gated")
    worker.terminate()
    site.shows("workers", state="stopping", used=1)
    site.open_gate()
    site.shows("finished", field="totals", succeeded=2, retried=1, snoozed=1)


@pytest.mark.parametrize("kind", [*TASK_APIS[:2], "dramatiq", "celery-prefork-rejecting"])
def test_dead_letter__has_the_error_and_the_frame_of_the_task(site, kind):
    site.send("broken", **({"max_retries": 0} if kind == "dramatiq" else {}))
    site.worker()
    letter = site.shows("peek", "--dead")
    assert letter["reason"].startswith("RecursionError")
    assert "in job\n" in letter["report"]["traceback"]
    assert site.shows("finished", field="recent", outcome="failed")["reason"] == letter["reason"]


@pytest.mark.parametrize("kind", ["celery-prefork"])
def test_interrupted_step__ends_its_chain_and_spares_the_other_child(site):
    site.call("send_chain", "gated", "second")
    site.worker(SLOTS="2")
    task = site.shows("running")
    site.send("gated-other")
    site.wait_for_run("gated-other")
    site.dss("interrupt", task["task_id"])
    assert not site.call("succeeded", "second")
    site.open_gate("-other")
    assert site.call("succeeded", "gated-other")
    assert site.runs() == {"gated": 1, "gated-other": 1}


@pytest.mark.parametrize("kind", ["worker-processes"])
def test_task_that_holds_the_gil__names_its_process_which_stays_listed(site):
    site.send("stuck")
    site.worker()
    process = site.shows("workers")["process"]
    site.shows("peek", leased_by=process)
    wait_until(
        "its stream has timed out",
        lambda: site.shows("workers", state="unresponsive")["silent_ms"] > 35_000,
        TIMEOUT_S,
    )


@pytest.mark.parametrize("kind", ["dramatiq"])
def test_running_task__can_be_interrupted_after_every_queue_node_was_killed(site, nodes):
    site.send("gated")
    site.worker(lease_s=600)
    for name in ("queue-1", "queue-2", "queue-3"):
        site.shows("running")
        nodes.kill(name)
        wait_until("the nodes are ready", nodes.all_ready, TIMEOUT_S)
    site.dss("interrupt", site.shows("running")["id"])
    assert not site.call("succeeded", "gated")
