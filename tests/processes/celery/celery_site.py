"""A Celery application for tests. Its tasks append a line to the file RUNS for each run."""

import ctypes
import json
import logging
import os
import signal
import time
from pathlib import Path

from celery import Celery, group, signals
from celery.backends.filesystem import FilesystemBackend
from celery.exceptions import Reject

import dss.celery  # registers dss://
import dss.client


def record(name):
    with open(os.environ["RUNS"], "a") as runs:
        runs.write(f"{name}\n")


def create_app(settings):
    app = Celery("site", set_as_current=False)
    app.conf.update(result_backend="dss://", beat_scheduler="dss")
    app.conf.update(settings)

    @app.task(name="add", shared=False)
    def add(x, y):
        return x + y

    if url := settings.get("add_backend"):
        add.backend = FilesystemBackend(url, app=app)

    @app.task(name="total", shared=False)
    def total(numbers):
        record("total")
        return sum(numbers)

    @app.task(name="note", shared=False)
    def note(name, seconds=0):
        record(name)
        time.sleep(seconds)
        record(f"{name} done")
        return name

    @app.task(name="gated", bind=True, shared=False)
    def gated(self, name, then="return"):
        """Wait until the file `gate` exists, and `then` end in one of several ways."""
        if self.request.retries:
            return 1
        record(name)
        while not os.path.exists("gate"):
            time.sleep(0.02)
        if then == "retry":
            raise self.retry(countdown=0)
        if then == "replace":
            raise self.replace(add.s(1, 0))
        if then == "crash":
            os.kill(os.getpid(), signal.SIGKILL)
        if then == "hang":
            add.delay(0, 0)
            time.sleep(3_600)
        return 1

    @app.task(name="stepped", bind=True, shared=False)
    def stepped(self, name):
        """Report the text of the file `name` as progress, until it names a way to end."""
        record(f"{name} {self.request.retries}")
        while True:
            step = Path(name).read_text()
            if step == "return":
                return len(Path(os.environ["RUNS"]).read_text().splitlines())
            if step == "fail":
                raise ValueError("broken")
            if step.startswith("group"):
                snoozes = [dss.client.Snooze(3_600)] if "snooze" in step else []
                raise BaseExceptionGroup("children", [*snoozes, ValueError("broken")])
            if step == "reject":
                raise Reject(requeue=False)
            if step.startswith("retry"):
                raise self.retry(exc=KeyError("busy"), countdown=0 if step == "retry" else 3_600)
            if step != "silent":
                dss.client.report_progress({"step": step})
            time.sleep(0.02)

    def linger(task, state, value, task_id, args, kwargs, failure):
        record(f"{args[0]} lingers")
        while Path(args[0]).read_text() != "leave":
            time.sleep(0.02)

    @app.task(name="lingering", after_return=linger, shared=False)
    def lingering(name):
        """End like `stepped`, and then stay in a handler until the file `name` says to leave."""
        return stepped(name)

    def notify(task, value, task_id, args, kwargs):
        if value == "crash":
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(3_600)

    @app.task(name="notifying", on_success=notify, shared=False)
    def notifying(ending):
        """Store a result, and then crash or hang in a handler."""
        return ending

    @app.task(name="frozen", shared=False)
    def frozen(seconds):
        record("frozen")
        ctypes.PyDLL(None).sleep(seconds)  # This call does not release the GIL.

    @app.task(name="poll", bind=True, max_retries=None, shared=False)
    def poll(self, name):
        record(name)
        time.sleep(0.02)
        raise self.retry(countdown=0)

    @app.task(name="keyed", bind=True, shared=False)
    def keyed(self, name):
        record(f"{name}={self.request.get('dss_key') or self.request.get('dss_inherited_key')}")
        if name == "replaced":
            keyed.delay("child")
            raise self.replace(group(keyed.si("part"), keyed.si("part")))

    @app.task(name="resent", bind=True, shared=False)
    def resent(self, how, dedup_id):
        """Send this task again with a `dedup_id`, as a retry or as its own replacement."""
        record(f"resent {how}")
        if how == "retry" and self.request.retries < 2:
            raise self.retry(countdown=0, dedup_id=dedup_id)
        if how == "replace":
            raise self.replace(resent.s("replacement", None).set(dedup_id=dedup_id))
        if how == "child":
            note.apply_async(["child"], dedup_id=dedup_id)

    @app.task(name="stop", shared=False)
    def stop():
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(0.1)

    @app.task(name="tick", bind=True, shared=False)
    def tick(self):
        record(f"tick {self.request.id} {self.request.origin}")

    @app.task(name="clock", shared=False)
    def clock(value):
        record(f"{time.monotonic()} {os.getpid()}")
        return value

    @app.task(name="fail", shared=False)
    def fail(text):
        raise ValueError(text)

    @app.task(name="large", shared=False)
    def large(size):
        return "x" * size

    @app.task(name="fan_out", bind=True, shared=False)
    def fan_out(self, count):
        for number in range(count):
            self.add_trail(app.AsyncResult(f"{number:036}"))
        return count

    @app.task(name="length", shared=False)
    def length(text):
        return len(text)

    def send_option(self, name):
        return self.request.properties.get(name)

    for name in ("label", "tag"):
        app.task(name=name, bind=True, shared=False)(send_option)

    @app.task(name="requeue", acks_late=True, shared=False)
    def requeue(again=True):
        record("requeue")
        raise Reject(requeue=again)

    return app


def show_attributes(log_record):
    if hasattr(log_record, "queue"):
        log_record.msg += f" attributes: {log_record.task} {log_record.task_id} {log_record.queue}"
    return True


if "SETTINGS" in os.environ:
    logging.getLogger("dss.client").addFilter(show_attributes)
    app = create_app(json.loads(os.environ["SETTINGS"]))
    app.set_default()
    if app.conf.get("unfair"):
        signals.worker_init.connect(
            lambda sender, **_: setattr(sender, "optimization", "fast"), weak=False
        )
    if app.conf.get("ack_on_receipt"):
        signals.task_received.connect(lambda request, **_: request.acknowledge(), weak=False)
