"""A real cluster for tests: `dss up` as a child process on free ports, and small HTTP helpers."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any, NamedTuple

import psutil
from free_ports import free_base_port
from http_requests import http
from tls_files import TLS_EVERYWHERE, copy_authority
from waiting import wait_until

ROLE_OFFSET = {"lock": 0, "queue": 10, "cache": 20}
READY_S = 90
"""The startup timeout. It allows eight nodes to start and elect leaders on two busy cores."""


class Reply(NamedTuple):
    """An HTTP response. If the request failed, `status` is 0 and `body` is the error message."""

    status: int
    body: Any
    headers: dict[str, str]


def environment() -> dict[str, str]:
    """Return this process's environment without the variables that configure DSS."""
    prefixes = (
        "ALLOW_", "AUTH_", "CACHE_", "CLUSTER_", "DATA_", "DSS_", "MAKE", "MEMORY_", "NODE_",
        "QUEUE_", "RAFT_", "TEST_",
    )  # fmt: skip
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(prefixes) or (TLS_EVERYWHERE and name == "DSS_CA_FILE")
    }


def dss(*arguments: str, env: dict[str, str] | None = None, timeout: float = 60) -> Any:
    """Run a `dss` command and return its CompletedProcess, with the output as text."""
    return subprocess.run(
        [sys.executable, "-m", "dss.cli.main", *arguments],
        capture_output=True,
        text=True,
        timeout=timeout,
        env={**environment(), **(env or {})},
    )


def request(
    method: str,
    url: str,
    body: Any = None,
    *,
    raw: bytes | None = None,
    headers: dict[str, str] | None = None,
    timeout: float = 40,
) -> Reply:
    """Send an HTTP request with `body` as JSON, or with the bytes `raw`. Decode a JSON response."""
    sent = raw if raw is not None else body
    try:
        response = http(method, url, sent, headers=headers, timeout_s=timeout)
    except OSError as error:
        return Reply(0, str(error), {})
    found = {name.lower(): value for name, value in response.headers.items()}
    is_json = response.body and "json" in found.get("content-type", "")
    return Reply(response.status, response.json if is_json else response.body, found)


class Cluster:
    """A cluster run by `dss up`. `stop()` may be called at any time, and ends all its nodes."""

    tls = TLS_EVERYWHERE

    def __init__(
        self,
        data_dir: Path,
        counts: tuple[int, int, int] = (3, 3, 2),
        env: dict[str, str] | None = None,
        options: tuple[str, ...] = (),
    ) -> None:
        self.options = options
        self.data_dir = data_dir
        self.env = env or {}
        self.counts = dict(zip(ROLE_OFFSET, counts, strict=True))
        self.base_port = free_base_port()
        self.lines: list[str] = []
        self.process: subprocess.Popen[str] | None = None

    def start(self, *, wait: bool = True) -> None:
        counts = [word for role, n in self.counts.items() for word in (f"--{role}", str(n))]
        self.lines = []
        if TLS_EVERYWHERE:
            copy_authority(self.data_dir / "tls")
        self.process = subprocess.Popen(
            [sys.executable, "-m", "dss.cli.main", "up", *counts, *["--tls"] * self.tls,
             "--base-port", str(self.base_port), "--data-dir", str(self.data_dir), *self.options],
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            env={**environment(), **self.env},
        )  # fmt: skip
        self._reader = threading.Thread(target=self._collect, args=(self.process,), daemon=True)
        self._reader.start()
        if wait:
            self.wait_ready()

    def _collect(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        with process.stdout as stdout:
            for line in stdout:
                self.lines.append(line.rstrip("\n"))

    def wait_ready(self) -> None:
        def ready() -> bool:
            assert self.process is not None
            assert self.process.poll() is None, f"dss up ended:\n{self.report()}"
            return any(line.startswith("Try:") for line in list(self.lines))

        try:
            wait_until("dss up is ready", ready, READY_S)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.report()}") from None

    def stop(self, number: signal.Signals = signal.SIGINT) -> int:
        """Signal `dss up` and return its exit code. Kill it if it still runs after 30 s."""
        process = self.process
        if process is None:
            return 0
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(number)
        try:
            code = process.wait(30)
        except subprocess.TimeoutExpired:
            process.kill()
            code = process.wait()
        self._reader.join(10)
        return code

    def report(self) -> str:
        """Return the output of `dss up` and the last lines of each node's log."""
        parts = ["\n".join(self.lines)]
        for log in sorted(self.data_dir.glob("logs/*.log")):
            tail = log.read_text(errors="replace").splitlines()[-15:]
            parts.append("\n".join([f"--- {log.name}", *tail]))
        return "\n".join(parts)

    # --- addresses and processes ---

    def names(self, role: str) -> list[str]:
        return [f"{role}-{n}" for n in range(1, self.counts[role] + 1)]

    def port(self, name: str) -> int:
        role, ordinal = name.split("-")
        return self.base_port + ROLE_OFFSET[role] + int(ordinal)

    def url(self, name: str) -> str:
        return f"{'https' if self.tls else 'http'}://127.0.0.1:{self.port(name)}"

    def urls(self, role: str) -> list[str]:
        return [self.url(name) for name in self.names(role)]

    def all_names(self) -> list[str]:
        return [name for role in ROLE_OFFSET for name in self.names(role)]

    def endpoints(self) -> str:
        return ",".join(self.url(name) for name in self.all_names())

    def pid(self, name: str) -> int:
        """Return the pid of the process that listens on the node's port, or 0 if there is none."""
        assert self.process is not None
        for child in psutil.Process(self.process.pid).children():
            with contextlib.suppress(psutil.Error):
                for found in child.net_connections("tcp"):
                    if (found.status, found.laddr.port) == (psutil.CONN_LISTEN, self.port(name)):
                        return child.pid
        return 0

    def pids(self) -> dict[str, int]:
        return {name: self.pid(name) for name in self.all_names()}

    def kill(self, name: str) -> int:
        """Kill a node with SIGKILL and return its pid."""
        pid = self.pid(name)
        assert pid, f"{name} does not run\n{self.report()}"
        os.kill(pid, signal.SIGKILL)
        return pid

    # --- cluster state ---

    def raft_groups(self, name: str) -> list[dict[str, Any]]:
        reply = request("GET", f"{self.url(name)}/v1/raft/status", timeout=5)
        return reply.body["groups"] if reply.status == 200 else []

    def lock_leader(self) -> str:
        """Wait until a lock node leads, and return the name of the leader with the highest term."""

        def find_leader() -> str | None:
            found = [
                (group["term"], name)
                for name in self.names("lock")
                for group in self.raft_groups(name)
                if group["group_id"] == 1 and group["role"] == "leader"
            ]
            return max(found)[1] if found else None

        return wait_until("a leader of the lock group", find_leader, 30)

    def all_ready(self) -> bool:
        return all(
            request("GET", f"{self.url(name)}/readyz", timeout=5).status == 200
            for name in self.all_names()
        )


def alive(pid: int) -> bool:
    """Return True if the process exists and is not a zombie."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
