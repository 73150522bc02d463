"""A worker of any API whose task uses the means that its argument names."""

import asyncio
import logging
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from isolation_means import MEANS, has

KIND, QUEUE = os.environ["KIND"], os.environ["NAME"]
SLOTS = 64


def record(name, error):
    Path(f"{name}.outcome").write_text("succeeded" if error is None else repr(error))
    Path(f"{name}.outcome").rename(f"{name}.ended")


def job(means, name):
    try:
        MEANS[means](name)
    except BaseException as error:
        record(name, error)
        raise
    record(name, None)


async def async_job(means, name):
    try:
        await MEANS[means](name)
    except BaseException as error:
        record(name, error)
        raise
    record(name, None)


async def timed_job(means, name):
    """Reach the time limit when the test says so."""
    from dss.client.worker.attempts import current_attempt

    async def expire():
        while not has(name, "expire"):  # noqa: ASYNC110 - a file has no event
            await asyncio.sleep(0.1)
        current_attempt.get().timeout.reschedule(0)

    expiring = asyncio.create_task(expire())
    try:
        await async_job(means, name)
    finally:
        expiring.cancel()


def own_worker():
    from dss.client import Worker, sync

    options = {"queue": QUEUE, "concurrency": SLOTS, "grace": 0.1}
    if "child" in KIND:
        options |= {"processes": 1, "concurrency": 1 if "solo" in KIND else SLOTS}
    if "async" not in KIND:
        worker = sync.Worker(sync.connect(), **options)
        worker.task("job", retries=0)(job)
        worker.run()
        return
    worker = Worker(**options)

    @worker.on_process_start
    def make_room_for_all_threads():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(SLOTS))

    worker.task("job", retries=0, timeout=600)(timed_job)
    worker.main()


def django_task():
    import django
    from django.conf import settings

    options = {"concurrency": SLOTS}
    backend = {"BACKEND": "dss.django_tasks.DssBackend", "QUEUES": [QUEUE], "OPTIONS": options}
    settings.configure(USE_TZ=True, TASKS={"default": backend})
    django.setup()
    from django import tasks

    globals()["job"] = tasks.task(queue_name=QUEUE)(job)
    return job


def dramatiq_actor():
    import dramatiq

    from dss.dramatiq import DssBroker

    return dramatiq.actor(job, broker=DssBroker(), queue_name=QUEUE, max_retries=0)


def celery_task():
    import celery

    import dss.celery  # noqa: F401 - registers dss://

    return celery.Celery(broker=f"dss:///{QUEUE}").task(job, name="job", acks_late=True)


def work():
    logging.disable(logging.WARNING)  # A fork while another thread logs would hang at its exit.
    if KIND == "django":
        from dss.django_tasks import worker

        django_task()
        worker().run()
    elif KIND == "dramatiq":
        import dramatiq

        dramatiq.Worker(dramatiq_actor().broker, worker_threads=SLOTS).start()
        while True:
            signal.pause()
    elif KIND == "celery":
        options = f"worker -P threads -c {SLOTS} --without-mingle --without-gossip"
        celery_task().app.worker_main(options.split())
    else:
        own_worker()


def send():
    """Send a task for each line of stdin, and print its id."""
    task = {"django": django_task, "dramatiq": dramatiq_actor, "celery": celery_task}[KIND]()
    for args in map(str.split, sys.stdin):
        if KIND == "dramatiq":
            print(task.send(*args).message_id, flush=True)
        else:
            print((task.enqueue if KIND == "django" else task.delay)(*args).id, flush=True)
