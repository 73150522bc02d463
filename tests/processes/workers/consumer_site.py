"""One small application on each kind of consumer, for the contract test.

`main("work")` runs a worker with SLOTS slots, by default one. `main("client")` executes one JSON
command per line of stdin. The environment names the kind, the queue and the attempts per task.
"""

import copy
import ctypes
import json
import os
import signal
import sys
import time
from contextlib import suppress
from functools import cached_property, reduce
from pathlib import Path

from dss.client import Snooze, TaskFailed, Worker, sync
from dss.client.queues import leases
from dss.client.queues.settings import limits_of

KIND, QUEUE, ATTEMPTS = os.environ["KIND"], os.environ["QUEUE"], int(os.environ["ATTEMPTS"])
SETTINGS = json.loads(os.environ.get("SETTINGS", "{}"))
SLOTS = int(os.environ.get("SLOTS", "1"))
OTHER = f"{QUEUE}-other"
QUEUES = [QUEUE, OTHER] if "OTHER" in os.environ else [QUEUE]
WAIT_S = 90
leases.LEASE_S = float(os.environ["LEASE"])
if "CLOCK_BEHIND" in os.environ:
    time.time = lambda real=time.time: real() - 600


def job(name):
    """Record a run, and then behave as the name says. A `gated` task waits for the test."""
    is_first = name not in Path("runs").read_text().split()
    with Path("runs").open("a") as file:
        file.write(f"{name} {os.getpgid(0)}\n")
    if name == "killer":
        os.killpg(0, signal.SIGKILL)
    if name.startswith("frozen"):
        ctypes.PyDLL(None).sleep(8)  # It holds the GIL.
    if name == "stuck":
        ctypes.PyDLL(None).sleep(600)
    if name == "broken":  # The error has hundreds of library frames.
        copy.deepcopy(reduce(lambda inner, _: [inner], range(2_000)))
    if name.startswith("slow"):
        time.sleep(0.4)
    if name == "retried" and is_first:
        raise ValueError(name)
    if name == "snoozed" and is_first:
        raise Snooze(0.1)
    if name.startswith("pause-"):
        raise Snooze("3600", pause=name.removeprefix("pause-"))
    while name.startswith("gated") and not Path(name.replace("gated", "gate")).exists():
        time.sleep(0.02)


class Native:
    """The tasks that must not run, for the APIs whose nodes expire and withdraw them."""

    @cached_property
    def queue(self):
        return sync.connect().queue(QUEUE)

    def send_expired(self, name, key):
        self.queue.send(name, key=key, ttl=0.001)

    def send_revoked(self, name, key):
        self.queue.withdraw(self.queue.send(name, key=key))

    def send_unknown(self, name, key):
        self.queue.send({"task": name}, key=key)


class Consume(Native):
    def send(self, name, key=None):
        return self.queue.send(name, key=key)

    def work(self):
        stops, queue = [], self.queue
        signal.signal(signal.SIGTERM, lambda *_: stops.append(True))
        with queue.consume(None if limits_of(queue.settings()) else 4) as messages:
            for message in messages:
                try:
                    if isinstance(message.body, str):
                        job(message.body)
                    else:
                        queue.reject(message, unstarted=True)
                except Snooze as snooze:
                    messages.snooze(snooze.delay, pause=snooze.pause)
                except ValueError:
                    queue.nack(message)
                if stops:
                    break


class OwnWorker(Native):
    def __init__(self):
        options = {"processes": 1} if KIND == "worker-processes" else {}
        options |= {"concurrency": SLOTS, "grace": 600, "queue_settings": SETTINGS}
        self.worker = sync.Worker(sync.connect(), queue=QUEUE, queues=QUEUES, **options)
        self.task = self.worker.task("job", retries=ATTEMPTS - 1, result_ttl=600)(job)

    def send(self, name, key=None, other=False):
        return self.task.with_options(key=key, queue=OTHER if other else QUEUE).send(name)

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


class DjangoTasks(Native):
    def __init__(self):
        import django
        from django.conf import settings

        options = {"concurrency": SLOTS, "retries": ATTEMPTS - 1, "queue_settings": SETTINGS}
        options["grace"] = 600
        options |= {"processes": 1} if KIND == "django-processes" else {}
        backend = {"BACKEND": "dss.django_tasks.DssBackend", "QUEUES": QUEUES, "OPTIONS": options}
        settings.configure(USE_TZ=True, TASKS={"default": backend})
        django.setup()
        from django import tasks

        self.task = globals()["job"] = tasks.task(queue_name=QUEUE)(job)

    def send(self, name, key=None, other=False):
        return self.task.using(key=key, queue_name=OTHER if other else QUEUE).enqueue(name)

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


