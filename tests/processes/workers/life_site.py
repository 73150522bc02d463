"""One small application on each of the four task APIs, for the generated life cycles.

`main("work")` runs a worker with two slots. `main("client")` executes one JSON command per line of
stdin. It waits for each task's result in a thread, and records in the journal what it has learned.
If the file `outbox.db` exists, `Worker` and Django send their tasks through an outbox in it.
"""

import json
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from dss.client import TaskFailed, TaskGone, report_progress, sync
from dss.client.queues import leases

KIND, QUEUE, ATTEMPTS = os.environ["KIND"], os.environ["QUEUE"], int(os.environ["ATTEMPTS"])
SLOTS = 2
WAIT_S = 600
OUTBOX = Path("outbox.db")
leases.LEASE_S = float(os.environ["LEASE"])


def record(event, name):
    with Path("journal").open("a") as file:
        file.write(f"{event} {name}\n")


def job(name):
    """Behave as the name says. A `long` task ends, and a `bad` one succeeds, once it has a file."""
    is_first = f"start {name}\n" not in Path("journal").read_text()
    record("start", name)
    while name.startswith("long") and not Path(name).exists():
        report_progress(name)
        time.sleep(0.05)
    is_broken = name.startswith("bad") and not Path(name).exists()
    if is_broken or (name.startswith("flaky") and is_first):
        record("raise", name)
        raise ValueError(name)
    record("return", name)
    return name


class OwnWorker:
    def __init__(self):
        has_processes = KIND.endswith("-processes")
        options = {"processes": SLOTS} if has_processes else {"concurrency": SLOTS}
        self.worker = sync.Worker(sync.connect(), queue=QUEUE, **options)
        self.task = self.worker.task("job", retries=ATTEMPTS - 1, pause=0.2, result_ttl=600)(job)
        if OUTBOX.exists():
            from sqlalchemy import MetaData, create_engine

            from dss.sqlalchemy import Outbox, outbox_table

            self.engine, metadata = create_engine(f"sqlite:///{OUTBOX}"), MetaData()
            self.outbox = Outbox(self.worker, self.engine, outbox_table(metadata))
            metadata.create_all(self.engine)

    def send(self, name, delay_s, ttl_s, **more):
        task = self.task.with_options(delay=delay_s, ttl=ttl_s, **more)
        if not OUTBOX.exists():
            sent = task.send(name)
            return sent, sent
        with self.engine.begin() as transaction:
            sent = self.outbox.send(transaction, task, name)
        return sent, sent

    def wait(self, sent):
        with suppress(TaskFailed, TaskGone):
            return self.task.result(sent, wait=WAIT_S)

    def work(self):
        self.worker.run()


class DjangoTasks:
    def __init__(self):
        import django
        from django.conf import settings
        from django.core.management import call_command

        options = {"concurrency": SLOTS, "retries": ATTEMPTS - 1, "pause": 0.2}
        backend = {"BACKEND": "dss.django_tasks.DssBackend", "QUEUES": [QUEUE], "OPTIONS": options}
        database = {}
        if OUTBOX.exists():
            options["outbox"] = "default"
            sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": OUTBOX}
            sqlite["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
            database = {"DATABASES": {"default": sqlite}, "INSTALLED_APPS": ["dss.django.outbox"]}
        settings.configure(USE_TZ=True, TASKS={"default": backend}, **database)
        django.setup()
        if database:
            call_command("migrate", verbosity=0)
        from django import tasks

        self.task = globals()["job"] = tasks.task(queue_name=QUEUE)(job)

    def send(self, name, delay_s, ttl_s, **more):
        run_after = datetime.now(UTC) + timedelta(seconds=delay_s) if delay_s else None
        sent = self.task.using(run_after=run_after, **more).enqueue(name)
        return sent.id, sent.id

    def wait(self, sent):
        from dss.client import DssError

        while True:
            with suppress(DssError):
                if (result := self.task.get_result(sent)).is_finished:
                    return result.return_value if result.status == "SUCCESSFUL" else None
            time.sleep(0.5)

    def work(self):
        from dss.django_tasks import worker

        worker().run()


class Dramatiq:
    def __init__(self):
        import dramatiq
        from dramatiq.results import Results

        from dss.dramatiq import DssBroker, DssResultBackend

        self.broker = DssBroker()
        self.broker.add_middleware(Results(backend=DssResultBackend(self.broker.client)))
        dramatiq.set_broker(self.broker)
        retries = {"max_retries": ATTEMPTS - 1, "min_backoff": 200, "max_backoff": 400}
        self.actor = dramatiq.actor(job, queue_name=QUEUE, store_results=True, **retries)

    def send(self, name, delay_s, ttl_s, **more):
        options = {"max_age": round(1_000 * ttl_s)} if ttl_s else {}
        delay_ms = round(1_000 * delay_s) if delay_s else None
        sent = self.actor.send_with_options(args=(name,), delay=delay_ms, **options, **more)
        return sent.message_id, sent

    def wait(self, sent):
        from dramatiq.results import ResultError

        with suppress(ResultError):
            return sent.get_result(block=True, timeout=1_000 * WAIT_S)

    def work(self):
        import dramatiq

        dramatiq.Worker(self.broker, worker_threads=SLOTS).start()
        signal.pause()


class Celery:
    def __init__(self):
        import celery

        self.app = celery.Celery(broker=f"dss:///{QUEUE.partition('/')[0]}", backend="dss://")
        self.app.conf.broker_transport = "dss.celery:Transport"
        self.app.conf.task_acks_late = not KIND.endswith("-early")
        self.task = self.app.task(
            job, autoretry_for=(ValueError,), default_retry_delay=0.2, max_retries=ATTEMPTS - 1
        )

    def send(self, name, delay_s, ttl_s, **more):
        sent = self.task.apply_async([name], countdown=delay_s, expires=ttl_s, **more)
        return sent.id, sent.id

    def wait(self, sent):
        from celery.exceptions import TimeoutError, WorkerLostError

        with suppress(TimeoutError, WorkerLostError):
            result = self.app.AsyncResult(sent)
            value = result.get(timeout=WAIT_S, propagate=False)
            return value if result.successful() else None

    def work(self):
        options = f"-P {KIND.split('-')[1]} -c {SLOTS} -n {os.getpid()}@test --without-mingle"
        self.app.worker_main(["worker", *options.split()])


KINDS = {"worker": OwnWorker, "django": DjangoTasks, "dramatiq": Dramatiq, "celery": Celery}


def main(role):
    site, handles = KINDS[KIND.partition("-")[0]](), {}
    if role == "work":
        site.work()
        return

    def wait(name):
        record("value" if site.wait(handles[name]) == name else "no-value", name)

    for command, name, options in map(json.loads, sys.stdin):
        task_id = None
        if command in ("send", "send-only"):
            task_id, handles[name] = site.send(name, **options)
        if command in ("send", "wait"):
            threading.Thread(target=wait, args=(name,), daemon=True).start()
        print(json.dumps(task_id), flush=True)
