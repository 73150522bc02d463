"""A Django site under gunicorn, with the documented settings, while a cache node is killed."""

import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from helpers.processes.cache_nodes import CacheNodes
from helpers.processes.dss_up import environment, request
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

pytest.importorskip("django", reason="the extra `django` is not installed")
pytest.importorskip("gunicorn", reason="gunicorn is not installed")


class Visitor(threading.Thread):
    """Logs in, then reloads a page that reads the session and increments a counter."""

    def __init__(self, site: str, user: str) -> None:
        super().__init__(name=user, daemon=True)
        self.site = site
        self.leave = threading.Event()
        self.visits = 0
        self.problems: list[str] = []

    def run(self) -> None:
        while (reply := request("GET", f"{self.site}/log-in/{self.name}")).status != 200:
            if self.leave.wait(0.1):
                return
        cookie = {"Cookie": reply.headers["set-cookie"].partition(";")[0]}
        while not self.leave.wait(0.02):
            reply = request("GET", f"{self.site}/visit", headers=cookie)
            if 'sessionid=""' in reply.headers.get("set-cookie", ""):
                self.problems.append(f"{self.name} was logged out")
                return
            if reply.status != 200:
                continue  # an `incr` that the outage interrupted
            if reply.body["user"] != self.name or (reply.body["visits"] or 0) <= self.visits:
                self.problems.append(f"{self.name} got {reply.body} after {self.visits} visits")
                return
            self.visits = reply.body["visits"]


@contextmanager
def gunicorn(endpoints: str) -> Iterator[str]:
    """Serve django_site.py, and yield its URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = subprocess.Popen(
            [sys.executable, "-m", "gunicorn", "--preload", "--workers=2", "--threads=8",
             f"--bind=fd://{listener.fileno()}", "django_site"],
            cwd=Path(__file__).parent,
            env=environment() | {"DSS_ENDPOINTS": endpoints},
            pass_fds=[listener.fileno()],
        )  # fmt: skip
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.terminate()
            server.wait(60)


def test_cache_node_is_killed__no_user_is_logged_out_and_no_counter_resets(tmp_path: Path) -> None:
    with ExitStack() as stack:
        caches = CacheNodes(tmp_path / "data", 2)
        stack.callback(caches.stop)
        caches.start()
        site = stack.enter_context(gunicorn(",".join(caches.urls("cache"))))
        visitors = [Visitor(site, f"user{n}") for n in range(20)]
        for visitor in visitors:
            visitor.start()
            stack.callback(visitor.join, 60)
            stack.callback(visitor.leave.set)

        def browse() -> None:
            goals = {visitor: visitor.visits + 5 for visitor in visitors}
            wait_until(
                "all visitors get pages",
                lambda: all(each.problems or each.visits >= goal for each, goal in goals.items()),
            )

        browse()
        caches.kill("cache-1")
        browse()
        caches.start_node("cache-1")
        caches.until(caches.all_ready, "the node is back")
        browse()
    assert [problem for visitor in visitors for problem in visitor.problems] == []