class Dramatiq(Native):
    def __init__(self):
        import dramatiq
        from dramatiq.results import Results
        from dramatiq.results.backends import RedisBackend

        from dss.dramatiq import DssBroker

        self.broker = DssBroker(queue_settings=SETTINGS)
        self.broker.add_middleware(Results(backend=RedisBackend(url=os.environ["RESULTS"])))
        dramatiq.set_broker(self.broker)
        self.actor = dramatiq.actor(job, queue_name=QUEUE, store_results=True, min_backoff=100)
        self.broker.declare_queue(QUEUES[-1])

    def send(self, name, other=False, **options):
        message = self.actor.message_with_options(args=(name,), **options)
        return self.broker.enqueue(message.copy(queue_name=OTHER if other else QUEUE))

    def send_expired(self, name, key):
        self.send(name, key=key, max_age=1)

    def send_unknown(self, name, key):
        self.broker.enqueue(self.actor.message_with_options(key=key).copy(actor_name=name))

    def send_chain(self, first, second, key=None, other=False):
        step = self.actor.message_with_options(args=(second,), pipe_ignore=True)
        step = step.copy(queue_name=OTHER if other else QUEUE)
        return (self.actor.message_with_options(args=(first,), key=key) | step).run()

    def succeeded(self, sent):
        from dramatiq.results import ResultFailure

        try:
            sent.get_result(block=True, timeout=1_000 * WAIT_S)
        except ResultFailure:
            return False
        return True

    def work(self):
        import dramatiq

        timeout_ms = 1_000 if "SLOTS" in os.environ else 30_000
        worker = dramatiq.Worker(self.broker, worker_threads=SLOTS, worker_timeout=timeout_ms)
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        worker.start()
        with suppress(KeyboardInterrupt):
            while True:
                time.sleep(0.1)
        worker.stop()


class Celery:
    def __init__(self):
        import celery

        acks_late = not KIND.endswith("-early")
        self.app = celery.Celery(broker=f"dss:///{QUEUE.partition('/')[0]}", backend="dss://")
        self.app.conf.update(broker_transport="dss.celery:Transport", task_acks_late=acks_late)
        if KIND.endswith("-rejecting"):
            self.app.conf.task_acks_on_failure_or_timeout = False
        self.app.conf.broker_transport_options = {"queue_settings": SETTINGS}
        self.app.conf.worker_soft_shutdown_timeout = 600
        self.task = self.app.task(
            job, autoretry_for=(Exception,), default_retry_delay=0.1, max_retries=ATTEMPTS - 1
        )

    def send(self, name, other=False, **options):
        return self.task.apply_async([name], queue="celery-other" if other else None, **options)

    def send_expired(self, name, key):
        self.send(name, key=key, expires=0.001)

    def send_revoked(self, name, key):
        self.send(name, key=key).revoke()

    def send_unknown(self, name, key):
        self.app.send_task(name, key=key)

    def send_chain(self, first, second, key=None, other=False):
        step = self.task.si(second).set(queue="celery-other" if other else "celery")
        return (self.task.si(first) | step).apply_async(key=key)

    def succeeded(self, sent):
        sent.get(timeout=WAIT_S, propagate=False)
        return sent.successful()

    def work(self):
        queues = ",".join(name.partition("/")[2] for name in QUEUES)
        options = f"-P {KIND.split('-')[1]} -c {SLOTS} -Q {queues} -n {os.getpid()}@test"
        self.app.worker_main(["worker", *options.split()])


KINDS = {
    "consume": Consume,
    "worker": OwnWorker,
    "async": BlockingAsyncWorker,
    "django": DjangoTasks,
    "dramatiq": Dramatiq,
    "celery": Celery,
}


def main(role):
    if role == "client":
        QUEUES.append(OTHER)
    site, sent = KINDS[KIND.partition("-")[0]](), {}
    if role == "work":
        site.work()
        return
    for command, *names, options in map(json.loads, sys.stdin):
        response = None
        if command == "succeeded":
            response = site.succeeded(sent[names[0]])
        else:
            sent[names[-1]] = getattr(site, command)(*names, **options)
        print(json.dumps(response), flush=True)
