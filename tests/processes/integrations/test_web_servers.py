"""The blocking client in the web servers that change how threads and forks work."""

import json
import os
import signal
import socket
import subprocess
import sys
import sysconfig
import urllib.error
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from helpers.processes.dss_up import Cluster
from helpers.processes.free_ports import free_port
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

SITE = Path(__file__).with_name("web_site.py")


def program(name: str) -> str:
    return str(Path(sysconfig.get_path("scripts"), name))


@contextmanager
def serving(command: list[str], cluster: Cluster, folder: Path) -> Iterator[Callable[[str], Any]]:
    """Run a server on the port that replaces `{port}`; yield a function that GETs a path."""

    def get(path: str) -> Any:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=60) as response:
            return json.load(response)

    def listens() -> bool:
        assert server.poll() is None, log.read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    port, log = free_port(), folder / "server.log"
    env = {
        **os.environ,
        # A host name makes asyncio use its executor for the lookup.
        "DSS_ENDPOINTS": cluster.endpoints().replace("127.0.0.1", "localhost"),
        "SITE_NAME": uuid.uuid4().hex,
        "HOME": str(folder),  # gunicorn creates its control socket in one of these
        "XDG_RUNTIME_DIR": str(folder),
    }
    with log.open("w") as output:
        server = subprocess.Popen(
            [part.format(port=port) for part in command],
            cwd=SITE.parent, env=env, stdout=output, stderr=output, start_new_session=True,
        )  # fmt: skip
    try:
        wait_until("the server listens", listens, 60)
        yield get
        server.terminate()
        assert server.wait(25) == 0
    finally:
        if server.poll() is None:
            os.killpg(server.pid, signal.SIGKILL)
            server.wait()
        sys.stdout.write(log.read_text())
    assert "Traceback" not in log.read_text()
    assert "never closed" not in log.read_text()


@pytest.mark.smoke
def test_uwsgi_forks_after_the_client_was_used__each_worker_connects_by_itself(
    cluster: Cluster, tmp_path: Path
) -> None:
    command = [
        program("uwsgi"), "--http-socket", "127.0.0.1:{port}", "--wsgi-file", str(SITE),
        "--master", "--processes", "2", "--threads", "2",
        "--die-on-term", "--need-app",
    ]  # fmt: skip
    with serving(command, cluster, tmp_path) as get, ThreadPoolExecutor(4) as pool:
        assert get("/inherited") == {"is_safe": False}
        pages = list(pool.map(get, ["/count"] * 20))
    assert sorted(page["count"] for page in pages) == list(range(1, 21))


@pytest.mark.smoke(first_only=True)
@pytest.mark.parametrize("preload", [False, True], ids=["plain", "preload"])
def test_gunicorn_with_gevent__orm_works_and_waits_do_not_block_other_requests(
    preload: bool, cluster: Cluster, tmp_path: Path
) -> None:
    pytest.importorskip("gevent")
    command = [program("gunicorn"), "-k", "gevent", "-b", "127.0.0.1:{port}", "web_site"]
    if preload:  # Django needs gevent's patches before it is imported
        (tmp_path / "patch.py").write_text("from gevent import monkey; monkey.patch_all()")
        command += ["--preload", "--config", str(tmp_path / "patch.py")]
    with serving(command, cluster, tmp_path) as get, ThreadPoolExecutor(8) as pool:
        receiver = pool.submit(get, "/receive")
        pages = list(pool.map(get, ["/count"] * 20))
        assert sorted(page["count"] for page in pages) == list(range(1, 21))
        assert {page["query"] for page in pages} == {1}
        assert not receiver.done()
        get("/send")
        assert receiver.result() == {"bodies": ["hello"]}
        assert get("/compute") == {"is_safe": True}
        assert get("/lose") == {"query": 1}


@pytest.mark.parametrize("strategy", ["fixed-window", "moving-window", "sliding-window-counter"])
@pytest.mark.parametrize("framework", ["flask", "slowapi"])
def test_rate_limiter_in_three_workers__admits_exactly_its_limit(
    framework: str, strategy: str, cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def status(path: str) -> int:
        try:
            get(path)
        except urllib.error.HTTPError as error:
            error.close()
            return error.code
        return 200

    def all_workers_serve() -> bool:
        pids.update(page["pid"] for page in pool.map(get, ["/pid"] * 12))
        return len(pids) == 3

    name, *arguments = {
        "flask": "gunicorn --preload -w 3 --threads 2 -b 127.0.0.1:{port} limited_site:flask_app()",
        "slowapi": "uvicorn --workers 3 --port {port} --factory limited_site:slowapi_app",
    }[framework].split()
    monkeypatch.setenv("SITE_STRATEGY", strategy)
    command, pids = [program(name), *arguments], set()
    with serving(command, cluster, tmp_path) as get, ThreadPoolExecutor(12) as pool:
        wait_until("all workers serve", all_workers_serve, 120)
        assert sorted(pool.map(status, ["/?user=ann"] * 120)) == [200] * 40 + [429] * 80
        assert status("/?user=bob") == 200
