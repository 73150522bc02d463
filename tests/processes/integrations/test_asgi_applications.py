"""`Worker.lifespan` in FastAPI, under real servers and under the usual test clients."""

import asyncio
import importlib.util
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

import httpx
import pytest
from fastapi.testclient import TestClient

from dss.client import Invalid
from helpers.processes.dss_up import Cluster, environment
from helpers.processes.free_ports import free_port
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

SITE = Path(__file__).with_name("asgi_site.py")
UVICORN = "uvicorn asgi_site:app --port {port}"
GUNICORN = (
    "gunicorn asgi_site:app --bind 127.0.0.1:{port} --preload --workers 2 "
    "--worker-class uvicorn.workers.UvicornWorker"
)


class Server(NamedTuple):
    process: subprocess.Popen[bytes]
    url: str
    log: Path

    def get(self, path: str) -> Any:
        return httpx.get(self.url + path, timeout=60, trust_env=False).raise_for_status().json()

    def wait_for_log(self, text: str, count: int = 1) -> None:
        wait_until(f"the log has {text!r}", lambda: self.log.read_text().count(text) >= count, 60)


@contextmanager
def serving(command: str, endpoints: str, folder: Path) -> Iterator[Server]:
    def responds() -> bool:
        assert process.poll() is None
        with suppress(httpx.TransportError):
            return bool(server.get("/pid"))
        return False

    port, log = free_port(), folder / "server.log"
    env = environment() | {"DSS_ENDPOINTS": endpoints, "SITE_NAME": uuid4().hex}
    env |= {"HOME": str(folder), "XDG_RUNTIME_DIR": str(folder)}  # for gunicorn's control socket
    with log.open("w") as output:
        process = subprocess.Popen(
            [sys.executable, "-m", *command.format(port=port).split()],
            cwd=SITE.parent, env=env, stdout=output, stderr=output, start_new_session=True,
        )  # fmt: skip
    server = Server(process, f"http://127.0.0.1:{port}", log)
    try:
        wait_until("the server responds", responds, 60)
        yield server
        process.wait(60)
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        sys.stdout.write(log.read_text())
    assert "never closed" not in log.read_text()
    assert "has failed" not in log.read_text()


@pytest.mark.parametrize(
    "command",
    [pytest.param(UVICORN, marks=pytest.mark.smoke), f"{UVICORN} --workers 2", GUNICORN],
    ids=["uvicorn", "uvicorn-workers", "gunicorn-preload"],
)
def test_server__serves_runs_tasks_and_lets_them_finish_at_sigterm(
    cluster: Cluster, tmp_path: Path, command: str
) -> None:
    with serving(command, cluster.endpoints(), tmp_path) as server:
        assert server.get("/async") == [2, 9]
        assert server.get("/def") == [2, 4]
        server.get("/linger?seconds=0.3")
        server.wait_for_log("task started")
        server.process.terminate()
    assert "task finished" in server.log.read_text()
    assert "Application shutdown complete" in server.log.read_text()
    assert "Traceback" not in server.log.read_text()


def test_second_ctrl_c__ends_the_grace_period(cluster: Cluster, tmp_path: Path) -> None:
    with serving(UVICORN, cluster.endpoints(), tmp_path) as server:
        server.get("/linger?seconds=600")
        server.wait_for_log("task started")
        server.process.send_signal(signal.SIGINT)
        server.wait_for_log("task is draining")
        server.process.send_signal(signal.SIGINT)
    assert "second signal" in server.log.read_text()


def test_cluster_is_down__the_server_starts_serves_and_stops(tmp_path: Path) -> None:
    with serving(UVICORN, f"http://127.0.0.1:{free_port()}", tmp_path) as server:
        server.wait_for_log("waiting for its nodes")
        assert server.get("/pid") == server.process.pid
        server.process.terminate()
    assert "Application shutdown complete" in server.log.read_text()


@pytest.fixture
def site(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setenv("DSS_ENDPOINTS", cluster.endpoints())
    monkeypatch.setenv("SITE_NAME", uuid4().hex)
    spec = importlib.util.spec_from_file_location("asgi_site", SITE)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.smoke
def test_test_client__works_many_times_and_explains_a_missing_with(site: Any) -> None:
    for _ in range(3):
        with TestClient(site.app) as http:
            assert http.get("/async").json() == [2, 9]
            assert http.get("/def").json() == [2, 4]
        for path in ("/send", "/def"):
            with pytest.raises(Invalid, match=r"with TestClient\(app\)"):
                TestClient(site.app).get(path)


def test_async_client__works_in_a_lifespan_also_beside_a_test_client(site: Any) -> None:
    async def scenario() -> None:
        transport = httpx.ASGITransport(site.app)
        async with httpx.AsyncClient(transport=transport, base_url="http://test") as http:
            with pytest.raises(Invalid, match=r"async with worker.lifespan\(\)"):
                await http.get("/send")
            async with site.worker.lifespan():
                with TestClient(site.app) as other:  # It runs the worker, on another event loop.
                    message_id = (await http.get("/send")).json()
                    assert await site.double.result(message_id) == 2
                    assert (await http.get("/def")).json() == [2, 4]
                    assert other.get("/async").json() == [2, 9]
                assert (await http.get("/send")).status_code == 200

    asyncio.run(scenario())
