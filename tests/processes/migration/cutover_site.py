"""A Celery application with a real Redis and a DSS namespace, for the tests of `dss move-tasks`."""

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from contextlib import contextmanager, suppress
from uuid import uuid4

import redis

from dss.client.sync import connect
from helpers.processes.backing_stores import redis_server
from helpers.processes.dss_up import environment
from helpers.waiting import wait_until

APP = """
import json, os, time
from celery import Celery, chord
from kombu import Exchange, Queue
import dss.celery

broker = os.environ["BROKER"]
app = Celery("shop", broker=broker, backend=broker)
app.conf.broker_transport_options = json.loads(os.environ["OPTIONS"])
app.conf.beat_schedule = {
    name: {"task": "shop.note", "schedule": seconds, "args": [name]}
    for name, seconds in {"tick": 1, "hourly": 3600}.items()
}
exec(os.environ["SETTINGS"])

@app.task(bind=True)
def note(self, name, padding=""):
    with open("runs", "a") as runs:
        print(json.dumps([name, time.time(), self.request.id, len(padding)]), file=runs, flush=True)

@app.task
def wait(name):
    note(name)
    while not os.path.exists("finish"):
        time.sleep(0.05)

@app.task(acks_late=True)
def wait_unacknowledged(name):
    wait(name)
"""
MOVE = """
import os, signal, sys
from dss.celery.transfer import workers
from dss.cli.main import main

def before(owner, name, action):
    method, actions = getattr(owner, name), [action]
    def wrapper(*args, **options):
        if actions:
            actions.pop()()
        return method(*args, **options)
    setattr(owner, name, wrapper)

def die():
    os.kill(os.getpid(), signal.SIGKILL)

workers._REPLY_S = float(sys.argv[1])
exec(sys.argv[2])
sys.exit(main(sys.argv[3:]))
"""
"""Runs the command. `before` lets a test act once, just before a step of the move."""


class Site:
    """The application's folder and processes.

    Attributes:
        options: the transport options for both brokers.
        redis_options: further ones for Redis.
        settings: Python code that configures `app`.
    """

    def __init__(self, folder, cluster, port):
        self.folder, self.processes = folder, []
        self.port, self.namespace = port, uuid4().hex
        self.redis, self.dss = f"redis://127.0.0.1:{port}/0", f"dss:///{self.namespace}"
        self.server = redis.Redis("127.0.0.1", port)
        self.client = connect(cluster.endpoints())
        self.env = environment() | {"DSS_ENDPOINTS": cluster.endpoints()}
        self.options, self.redis_options, self.settings = {}, {}, ""
        (folder / "shop.py").write_text(APP)
        (folder / "runs").touch()

    def _env(self, broker):
        options = self.options | ({} if broker.startswith("dss") else self.redis_options)
        own = {"BROKER": broker, "OPTIONS": json.dumps(options), "SETTINGS": self.settings}
        return self.env | own

    def call(self, broker, *arguments):
        return subprocess.run(
            [sys.executable, *arguments], cwd=self.folder, env=self._env(broker),
            capture_output=True, text=True, timeout=300,
        )  # fmt: skip

    def execute(self, broker, *lines):
        done = self.call(broker, "-c", "\n".join(["from shop import *", *lines]))
        assert done.returncode == 0, done.stderr
        return done.stdout

    def celery(self, broker, *arguments):
        command = [sys.executable, "-m", "celery", "-A", "shop", *arguments]
        self.processes.append(
            subprocess.Popen(command, cwd=self.folder, env=self._env(broker), process_group=0)
        )
        return self.processes[-1]

    def worker(self, broker, *options):
        defaults = "-Psolo", "-Qcelery,mail", "--without-mingle", f"-n{uuid4().hex}"
        return self.celery(broker, "worker", *defaults, *options)

    def move(self, old, new, *options, fault="", as_json=True):
        """Return the exit code, and the number of tasks by outcome or else the error."""
        has_workers = any(process.poll() is None for process in self.processes)
        command = "move-tasks", *["--json"] * as_json, "-A", "shop", "--to", new, *options
        done = self.call(old, "-c", MOVE, "3" if has_workers else "0.1", fault, *command)
        self.output, self.warnings = done.stdout, done.stderr
        assert "Traceback" not in done.stderr, done.stderr
        self.rows = json.loads(done.stdout or "[]") if as_json else []
        counts = Counter()
        for row in self.rows:
            counts[row["outcome"].split()[0].strip(",:")] += row["tasks"]
        return done.returncode, dict(counts) if done.stdout else done.stderr

    def left(self):
        """Return the number of messages for each reason why the last move has left them."""
        counts = Counter()
        for row in self.rows:
            if row["outcome"].startswith("left"):
                counts[row["outcome"]] += row["tasks"]
        return counts

    def queue(self, name="celery"):
        prefix = self.options.get("global_keyprefix", "")
        return self.client.queue(f"{self.namespace}/{prefix}{name}")

    def runs(self, name=None):
        found = map(json.loads, (self.folder / "runs").read_text().split("\n")[:-1])
        return [one for one in found if name in (None, one[0])]

    def names(self):
        return [name for name, *_ in self.runs()]

    def wait_for(self, name, count=1):
        wait_until(f"{name} has run", lambda: len(self.runs(name)) >= count, 180)


@contextmanager
def open_site(folder, cluster):
    with redis_server(folder, "--save", "") as port:
        site = Site(folder, cluster, port)
        try:
            yield site
        finally:
            for process in site.processes:
                kill(process)
            site.server.close()
            site.client.close()


def stop(process):
    process.terminate()
    process.wait(120)


def kill(process):
    """Kill a worker with its pool."""
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    process.wait()
