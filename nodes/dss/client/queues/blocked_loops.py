"""A thread that sends the heartbeats of the workers whose event loop a handler has blocked."""

import os
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Final
from urllib.parse import urlsplit
from weakref import WeakMethod

import msgspec

from dss.base.heartbeats import Heartbeat
from dss.base.tasks import supervised
from dss.client.queues.requests import QueueRequests
from dss.client.transport.operations import QUEUE

INTERVAL_S: Final = 1.0
REQUEST_S: Final = 2.0


class _Watchdog:
    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._checks: list[WeakMethod[Callable[[], bool]]] = []

    def add(self, check: Callable[[], bool]) -> None:
        with self._mutex, suppress(RuntimeError):  # The process cannot start another thread.
            if not self._checks:
                threading.Thread(target=self._run, name="dss-heartbeat", daemon=True).start()
            self._checks.append(WeakMethod(check))

    @supervised
    def _run(self) -> None:
        while True:
            time.sleep(INTERVAL_S)
            ended = {id(weak) for weak in list(self._checks) if not _continues(weak())}
            with self._mutex:
                self._checks = [weak for weak in self._checks if id(weak) not in ended]
                if not self._checks:
                    return


def _continues(check: Callable[[], bool] | None) -> bool:
    return check is not None and check()


_watchdogs: Final[dict[int, _Watchdog]] = {}
"""The watchdog by process id, because a forked child has none of its parent's threads."""


def watch(check: Callable[[], bool]) -> None:
    """Call the method `check` every second in another thread, until it returns False."""
    _watchdogs.setdefault(os.getpid(), _Watchdog()).add(check)


def post(queue: QueueRequests, heartbeat: Heartbeat) -> None:
    """Send a heartbeat to the first queue node that responds, without the client's event loop."""
    nodes = queue.channel.stream.nodes
    headers = {**nodes.http.headers, "Content-Type": "application/json"}
    path = QUEUE["heartbeat"].path_of({"queue": queue.name})
    for url in map(urlsplit, nodes.known("queue")):
        with suppress(OSError, HTTPException, ValueError):
            connection = HTTPConnection(url.netloc, timeout=REQUEST_S)
            if url.scheme == "https":
                connection = HTTPSConnection(url.netloc, timeout=REQUEST_S, context=nodes.tls)
            with closing(connection):
                connection.request("POST", url.path + path, msgspec.json.encode(heartbeat), headers)
                if connection.getresponse().status < 500:
                    return
