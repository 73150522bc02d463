"""`Cluster`: a real cluster for tests, in a child process on free ports."""

import json
import os
import secrets
import selectors
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlsplit

from dss.base.errors import Invalid, Unavailable
from dss.client.worker.base import running_workers
from dss.testing import failures  # noqa: F401 - it records from before a test's first task
from dss.testing.isolation import Isolation

TIMEOUT_S: Final = 120.0
"""The timeout for the start and for each request. It is long because CI machines can stall."""
_START_ATTEMPTS: Final = 3
"""Another process can take a free port before a node has bound it, so a failed start is retried."""
_LOG_TAIL_CHARS: Final = 2_000
_POLL_S: Final = 0.02
_LOCK, _QUEUE, _CACHE = range(3)
_IMMUTABLE_SETTINGS: Final = ("ordered", "partitions", "fair")
_NO_HISTORY: Final = {"history_ms": None, "history_max_bytes": None}
"""A queue's description omits these settings if they are unset, but a PUT without them keeps them.
"""


class Cluster:
    """One lock node, one queue node and one cache node on 127.0.0.1, with temporary data.

    While the cluster runs, DSS_ENDPOINTS names it, so `connect()` needs no arguments. DSS_TOKEN and
    DSS_CA_FILE are unset meanwhile. Open clients with default endpoints use it too, and lose their
    locks and leases. The nodes exit when this process ends, even if it is killed.

    Attributes:
        endpoints: the nodes' URLs as a comma-separated string, as `connect` takes them.

    Example:
        with Cluster() as cluster, connect() as client:
            client.cache.set("price/42", 7)
            cluster.reset()
            assert client.cache.get("price/42") is None
    """

    def __init__(self) -> None:
        self.endpoints = ""
        self._cleanup = ExitStack()
        self._log = Path()
        self._process: subprocess.Popen[bytes]
        self._initial_queues: dict[str, dict[str, Any]] | None = None

    def __enter__(self) -> Cluster:
        self.start()
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()

    def start(self) -> None:
        """Start the nodes, and wait until they are ready. Raise Unavailable if they fail."""
        if self.endpoints:
            raise Invalid("this cluster is already running: call stop() first")
        if sys.platform == "win32":
            raise Unavailable("DSS nodes do not run on Windows: run the tests in WSL or in Docker")
        for _ in range(_START_ATTEMPTS):
            with ExitStack() as cleanup:
                if endpoints := self._start_process(cleanup):
                    self.endpoints = endpoints
                    cleanup.callback(setattr, self, "endpoints", "")
                    cleanup.callback(Isolation(endpoints, self._installation_id()).end)
                    self._cleanup = cleanup.pop_all()
                    return
                failure = self._failure("did not start")
        raise failure

    def stop(self) -> None:
        """End the nodes, delete their data, and restore the environment and the earlier clients.

        While a worker or consumer still runs, the clients stay away from their previous cluster.
        """
        self._initial_queues = None
        self._cleanup.close()

    def _installation_id(self) -> str:
        """Return the cluster's id, which the lock node chooses soon after its first start."""
        for _ in range(round(TIMEOUT_S / _POLL_S)):
            if found := self._request(_LOCK, "GET", "/v1/cluster").get("installation_id"):
                return str(found)
            time.sleep(_POLL_S)
        raise self._failure("has no installation id")

    def reset(self) -> None:
        """Delete all queues and cached values, and release all locks. Clients stay connected.

        The queues that exist at the first call are only emptied, and get back the settings that
        they had then, because applications often create their queues once at startup. The queues of
        workers that are running in this process are kept too. Consumers of kept queues continue.
        """
        if not self.endpoints:
            raise Invalid("this cluster is not running: call start() first")
        for lock in list(self._items(_LOCK, "/v1/locks")):
            self._request(_LOCK, "DELETE", f"/v1/locks/{quote(lock['name'], safe='')}")
        self._reset_queues()
        page = {"next": ""}
        while page["next"] is not None:
            body = {"prefix": "", "after": page["next"], "keep_control_state": False}
            page = self._request(_CACHE, "POST", "/v1/cache:delete-prefix", body)

    @contextmanager
    def _for_test(self) -> Iterator[None]:
        """Reset the cluster for one test, and afterwards undo the test's changes to the queues.

        The queues that exist between tests were thus created by imports or by fixtures with a wider
        scope. Each test gets those queues, whichever tests have run before it.
        """
        self._initial_queues = None
        self.reset()
        yield
        if self.endpoints:  # the test may have stopped the cluster
            self._reset_queues()

    def _reset_queues(self) -> None:
        names = [queue["name"] for queue in self._items(_QUEUE, "/v1/queues")]
        queues = {path: self._settings(path) for path in map(_queue_path, names)}
        if self._initial_queues is None:
            self._initial_queues = queues
        # A fixture's background worker may have created its queue only after the test had begun.
        in_use = {_queue_path(name) for worker in list(running_workers) for name in worker.queues}
        for path, settings in queues.items():
            kept = self._initial_queues.get(path, settings if path in in_use else None)
            if kept is None or any(
                kept.get(key) != settings.get(key) for key in _IMMUTABLE_SETTINGS
            ):
                self._request(_QUEUE, "DELETE", path)
        for schedule in list(self._items(_QUEUE, "/v1/queues:schedules")):
            path = f"{_queue_path(schedule['queue'])}/schedule/delete"
            self._request(_QUEUE, "POST", path, {"name": schedule["name"]})
        self._empty_queues()
        # A queue's dead-letter queue must exist first.
        for path, settings in self._initial_queues.items():
            self._request(_QUEUE, "PUT", path, settings | {"dead_letter_queue": None})
        for path, settings in self._initial_queues.items():
            if settings.get("dead_letter_queue"):
                self._request(_QUEUE, "PUT", path, settings)

    def _empty_queues(self) -> None:
        request = secrets.token_hex()  # an interrupted reset may have left its response unread
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):
            self._process.stdin.write(f"{request}\n".encode())
        while (response := self._read_line()) != request:
            if not response:
                raise self._failure("has exited")

    def _settings(self, path: str) -> dict[str, Any]:
        queue = self._request(_QUEUE, "GET", path)
        return _NO_HISTORY | {name: queue[name] for name in queue.keys() - {"name", "version"}}

    def _start_process(self, cleanup: ExitStack) -> str:
        """Start the nodes' process, and return their URLs, or "" if the process has exited."""
        directory = Path(tempfile.mkdtemp(prefix="dss-test-"))
        cleanup.callback(shutil.rmtree, directory, ignore_errors=True)
        self._log = directory / "nodes.log"
        command = [sys.executable, "-P", "-m", "dss.testing.nodes", str(directory)]
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(  # noqa: S603 - runs our own module
                [*command, str(os.getpid())],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                start_new_session=True,  # Ctrl-C must leave the nodes running for the teardown
            )
        cleanup.enter_context(self._process)
        cleanup.callback(self._process.kill)
        return self._read_line()

    def _read_line(self) -> str:
        """Return the next line that the nodes' process prints, or "" if it has exited."""
        assert self._process.stdout is not None
        with selectors.DefaultSelector() as selector:
            selector.register(self._process.stdout, selectors.EVENT_READ)
            if not selector.select(TIMEOUT_S):
                raise self._failure(f"was not ready within {TIMEOUT_S:g} s")
        return self._process.stdout.readline().decode().strip()

    def _failure(self, problem: str) -> Unavailable:
        log = self._log.read_text(errors="replace")[-_LOG_TAIL_CHARS:]
        return Unavailable(f"the test cluster {problem}. Its log ends with:\n{log}")

    def _items(self, node: int, path: str) -> Iterator[dict[str, Any]]:
        """Yield the items of all pages of a listing."""
        page = self._request(node, "GET", path)
        yield from page["items"]
        while page["next"] is not None:
            page = self._request(node, "GET", f"{path}?cursor={quote(page['next'], safe='')}")
            yield from page["items"]

    def _request(self, node: int, method: str, path: str, body: object = None) -> Any:
        """Send a request to a node, and return its JSON response. A 404 is not an error."""
        address = urlsplit(self.endpoints.split(",")[node]).netloc
        data = None if body is None else json.dumps(body)
        try:
            with closing(HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
                connection.request(method, path, data, {"Content-Type": "application/json"})
                response = connection.getresponse()
                text = response.read().decode()
        except (OSError, HTTPException) as error:
            raise self._failure(f"did not respond to {method} {path}: {error}") from None
        if response.status >= 400 and response.status != 404:
            raise self._failure(f"refused {method} {path}: {text}")
        return json.loads(text) if text else None


def _queue_path(name: str) -> str:
    return f"/v1/queues/{quote(name, safe='')}"
