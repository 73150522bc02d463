"""`Worker.send_many` of the blocking client, while queue nodes crash."""

import threading
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest

from dss.client import sync
from helpers.processes.dss_up import Cluster
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

BATCH = 20


def test_each_queue_node_crashes__every_call_arrives_once_and_in_order(cluster: Cluster) -> None:
    ids: list[str] = []
    stop = threading.Event()

    def send() -> None:
        while not stop.is_set():
            numbers = range(len(ids), len(ids) + BATCH)
            ids.extend(worker.send_many(map(task.prepare, numbers)))

    def wait_for_progress() -> None:
        target = len(ids) + 3 * BATCH
        wait_until("calls are sent", lambda: len(ids) >= target or sending.done(), 60)

    with sync.connect(cluster.endpoints()) as client, ThreadPoolExecutor(1) as pool:
        worker = sync.Worker(client, queue=f"bulk-{uuid4().hex}")
        task = worker.task("mail")(lambda number: None)
        sending = pool.submit(send)
        try:
            for node in ("queue-1", "queue-2", "queue-3"):
                wait_for_progress()
                cluster.kill(node)
                wait_for_progress()
                wait_until("every node is ready", cluster.all_ready, 60)
        finally:
            stop.set()
        sending.result()

        queue, received = client.queue(worker.queue), []
        while messages := queue.receive(1_000, wait=1, visibility=600):
            received += [(one.body["args"][0], one.headers["dss-task-id"]) for one in messages]
        assert received == list(enumerate(ids))
        queue.delete()
