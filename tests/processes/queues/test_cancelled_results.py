"""A queue node changes the results of cancelled tasks and reruns through a real cache node."""

import base64
import json
import uuid

import pytest

from dss.base.large_references import chunk_keys
from dss.base.task_formats import CANCELLED_START
from dss.client.cache.large_values import new_reference
from helpers.in_process.task_jobs import task_headers
from helpers.processes.dss_up import Cluster, request

pytestmark = pytest.mark.slow


class CeleryTask:
    """A waiting Celery task in a queue with a history."""

    def __init__(self, cluster: Cluster) -> None:
        self.id = str(uuid.uuid4())
        self.key = f"completed/task/{self.id}"
        self._cache = cluster.urls("cache")[-1] + "/v1/cache:value?key="
        self._queue = cluster.urls("queue")[0] + "/v1/queues/completed%2Fcelery"
        assert request("PUT", self._queue, {"history_ms": 3_600_000}).status < 300
        head = ["application/json", "utf-8", {"task": "shop.export", "id": self.id}]
        body = base64.b64encode(f"{json.dumps(head)}\n[[], {{}}, {{}}]".encode()).decode()
        headers = task_headers(self.id, "shop.export", "celery", 0)
        self.post("messages", body_base64=body, headers=headers)

    def post(self, path: str, **body: object) -> dict[str, object]:
        reply = request("POST", f"{self._queue}/{path}", body)
        assert reply.status < 300, reply
        return reply.body

    def store(self, key: str, value: bytes) -> None:
        octets = {"Content-Type": "application/octet-stream"}
        assert request("PUT", self._cache + key, raw=value, headers=octets).status < 300

    def stored(self, key: str) -> bytes | None:
        reply = request("GET", self._cache + key)
        return None if reply.status == 404 else reply.body


@pytest.mark.parametrize("earlier", [None, "RETRY", "SUCCESS"])
def test_cancel__stores_the_failure_unless_the_task_has_a_success(cluster, earlier):
    task = CeleryTask(cluster)
    value = json.dumps({"status": earlier}).encode()
    if earlier:
        task.store(task.key, value)
    status = task.post("tasks/cancel", id=task.id)
    assert (status["state"], status.get("not_notified")) == ("cancelled", None)
    assert task.stored(task.key).startswith(value if earlier == "SUCCESS" else CANCELLED_START)


def test_rerun__deletes_the_earlier_result_with_its_chunks(cluster):
    task = CeleryTask(cluster)
    task.post("tasks/cancel", id=task.id)
    reference = new_reference(b"large")
    [chunk] = chunk_keys(task.key, reference).values()
    task.store(task.key, reference)
    task.store(chunk, b"large")
    assert "not_deleted" not in task.post("tasks/rerun", id=task.id)
    assert (task.stored(task.key), task.stored(chunk)) == (None, None)
