"""Workers of different frameworks on one queue. Each leaves the tasks of the others alone."""

import threading
from contextlib import contextmanager

import dramatiq
import pytest
from celery_lab import TIMEOUT_S, Lab

from dss.base.task_formats import DJANGO_HEADER, NOTICE_HEADER
from dss.client import sync
from dss.dramatiq import DssBroker
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def lab(cluster, tmp_path):
    made = Lab(cluster, tmp_path)
    yield made
    made.close()


class Celery:
    def __init__(self, lab):
        self.lab = lab

    def send(self):
        self.lab.task("note", "celery").delay()
        self.lab.task("length", "x" * 2**21).delay()
        self.lab.app.send_task("add", (1, 2), serializer="json", compression="gzip")
        notice = {"cancelled": "add", "message": ""}
        self.lab.queue().send(notice, headers={NOTICE_HEADER: "7"})
        self.lab.app.amqp.create_task_message = self.lab.app.amqp.as_task_v1
        self.lab.task("add", 1, 2).delay()

    @contextmanager
    def running(self):
        worker = self.lab.worker(pool="solo")
        yield
        self.lab.stop(worker)

    def runs(self):
        return self.lab.runs()["celery"]


class Dramatiq:
    def __init__(self, lab):
        self.broker, self.calls = DssBroker(lab.client, namespace=lab.namespace), []
        self.actor = dramatiq.actor(
            lambda: self.calls.append(1), actor_name="a", queue_name="celery", broker=self.broker
        )

    def send(self):
        self.actor.send()

    @contextmanager
    def running(self):
        worker = dramatiq.Worker(self.broker, worker_timeout=50)
        worker.start()
        try:
            yield
        finally:
            worker.stop()
            self.broker.close()

    def runs(self):
        return len(self.calls)


class Sdk:
    """A `Worker`, which also runs Django's tasks."""

    def __init__(self, lab):
        self.worker = sync.Worker(lab.client, queue=lab.queue().name, unknown_retries=0)
        self.calls = []
        self.task = self.worker.task("w")(lambda: self.calls.append(1))
        self.django_task = self.worker.task("site.tasks.d")(lambda: None)

    def send(self):
        self.task.send()
        self.django_task.with_options(headers={DJANGO_HEADER: '{"id": "7"}'}).send()

    @contextmanager
    def running(self):
        thread = threading.Thread(target=self.worker.run)
        thread.start()
        try:
            yield
        finally:
            self.worker.stop()
            thread.join(TIMEOUT_S)

    def runs(self):
        return len(self.calls)


@pytest.mark.parametrize("first", [Celery, Dramatiq, Sdk])
def test_tasks_of_other_frameworks__wait_for_their_own_workers(lab, first):
    queue = lab.queue()
    queue.create(max_deliveries=1)
    frameworks = {kind: kind(lab) for kind in (Celery, Dramatiq, Sdk)}
    stranger = frameworks.pop(first)
    for framework in frameworks.values():
        framework.send()
    sent = queue.stats()["ready"]

    def were_requeued():
        assert queue.stats()["dead"] == 0
        return sum(message.deliveries >= 3 for message in queue.peek()) == sent

    with stranger.running():
        wait_until("each task has been requeued twice", were_requeued, TIMEOUT_S)
        one, other = frameworks.values()
        with one.running(), other.running():
            lab.wait_until_empty()
    assert (one.runs(), other.runs(), queue.stats()["dead"]) == (1, 1, 0)
