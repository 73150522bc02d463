"""What an existing Celery application meets when it changes only its broker URL."""

import subprocess
import sys
from contextlib import closing
from datetime import datetime, timedelta, timezone
from functools import partial

import pytest
from celery import beat
from celery.schedules import crontab
from celery.utils.nodenames import worker_direct
from celery_lab import TIMEOUT_S, Lab
from kombu import Connection, Exchange, Queue

from dss.celery import Scheduler, ignored_options
from dss.client import NotFound
from helpers.processes.dss_up import environment
from helpers.waiting import wait_until


@pytest.fixture
def lab(cluster, tmp_path):
    made = Lab(cluster, tmp_path)
    yield made
    made.close()


def python(*arguments):
    done = subprocess.run(
        [sys.executable, *arguments], env=environment(), capture_output=True, text=True, timeout=90
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def script(lab, *lines):
    app = f"import celery; app = celery.Celery(); app.conf.update({lab.settings!r})"
    return python("-c", "\n".join([app, *lines]))


@pytest.mark.slow
@pytest.mark.smoke
def test_celery_command__needs_only_the_url(lab):
    python("-m", "celery", "-b", lab.settings["broker_url"], "call", "add")
    assert lab.queue().stats()["ready"] == 1


@pytest.mark.slow
@pytest.mark.smoke
def test_celery_command_for_another_broker__does_not_load_the_sdk():
    code = "import sys, celery.bin.celery; print(*sys.modules)"
    loaded = {name for name in python("-c", code).split() if name.startswith("dss.")}
    assert loaded == {"dss.client_common", "dss.client_common.celery_scheme"}


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    "recipe",
    [
        "app.conf.broker_transport = 'dss.celery:Transport'",
        "import django.conf as c, django; c.settings.configure(INSTALLED_APPS=['dss.django']); "
        "django.setup()",
    ],
)
def test_recipe_of_the_manual__registers_the_scheme(lab, recipe):
    script(lab, recipe, "app.send_task('add')")
    assert lab.queue().stats()["ready"] == 1


@pytest.mark.slow
@pytest.mark.smoke
def test_first_send_after_the_import__loads_no_more_of_the_client(lab):
    lines = "import sys, dss.celery", "before = set(sys.modules)", "app.send_task('add')"
    loaded = script(lab, *lines, "print(*set(sys.modules) - before)").split()
    assert [name for name in loaded if name.startswith(("dss", "aiohttp", "asyncio"))] == []


@pytest.mark.slow
@pytest.mark.smoke
def test_exit__sends_the_events_and_deletes_the_rpc_queue(lab):
    lab.settings |= {"task_send_sent_event": True, "result_backend": "rpc://"}
    with lab.app.connection_for_write() as connection:
        events = Queue("events", Exchange("celeryev", "topic"), "#")(connection)
        events.declare()
        script(lab, "import dss.celery", "app.send_task('add')")
        assert events.get().payload["type"] == "task-sent"
        task = Queue("celery")(connection).get().properties
        # With `result_persistent`, a late result must not create the queue again.
        connection.Producer().publish({}, task["reply_to"], correlation_id=task["correlation_id"])
    with pytest.raises(NotFound):
        lab.queue(task["reply_to"]).stats()


def test_direct_route__reaches_the_queue_of_a_stopped_worker_without_a_record(lab):
    with lab.app.connection_for_write() as connection:
        worker_direct("a@host")(connection).declare()
    lab.queue("a@host.dq2").delete()
    lab.client.cache.delete_prefix(lab.namespace, keep_control_state=False)
    lab.task("add", 1, 2).apply_async(exchange="C.dq2", routing_key="a@host")
    assert lab.queue("a@host.dq2").stats()["ready"] == 1
    with pytest.raises(NotFound):
        lab.queue("dss.bindings").stats()


def test_ignored_options__are_each_logged_once_without_their_values(lab, caplog):
    ignored_options.warn.cache_clear()
    lab.settings |= {
        "broker_transport_options": {"queue_order_strategy": "priority", "lease": 5},
        "result_backend_transport_options": {"sentinel_kwargs": {"password": "secret"}},
    }
    for _ in range(2):
        with lab.app.connection_for_write() as connection:
            queue = Queue("q", max_length=5, max_priority=9)
            lab.task("add", 1, 2).apply_async(connection=connection, queue=queue)
    names = sorted(text.split("'")[1] for text in caplog.messages if "DSS ignores" in text)
    assert names == ["queue_order_strategy", "sentinel_kwargs", "x-max-length"]
    assert "secret" not in caplog.text


