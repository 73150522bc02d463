"""One small application on each kind of consumer, for the contract test.

`main("work")` runs a worker that starts one task at a time. `main("client")` executes one JSON
command per line of stdin. The environment names the kind, the queue and the attempts per task.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

from dss.client import TaskFailed, Worker, sync
from dss.client.queues import leases

KIND, QUEUE, ATTEMPTS = os.environ["KIND"], os.environ["QUEUE"], int(os.environ["ATTEMPTS"])
SETTINGS = json.loads(os.environ.get("SETTINGS", "{}"))
WAIT_S = 90
leases.LEASE_S = float(os.environ["LEASE"])


def job(name):
    """Record a run. A `gated` task then waits for the test, and a `killer` kills its worker."""
    with Path("runs").open("a") as file:
        file.write(f"{name} {os.getpgid(0)}\n")
    if name == "killer":
        os.killpg(0, signal.SIGKILL)
    while name == "gated" and not Path("gate").exists():
        time.sleep(0.02)


class Consume:
    def __init__(self):
        self.queue = sync.connect().queue(QUEUE)

    def send(self, name):
        return self.queue.send(name)

    def work(self):
        for message in self.queue.consume(prefetch=4):
            job(message.body)


class OwnWorker:
    def __init__(self):
        options = {"processes": 1} if KIND == "worker-processes" else {}
        self.worker = sync.Worker(
            sync.connect(), queue=QUEUE, concurrency=1, queue_settings=SETTINGS, **options
        )
        self.task = self.worker.task("job", retries=ATTEMPTS - 1, result_ttl=600)(job)

    def send(self, name):
        return self.task.send(name)

    def succeeded(self, sent):
        try:
            self.task.result(sent, wait=WAIT_S)
        except TaskFailed:
            return False
        return True

    def work(self):
        self.worker.run()


class BlockingAsyncWorker(OwnWorker):
    """Receives several tasks at once, each of which blocks the event loop."""

    def work(self):
        worker = Worker(queue=QUEUE, queue_settings=SETTINGS)

        @worker.task("job", retries=ATTEMPTS - 1, result_ttl=600)
        async def blocking(name):
            job(name)

        worker.main()


class DjangoTasks:
    def __init__(self):
        import django
        from django.conf import settings

        options = {"concurrency": 1, "retries": ATTEMPTS - 1, "queue_settings": SETTINGS}
        backend = {"BACKEND": "dss.django_tasks.DssBackend", "QUEUES": [QUEUE], "OPTIONS": options}
        settings.configure(USE_TZ=True, TASKS={"default": backend})
        django.setup()
        from dss.django_tasks.framework import tasks

        self.task = globals()["job"] = tasks.task(queue_name=QUEUE)(job)

    def send(self, name):
        return self.task.enqueue(name)

    def succeeded(self, sent):
        end_s = time.monotonic() + WAIT_S
        while not sent.is_finished:
            assert time.monotonic() < end_s, sent.status
            time.sleep(0.1)
            sent.refresh()
        return sent.status == "SUCCESSFUL"

    def work(self):
        from dss.django_tasks import worker

        worker().run()


class Dramatiq:
    def __init__(self):
        import dramatiq
        from dramatiq.results import Results
        from dramatiq.results.backends import RedisBackend

        from dss.dramatiq import DssBroker

        self.broker = DssBroker(queue_settings=SETTINGS)
        self.broker.add_middleware(Results(backend=RedisBackend(url=os.environ["RESULTS"])))
        dramatiq.set_broker(self.broker)
        self.actor = dramatiq.actor(job, queue_name=QUEUE, store_results=True)

    def send(self, name):
        return self.actor.send(name)

    def send_chain(self, first, second):
        step = self.actor.message_with_options(args=(second,), pipe_ignore=True)
        return (self.actor.message(first) | step).run()

    def succeeded(self, sent):
        from dramatiq.results import ResultFailure

        try:
            sent.get_result(block=True, timeout=1_000 * WAIT_S)
        except ResultFailure:
            return False
        return True

    def work(self):
        import dramatiq

        dramatiq.Worker(self.broker, worker_threads=1, worker_timeout=30_000).start()
        signal.pause()


class Celery:
    def __init__(self):
        import celery

        self.app = celery.Celery(broker=f"dss:///{QUEUE.partition('/')[0]}", backend="dss://")
        self.app.conf.update(broker_transport="dss.celery:Transport", task_acks_late=True)
        self.app.conf.broker_transport_options = {"queue_settings": SETTINGS}
        self.task = self.app.task(job)

    def send(self, name):
        return self.task.delay(name)

    def send_chain(self, first, second):
        return (self.task.si(first) | self.task.si(second)).delay()

    def succeeded(self, sent):
        sent.get(timeout=WAIT_S, propagate=False)
        return sent.successful()

    def work(self):
        pool = KIND.partition("-")[2]
        self.app.worker_main(["worker", "-P", pool, "-c", "1", "-n", f"{os.getpid()}@test"])


KINDS = {
    "consume": Consume,
    "worker": OwnWorker,
    "async": BlockingAsyncWorker,
    "django": DjangoTasks,
    "dramatiq": Dramatiq,
    "celery": Celery,
}


def main(role):
    site, sent = KINDS[KIND.partition("-")[0]](), {}
    if role == "work":
        site.work()
        return
    for command, *names in map(json.loads, sys.stdin):
        response = None
        if command == "succeeded":
            response = site.succeeded(sent[names[0]])
        else:
            sent[names[-1]] = getattr(site, command)(*names)
        print(json.dumps(response), flush=True)
