"""Starts and drives the producers and workers of `consumer_site`."""

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

from dss.base.ids import FIRST_PARTITION_GROUP
from dss.client import sync
from helpers.processes.dss_up import environment
from helpers.waiting import wait_until

TIMEOUT_S = 90


def partition_leader(nodes, message_id):
    group_id = FIRST_PARTITION_GROUP + int(message_id.partition("-")[0])
    for name in nodes.names("queue"):
        for group in nodes.raft_groups(name):
            if (group["group_id"], group["role"]) == (group_id, "leader"):
                return name
    return None


class Site:
    """Runs `consumer_site`, or another such module, as processes, on a queue of its own."""

    def __init__(self, kind, endpoints, folder, results_url, module="consumer_site"):
        self.kind, self.folder, self._module = kind, folder, module
        self.client = sync.connect(endpoints)
        suffix = "/celery" if kind.startswith("celery") else ""
        self.queue = self.client.queue(f"contract-{uuid4().hex[:8]}{suffix}")
        self._env = environment() | {
            "KIND": kind, "QUEUE": self.queue.name, "RESULTS": results_url, "TMPDIR": str(folder),
            "DSS_ENDPOINTS": endpoints,
            "PYTHONPATH": str(Path(__file__).parent),
        }  # fmt: skip
        self._processes = []
        (folder / "runs").touch()

    def configure(self, attempts, **queue_settings):
        if queue_settings:
            self._env["SETTINGS"] = json.dumps({self.queue.name.rpartition("/")[2]: queue_settings})
        self.queue.create(max_deliveries=attempts)
        self._env["ATTEMPTS"] = str(attempts)
        self._producer = self._start("client", 15, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def worker(self, lease_s=15, **env):
        """Start a worker. `env` can set SLOTS, and OTHER to consume a second, plain queue."""
        return self._start("work", lease_s, env)

    def _start(self, role, lease_s, env=None, **pipes):
        env = self._env | {"LEASE": str(lease_s)} | (env or {})
        code = f"import {self._module}; {self._module}.main({role!r})"
        if role == "work" and self.kind.endswith("-gevent"):
            code = f"from gevent import monkey; monkey.patch_all(); {code}"
        process = subprocess.Popen(
            [sys.executable, "-c", code], cwd=self.folder, env=env,
            text=True, start_new_session=True, **pipes,
        )  # fmt: skip
        self._processes.append(process)
        return process

    def call(self, *command, **options):
        print(json.dumps([*command, options]), file=self._producer.stdin, flush=True)
        return json.loads(self._producer.stdout.readline())

    def send(self, *names, **options):
        for name in names:
            self.call("send", name, **options)

    def runs(self, worker=None):
        lines = map(str.split, (self.folder / "runs").read_text().splitlines())
        return Counter(name for name, pid in lines if worker is None or int(pid) == worker.pid)

    def wait_for_run(self, name):
        wait_until(f"{name} starts", lambda: self.runs()[name], TIMEOUT_S)

    def has(self, **counts):
        return counts.items() <= self.queue.stats().items()

    def wait_for(self, **counts):
        wait_until(f"the queue has {counts}", lambda: self.has(**counts), TIMEOUT_S)

    def open_gate(self, suffix=""):
        (self.folder / f"gate{suffix}").touch()

    def close(self):
        for process in self._processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.communicate()
        self.client.close()
