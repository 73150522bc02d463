"""Real Celery workers, beat and Flower on a real cluster."""

import hashlib
import json
import signal
import threading

import pytest
from celery import chord, group
from celery.exceptions import ChordError, NotRegistered, Reject, TaskRevokedError, WorkerLostError
from celery_lab import TIMEOUT_S, Lab, url_of
from kombu.exceptions import EncodeError

from dss.client import Forbidden, Unauthenticated
from helpers.processes.dss_up import Cluster, request
from helpers.processes.free_ports import free_port
from helpers.waiting import wait_until

slow = pytest.mark.slow


@pytest.fixture
def lab(cluster, tmp_path):
    made = Lab(cluster, tmp_path)
    yield made
    made.close()


@pytest.mark.smoke(first_only=True)
@pytest.mark.parametrize(
    "pool", ["prefork", *(pytest.param(name, marks=slow) for name in ("threads", "gevent", "solo"))]
)
def test_pool__runs_tasks_workflows_and_commands(lab, pool):
    worker = lab.worker(pool=pool)
    assert (lab.task("add", 1, 2) | lab.task("add", 4)).delay().get(TIMEOUT_S) == 7
    header = [lab.task("add", number, 0) for number in range(30)]
    assert group(header, app=lab.app).delay().get(TIMEOUT_S) == list(range(30))
    assert chord(header, lab.task("total"), app=lab.app).delay().get(TIMEOUT_S) == 435
    with pytest.raises(ValueError, match="broken"):
        lab.task("fail", "broken").delay().get(TIMEOUT_S)
    failing = [lab.task("add", 1, 1), lab.task("fail", "in the header")]
    with pytest.raises(ValueError, match="in the header"):
        chord(failing, lab.task("total"), app=lab.app).delay().get(TIMEOUT_S)
    never_sent = group(lab.task("add", 1), lab.task("add", 2), app=lab.app)
    with pytest.raises(ValueError, match="earlier"):
        (lab.task("fail", "earlier") | never_sent).delay().get(TIMEOUT_S)
    with pytest.raises(EncodeError, match="DSS stores at most"):
        lab.task("large", 2**25).delay().get(TIMEOUT_S)
    ping = lambda: lab.app.control.ping(timeout=5, limit=1)  # noqa: E731
    assert wait_until("the worker replies", ping, TIMEOUT_S) == [{"worker0@test": {"ok": "pong"}}]
    lab.stop(worker)
    stats = lab.queue().stats()
    assert (stats["ready"], stats["leased"], lab.runs()["total"]) == (0, 0, 1)


@slow
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_long_task_and_far_eta__outlast_the_lease_and_a_shutdown_and_run_once(lab, pool):
    lab.settings |= {"task_acks_late": True, "broker_transport_options": {"lease": 3}}
    worker = lab.worker(pool=pool)
    lab.task("note", "long", 8).delay()
    eta = lab.task("note", "eta").apply_async(countdown=7)
    lab.wait_for_run("long")
    # At shutdown, Celery forgets a task whose start the main process has not noticed yet.
    inspect = lab.app.control.inspect(["worker0@test"], timeout=TIMEOUT_S)
    wait_until("the task is accepted", lambda: inspect.stats()["worker0@test"]["total"], TIMEOUT_S)
    worker.terminate()
    lab.worker(pool=pool)
    assert worker.wait(TIMEOUT_S) == 0
    eta.get(TIMEOUT_S)
    lab.wait_until_empty()
    assert lab.runs() == {"long": 1, "long done": 1, "eta": 1, "eta done": 1}


@slow
def test_solo_pool__starts_no_prefetched_task_after_a_shutdown_signal(lab):
    lab.task("stop").delay()
    lab.task("note", "prefetched").delay()
    worker = lab.start("worker", "-P", "solo")
    assert worker.wait(TIMEOUT_S) == 0, lab.output(worker)
    assert not lab.runs()
    assert [one.tries for one in lab.queue().receive(10)] == [1]