@pytest.mark.parametrize("url", ["dss://", "dss:///shop", "dss://:secret@a:1/shop/eu"])
def test_url_in_logs__is_the_configured_one_without_its_token(url):
    connection = Connection(url, transport="dss.celery:Transport")
    assert connection.as_uri() == url.replace("secret", "**")
    assert connection.as_uri(include_password=True) == url


@pytest.mark.slow
def test_second_worker_of_the_same_name__warns(lab):
    first = lab.worker(pool="solo")
    ping = "-m", "celery", "-b", lab.settings["broker_url"], "inspect", "ping", "-t", "30"
    assert "pong" in python(*ping, "-d", "worker0@test")
    lab.wait_for(lab.start("worker", "-n", "worker0@test", "-P", "solo"), "is already using")
    assert "is already using" not in lab.output(first)


@pytest.mark.slow
def test_eventlet_pool__is_refused(lab):
    worker = lab.start("worker", "-P", "eventlet")
    assert worker.wait(TIMEOUT_S) == 1
    assert "--pool=gevent" in lab.output(worker).splitlines()[-1]


def run_beat(lab, names, hours, kind=Scheduler):
    """Run a new scheduler with hourly entries at a later time. Return the number of sent tasks."""
    lab.app.conf.beat_schedule = {name: {"task": "tick", "schedule": 3_600} for name in names}
    lab.app.now = lambda: type(lab.app).now(lab.app) + timedelta(hours=hours)
    lab.queue().create()
    lab.queue().purge()
    with closing(kind(lab.app)) as scheduler, scheduler.connection:
        wait_until("no task is due", lambda: scheduler.tick() > 1, TIMEOUT_S)
    return lab.queue().stats()["ready"]


def test_beat__forgets_a_removed_entry_and_all_after_a_change_of_time_zone(lab):
    assert run_beat(lab, ["kept", "removed"], 0) == 0
    assert run_beat(lab, ["kept"], 2) == 1
    assert run_beat(lab, ["kept", "removed"], 4) == 1
    assert run_beat(lab, ["kept", "removed"], 6) == 2
    lab.app.conf.timezone = "Asia/Tokyo"
    del lab.app.timezone
    assert run_beat(lab, ["kept", "removed"], 8) == 0


def test_beat_restarts__an_entry_keeps_the_time_zone_of_its_nowfun(lab):
    offset = timedelta(hours=-7)
    for _ in range(2):
        yearly = crontab(0, 6, "*", 1, 6, nowfun=partial(datetime.now, timezone(offset)))
        lab.app.conf.beat_schedule = {"audit": {"task": "tick", "schedule": yearly}}
        with closing(Scheduler(lab.app)) as scheduler, scheduler.connection:
            wait_until("no task is due", lambda: scheduler.tick() > 1, TIMEOUT_S)
            assert scheduler.schedule["audit"].last_run_at.utcoffset() == offset


def test_beat__a_wrapper_of_apply_entry_sees_each_run(lab, monkeypatch):
    apply_entry, seen = beat.Scheduler.apply_entry, []

    def monitored(scheduler, entry, **options):
        seen.append(entry.name)
        entry.options["headers"] = {"check-in": 7}
        return apply_entry(scheduler, entry, **options)

    monkeypatch.setattr(beat.Scheduler, "apply_entry", monitored)
    assert [run_beat(lab, ["report"], hours) for hours in (0, 2)] == [0, 1]
    assert seen == ["report"]
    assert b"check-in" in lab.queue().peek()[0].data


def test_beat__a_subclass_can_send_several_tasks_per_entry(lab):
    class PerTenant(Scheduler):
        def apply_entry(self, entry, producer=None):
            for _ in range(3):
                self.apply_async(entry, producer=producer, advance=False)

    assert [run_beat(lab, ["report"], hours, PerTenant) for hours in (0, 2)] == [0, 3]


@pytest.mark.slow
def test_rpc_client_that_reads_a_large_result_and_exits__leaves_nothing(lab):
    lab.settings["result_backend"] = "rpc://"
    lab.worker(pool="solo")
    read = "app.send_task('large', [2**21]).get(60)"
    queue = script(lab, "import dss.celery", read, "print(app.thread_oid)").strip()
    assert not lab.queue(queue).delete()
    assert list(lab.client.cache.keys(f"{lab.namespace}/message/")) == []
