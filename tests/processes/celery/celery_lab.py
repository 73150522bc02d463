"""Runs the Celery application of `celery_site` as real processes, in a namespace of its own."""

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

from celery_site import create_app

from dss.client import sync
from helpers.processes.dss_up import environment
from helpers.waiting import wait_until

TIMEOUT_S = 90
POOLS = ["prefork", "threads", "gevent", "solo"]


def url_of(cluster, namespace, token=""):
    """Return a broker URL with one lock node and all queue nodes of the cluster."""
    login = f":{token}@" if token else ""
    query = "?ssl=true" if cluster.tls else ""
    names = ["lock-1", *cluster.names("queue")]
    return ";".join(f"dss://{login}127.0.0.1:{cluster.port(n)}/{namespace}{query}" for n in names)


class Lab:
    def __init__(self, cluster, folder):
        self.cluster, self.folder = cluster, folder
        self.namespace = f"celery-{uuid4().hex[:8]}"
        self.settings = {"broker_url": url_of(cluster, self.namespace)}
        self.logs = {}
        self._app = self._client = None
        (folder / "runs").touch()

    @property
    def app(self):
        """The application in this process. Change `settings` before its first use."""
        self._app = self._app or create_app(self.settings)
        return self._app

    @property
    def client(self):
        self._client = self._client or sync.connect(self.cluster.endpoints())
        return self._client

    def queue(self, name="celery"):
        return self.client.queue(f"{self.namespace}/{name}")

    def limit(self, **queue_settings):
        """Declare the settings of queues, with the worker settings that limits need."""
        self.settings |= {
            "broker_transport_options": {"queue_settings": queue_settings},
            "task_acks_late": True,
            "worker_prefetch_multiplier": 1,
        }

    def task(self, name, *args, **options):
        return self.app.signature(name, args, **options)

    def start(self, *arguments):
        log = self.folder / f"celery-{len(self.logs)}.log"
        env = {
            "SETTINGS": json.dumps(self.settings),
            "RUNS": str(self.folder / "runs"),
            "TMPDIR": str(self.folder),
            "PYTHONPATH": str(Path(__file__).parent),
        }
        with log.open("wb") as output:
            process = subprocess.Popen(
                [sys.executable, "-u", "-m", "celery", "-A", "celery_site", *arguments],
                cwd=self.folder, env=environment() | env, stdout=output, stderr=output,
                start_new_session=True,
            )  # fmt: skip
        self.logs[process] = log
        return process

    def worker(self, *options, pool="prefork"):
        name = f"worker{len(self.logs)}@test"
        process = self.start("worker", "-n", name, "-l", "DEBUG", "-P", pool, "-c", "2", *options)
        self.wait_for(process, f"{name} ready.")
        return process

    def output(self, process):
        return self.logs[process].read_text()

    def wait_for(self, process, text):
        def printed():
            assert process.poll() is None, self.output(process)
            return text in self.output(process)

        wait_until(f"Celery logs {text!r}", printed, TIMEOUT_S)

    def runs(self):
        return Counter((self.folder / "runs").read_text().splitlines())

    def ticks(self, beat):
        """Return the runs of the scheduled task that this beat has sent."""
        return [line for line in self.runs() if f" gen{beat.pid}@" in line]

    def wait_for_run(self, line):
        wait_until(f"a task records {line!r}", lambda: self.runs()[line], TIMEOUT_S)

    def expect(self, result, **fields):
        """Wait until a task's status has these values, and return it."""
        seen = []

        def matches():
            seen[:] = [self.queue().status(result.id)]
            return all(getattr(seen[0], name) == value for name, value in fields.items())

        try:
            wait_until(f"the status has {fields}", matches, 30)
        except AssertionError as error:
            raise AssertionError(f"{error}: {seen}") from None
        return seen[0]

    def wait_until_empty(self):
        def empty():
            stats = self.queue().stats()
            return not (stats["ready"] or stats["leased"] or stats["delayed"])

        wait_until("the queue is empty", empty, TIMEOUT_S)

    def stop(self, process):
        process.terminate()
        assert process.wait(TIMEOUT_S) == 0, self.output(process)

    def kill(self, process):
        """Kill a process with its pool, as the failure of a machine would."""
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def close(self):
        for process in self.logs:
            if process.poll() is None:
                self.kill(process)
        if self._app is not None:
            self._app.pool.force_close_all()
            self._app.close()
        if self._client is not None:
            self._client.close()