@slow
def test_revocation__needs_no_running_worker(lab):
    lab.stop(lab.worker())
    waiting = lab.task("note", "waiting").delay()
    delayed = lab.task("note", "delayed").apply_async(countdown=2)
    kept = lab.task("note", "kept").delay()
    lab.app.control.revoke([waiting.id, delayed.id])
    lab.worker()
    for result in (waiting, delayed):
        with pytest.raises(TaskRevokedError):
            result.get(TIMEOUT_S)
    assert kept.get(TIMEOUT_S) == "kept"
    assert set(lab.runs()) == {"kept", "kept done"}


@slow
def test_terminate_and_requeue__end_their_tasks(lab):
    lab.queue().create(max_deliveries=3)
    lab.worker()
    running = lab.task("note", "endless", 600).delay()
    lab.wait_for_run("endless")
    running.revoke(terminate=True)
    with pytest.raises(TaskRevokedError):
        running.get(TIMEOUT_S)
    lab.task("requeue").delay()
    wait_until("the task is a dead letter", lambda: lab.queue().stats()["dead"], TIMEOUT_S)
    assert lab.runs()["requeue"] == 3


@slow
def test_events__reach_a_receiver(lab):
    lab.worker("-E")
    seen = []
    with lab.app.connection_for_read() as connection:

        def on_event(event):
            seen.append(event["type"])
            if seen == ["worker-heartbeat"]:
                lab.task("add", 1, 2).delay()
            receiver.should_stop = event["type"] == "task-succeeded"

        receiver = lab.app.events.Receiver(connection, handlers={"*": on_event})
        watchdog = threading.Timer(TIMEOUT_S, setattr, (receiver, "should_stop", True))
        watchdog.start()
        receiver.capture()
        watchdog.cancel()
    tasks = [kind for kind in seen if kind.startswith("task")]
    assert tasks == ["task-received", "task-started", "task-succeeded"]


@slow
def test_flower__shows_workers_and_tasks(lab, monkeypatch):
    pytest.importorskip("flower", reason="Flower is not installed")
    monkeypatch.setenv("FLOWER_UNAUTHENTICATED_API", "true")
    port = free_port()
    lab.worker("-E")
    lab.start("flower", "--address=127.0.0.1", f"--port={port}")

    def api(path):
        reply = request("GET", f"http://127.0.0.1:{port}/api/{path}")
        return reply.body if reply.status == 200 else {}

    wait_until("Flower gets heartbeats", lambda: api("workers?status=1"), TIMEOUT_S)
    wait_until("Flower inspects", lambda: "worker0@test" in api("workers?refresh=1"), TIMEOUT_S)
    path = f"task/info/{lab.task('add', 1, 2).delay().id}"
    wait_until("Flower shows the result", lambda: api(path).get("result") == "3", TIMEOUT_S)


@slow
def test_beat__only_the_leader_sends_and_a_paused_one_is_replaced(lab):
    lab.settings["beat_schedule"] = {"tick": {"task": "tick", "schedule": 0.5}}
    lab.worker()
    first = lab.start("beat", "-l", "INFO")
    wait_until("the leader sends", lambda: lab.ticks(first), TIMEOUT_S)
    url = f"{lab.cluster.url('queue-1')}/v1/queues/{lab.namespace}%2Fcelery/consumers"
    assert [one["name"] for one in request("GET", url).body["items"]] == ["worker0@test"]
    assert lab.client.election(f"{lab.namespace}/beat/site").leader().name == "celery beat"
    second = lab.start("beat", "-l", "INFO")
    lab.wait_for(second, "beat: Starting")
    before = len(lab.ticks(first))
    wait_until("the leader keeps sending", lambda: len(lab.ticks(first)) > before + 3, TIMEOUT_S)
    assert not lab.ticks(second)

    first.send_signal(signal.SIGSTOP)
    wait_until("the standby takes over", lambda: lab.ticks(second), TIMEOUT_S)
    first.send_signal(signal.SIGCONT)
    lab.wait_for(first, "lost the leadership")
    before = len(lab.ticks(first))
    lab.stop(second)
    wait_until("the first leads again", lambda: len(lab.ticks(first)) > before, TIMEOUT_S)


