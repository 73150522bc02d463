"""Tasks that a FastAPI handler passes to `BackgroundTasks`."""

from uuid import uuid4

import pytest
from fastapi import BackgroundTasks, FastAPI
from fastapi.testclient import TestClient

from dss.client import Worker
from dss.testing import run_until_empty


@pytest.mark.parametrize("is_sent", [False, True], ids=["called", "sent"])
@pytest.mark.parametrize("is_async", [False, True], ids=["def", "async-def"])
def test_background_task__runs_once_in_the_web_process_or_in_a_worker(cluster, is_async, is_sent):
    worker, greeted = Worker(queue=uuid4().hex), []
    app = FastAPI(lifespan=worker.lifespan(cluster.endpoints()))

    def greet(name, *, greeting):
        greeted.append(f"{greeting}, {name}")

    async def greet_async(name, *, greeting):
        greet(name, greeting=greeting)

    task = worker.task("greet")(greet_async if is_async else greet)

    @app.post("/")
    async def sign_up(background: BackgroundTasks):
        background.add_task(task.send if is_sent else task, "world", greeting="hello")

    with TestClient(app) as http:
        http.post("/").raise_for_status()
        assert greeted == ([] if is_sent else ["hello, world"])
        run_until_empty(worker)
        assert greeted == ["hello, world"]
