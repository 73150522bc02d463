"""Runs a worker's program in a project directory, and observes it through files and its log."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from uuid import uuid4

from dss.client import sync
from helpers.processes.dss_up import environment
from helpers.waiting import wait_until

DSS_WORKER = ("-P", "-m", "dss.cli.main", "worker")


class Project:
    def __init__(self, folder: Path, endpoints: str) -> None:
        self.folder, self.endpoints = folder, endpoints
        self.queue = f"project-{uuid4().hex}"

    @contextmanager
    def running(self, *arguments: str, **env: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run Python as a shell runs a job: in a process group of its own."""
        env = environment() | {"DSS_ENDPOINTS": self.endpoints, "NAME": self.queue} | env
        with (self.folder / "worker.log").open("wb") as log:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                env=env, cwd=self.folder, stdout=log, stderr=log, start_new_session=True,
            )  # fmt: skip
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            print(self.log())

    def log(self) -> str:
        return (self.folder / "worker.log").read_text()

    def wait_for_log(self, text: str, count: int = 1) -> None:
        wait_until(f"the log has {text!r}", lambda: self.log().count(text) >= count, 60)

    def send(self, task: str, *args: object) -> None:
        with sync.connect(self.endpoints) as client:
            sync.Worker(client, queue=self.queue).task(task)(lambda *args: None).send(*args)