def test_beat__successor_does_not_repeat_a_run_that_was_sent_but_not_stored(lab):
    from dss.celery import Scheduler

    lab.settings["beat_schedule"] = {"hourly": {"task": "tick", "schedule": 3_600}}
    key = f"{lab.namespace}/beat/site/hourly"
    overdue = {"at": "2020-01-01T00:00:00+00:00", "count": 5}
    for stored in (overdue, overdue, None):
        if stored:
            lab.client.cache.set(key, stored)
        scheduler = Scheduler(lab.app)
        wait_until("nothing is due", lambda: scheduler.tick() > 0, TIMEOUT_S)  # noqa: B023
        scheduler.close()
        assert lab.client.cache.get(key)["count"] == 6
        assert lab.queue().stats()["ready"] == 1


@slow
def test_tls_and_a_scoped_token__work_and_the_token_is_never_printed(tmp_path):
    token = "secret-token-of-the-shop-0123456789"
    allow = [{"actions": ["queue.*", "cache.write", "lock.acquire"], "prefixes": ["shop/"]}]
    digest = hashlib.sha256(token.encode()).hexdigest()
    entry = {"name": "shop", "role": "client", "sha256": digest, "allow": allow}
    env = {"AUTH_TOKENS": json.dumps([entry]), "DSS_TOKEN": token}
    cluster = Cluster(tmp_path / "data", (1, 1, 1), env)
    cluster.tls = True
    lab = Lab(cluster, tmp_path)
    try:
        cluster.start()
        tls = f"?ssl_ca_certs={cluster.data_dir / 'tls/ca.crt'}"

        def url(namespace, secret):
            return url_of(cluster, namespace, secret).replace("?ssl=true", tls)

        lab.settings = {
            "broker_url": url("shop", token),
            "result_backend": url("shop", token),
            "beat_schedule": {"tick": {"task": "tick", "schedule": 0.5}},
        }
        worker, beat = lab.worker("-E"), lab.start("beat", "-l", "DEBUG")
        header = [lab.task("add", 1, 2), lab.task("add", 3, 4)]
        assert chord(header, lab.task("total"), app=lab.app).delay().get(TIMEOUT_S) == 10
        wait_until("beat sends", lambda: lab.ticks(beat), TIMEOUT_S)
        inspect = lab.app.control.inspect(timeout=TIMEOUT_S, limit=1)
        replies = [inspect.stats(), inspect.conf(), inspect.report()]
        assert all(replies)
        for text in (lab.output(worker), lab.output(beat), repr(replies)):
            assert "127.0.0.1" in text
            assert token not in text

        for wrong, error in ((url("other", token), Forbidden), (url("shop", "x"), Unauthenticated)):
            with lab.app.connection_for_write(wrong) as connection, pytest.raises(error):
                connection.Producer().publish("refused", routing_key="celery")
    finally:
        lab.close()
        cluster.stop()


@slow
@pytest.mark.parametrize("protocol", [1, 2])
def test_task_is_rejected_or_requeued_too_often__its_result_is_a_failure(lab, protocol):
    lab.settings["task_protocol"] = protocol
    lab.queue().create(max_deliveries=2)
    lab.worker()
    for again, error in ((True, WorkerLostError), (False, Reject)):
        with pytest.raises(error):
            lab.task("requeue", again).delay().get(TIMEOUT_S)
    lab.wait_until_empty()
    assert (lab.runs()["requeue"], lab.queue().stats()["dead"]) == (3, 2)


@slow
def test_unregistered_task__fails_its_chain_and_its_chord(lab):
    lab.worker()
    chained = (lab.task("missing") | lab.task("add", 1)).delay()
    header = [lab.task("add", 1, 1), lab.task("missing")]
    body = chord(header, lab.task("total"), app=lab.app).delay()
    for result, error in ((chained, NotRegistered), (body, ChordError)):
        with pytest.raises(error):
            lab.app.AsyncResult(result.id).get(TIMEOUT_S)


@slow
def test_application_acknowledges_on_receipt__prefetched_tasks_still_run(lab):
    lab.settings["ack_on_receipt"] = True
    results = [lab.task("gated", name).delay() for name in "abcd"]
    lab.worker(pool="threads")
    lab.wait_until_empty()
    (lab.folder / "gate").touch()
    assert [one.get(TIMEOUT_S) for one in results] == [1] * 4
