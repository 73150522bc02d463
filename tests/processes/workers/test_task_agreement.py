"""The SDK, HTTP, the CLI and the console agree about every id, after every step of a task's life.

Each case shuffles all kinds of step by a seed, for one task API. A step ends when the queue is
quiescent, so each task has one expected state. With an even seed, `Worker` and Django send through
an outbox. LIFE_SEEDS selects other seeds, such as `1,2,3`.
"""

import io
import json
import os
import random
import signal
import time
from contextlib import redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass, field
from functools import cache
from urllib.parse import quote, urlencode

import pytest
from consumer_lab import TIMEOUT_S, Site, partition_leader

from dss.cli import main as cli
from dss.client import DssError
from helpers.marks import linux_only
from helpers.processes.nodes import NodeProcesses
from helpers.waiting import wait_until
from tools.cluster.http import request

pytestmark = [pytest.mark.slow, linux_only]

KINDS = ["worker-processes", "django", "dramatiq", "celery-prefork-early"]
SEEDS = [int(seed) for seed in os.environ.get("LIFE_SEEDS", "1,2").split(",")]
STEPS = [
    "succeed", "retry", "merge", "crash", "cancel_waiting", "cancel_running", "cancel_by_name",
    "rerun", "redrive", "move_to_dead_letter_queue", "purge", "expire", "change_leader", "restart",
]  # fmt: skip
LEASE_S = 4
NEVER_S = 3_600


class Sdk:
    def __init__(self, site, nodes):
        self.site, self.nodes, self.queue = site, nodes, site.queue

    def status(self, any_id):
        return json.loads(self.queue.status(any_id).to_json())

    def cancel(self, any_id):
        return self.queue.cancel(any_id, wait=30).state

    def cancel_many(self, name):
        return self.queue.cancel_many(name=name).cancelled

    def rerun(self, any_id):
        self.queue.rerun(any_id)


class Http(Sdk):
    def url(self):
        return f"{self.nodes.urls('queue')[-1]}/v1"

    def call(self, method, route, body=None, **query):
        url = f"{self.url()}/queues/{quote(self.queue.name, safe='')}/{route}?{urlencode(query)}"
        reply = request(method, url, body, timeout=TIMEOUT_S)
        assert reply.status == 200, reply
        assert not any(map(reply.body.get, ("not_notified", "not_deleted"))), reply
        return reply.body

    def naming(self, any_id):
        return {"id": any_id}

    def status(self, any_id):
        return self.call("GET", "tasks/status", **self.naming(any_id))

    def cancel(self, any_id):
        return self.call("POST", "tasks/cancel", self.naming(any_id) | {"wait_ms": 30_000})["state"]

    def cancel_many(self, name):
        return self.call("POST", "tasks/cancel-many", {"name": name})["cancelled"]

    def rerun(self, any_id):
        self.call("POST", "tasks/rerun", self.naming(any_id))


class Console(Http):
    """Makes the requests of console/js/tasks, through a node that forwards them."""

    def url(self):
        return f"{self.nodes.urls('lock')[0]}/ui/api/roles/queue/v1"

    def naming(self, any_id):
        return {"id": any_id, "by": "message" if any_id.replace("-", "", 1).isdigit() else "task"}

    def listed(self):
        """Return the task id and the state of each message that the page of all tasks lists."""
        rows = {}
        for route in ("messages", "tasks/history"):
            for item in self.call("GET", route, limit=1_000, search="job")["items"]:
                state = item["state"]
                if route == "messages":
                    state = "running" if state == "leased" and "waiting" not in item else "waiting"
                rows[item["id"]] = item["task"]["id"], state
        return rows


class Cli(Sdk):
    def call(self, command, *words):
        line = ["task", command, self.queue.name, *words, "--json"]
        with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err:
            cli.main([*line, "--endpoints", self.nodes.urls("queue")[0]])
        assert err.getvalue() == ""
        return json.loads(out.getvalue())

    def status(self, any_id):
        return self.call("status", any_id)

    def cancel(self, any_id):
        return self.call("cancel", any_id, "--wait", "30")["state"]

    def cancel_many(self, name):
        return self.call("cancel", "--name", name)["cancelled"]

    def rerun(self, any_id):
        self.call("rerun", any_id)


@dataclass
class Task:
    argument: str
    id: str
    state: str = "waiting"
    message_id: str = ""
    merged_ids: list = field(default_factory=list)
    earlier_messages: dict = field(default_factory=dict)
    """The state that each of the task's earlier messages must keep."""


class Steps:
    def __init__(self, site, nodes, seed):
        self.site, self.nodes, self.queue = site, nodes, site.queue
        self.random = random.Random(f"{site.kind} {seed}")
        self.interfaces = [kind(site, nodes) for kind in (Sdk, Http, Cli, Console)]
        self.tasks = []
        self.trace = []
        self.has_outbox = (site.folder / "outbox.db").exists()
        site.call("ready", "")  # The producer has created the outbox's table.
        self.worker = site.worker(LEASE_S)

    def run(self):
        for step in self.random.sample(STEPS, len(STEPS)):
            self.trace.append(step)
            getattr(self, step)()
            self.check()

    # --- the check ----------------------------------------------------------------------

    def check(self):
        states = [task.state for task in self.tasks]
        self.site.wait_for(ready=0, leased=states.count("running"), delayed=states.count("waiting"))
        messages = {}
        for task in self.tasks:
            for any_id in (task.id, task.message_id, *task.merged_ids):
                self.check_id(any_id, task, task.message_id, task.state)
            for message_id, state in task.earlier_messages.items():
                self.check_id(message_id, task, message_id, state)
                messages[message_id] = task.id, state
            messages[task.message_id] = task.id, task.state
        listed = self.interfaces[-1].listed()
        for message_id, row in listed.items():
            assert messages.get(message_id, (row[0], "retried")) == row, (message_id, self.trace)
        unfinished = [task for task in self.tasks if task.state in ("waiting", "running")]
        assert {task.message_id for task in unfinished} <= listed.keys(), self.trace

    def check_id(self, any_id, task, message_id, state):
        statuses = {type(one).__name__: one.status(any_id) for one in self.interfaces}
        task_id = task.id
        # A record has only the digest of a framework's id, so only its message can tell that id.
        has_message = "args" in statuses["Http"].get("task", {})
        if not (any_id == task.id or has_message or self.site.kind.startswith("worker")):
            task_id = statuses["Http"].get("task_id") and task.id
        for interface, status in statuses.items():
            found = status["state"], status.get("id"), status.get("task_id")
            context = f"{interface} about {any_id} of {task} after {self.trace}"
            assert found == (state, message_id, task_id), context

    def reaches(self, task, state):
        """Wait until the task's id has this state, and note its message."""
        seen = [None]

        def is_reached():
            with suppress(DssError):
                seen[0] = self.queue.status(task.id)
                return seen[0].state == state

        try:
            wait_until(state, is_reached, TIMEOUT_S)
        except AssertionError:
            pytest.fail(f"{task} is not {state} after {self.trace}, but {seen[0]}")
        if task.message_id not in ("", seen[0].id):
            task.earlier_messages[task.message_id] = task.state
        task.state, task.message_id = state, seen[0].id
        return task

    # --- parts of steps -----------------------------------------------------------------

    def send(self, behaviour, delay_s=None, ttl_s=None, **options):
        argument = f"{behaviour}-{len(self.tasks)}"
        sent = self.site.call("send-only", argument, delay_s=delay_s, ttl_s=ttl_s, **options)
        self.tasks.append(Task(argument, sent))
        return self.tasks[-1]

    def waiting(self, **options):
        return self.reaches(self.send("ok", NEVER_S, **options), "waiting")

    def running(self):
        task = self.reaches(self.send("long"), "running")
        self.wait_for_starts(task, 1)
        self.check()
        return task

    def wait_for_starts(self, task, count):
        journal, line = self.site.folder / "journal", f"start {task.argument}\n"
        wait_until(line, lambda: journal.read_text().count(line) == count, TIMEOUT_S)

    def failed(self):
        task = self.reaches(self.send("bad"), "failed")
        self.check()
        return task

    def repair(self, task):
        """Let a `long` task end, and a `bad` one succeed."""
        (self.site.folder / task.argument).touch()

    def act(self, action, task):
        """Cancel or rerun a task through any interface, by any of its ids."""
        interface = self.random.choice(self.interfaces)
        any_id = self.random.choice([task.id, task.message_id, *task.merged_ids])
        self.trace.append(f"{type(interface).__name__}.{action}({any_id})")
        return getattr(interface, action)(any_id)

    def end_waiting(self, state):
        ended = [task for task in self.tasks if task.state == "waiting"]
        for task in ended:
            task.state = state
        return len(ended)

    # --- steps --------------------------------------------------------------------------

    def succeed(self):
        self.reaches(self.send("ok"), "succeeded")

    def retry(self):
        self.reaches(self.send("flaky"), "succeeded")

    def merge(self):
        unique_id = f"unique-{len(self.tasks)}"
        task = self.waiting(unique_id=unique_id)
        self.send("ok", NEVER_S, unique_id=unique_id)
        merged = self.tasks.pop()
        task.merged_ids.append(self.reaches(merged, "waiting").id)

    def crash(self):
        task = self.running()
        os.killpg(self.worker.pid, signal.SIGKILL)
        self.worker = self.site.worker(LEASE_S)
        if self.site.kind.endswith("-early"):
            self.reaches(task, "failed")
            self.check()
            self.act("rerun", task)
        self.wait_for_starts(task, 2)
        self.reaches(task, "running")
        self.check()
        self.repair(task)
        self.reaches(task, "succeeded")

    def cancel_waiting(self):
        self.waiting()
        task = self.random.choice([task for task in self.tasks if task.state == "waiting"])
        assert self.act("cancel", task) == "cancelled", self.trace
        task.state = "cancelled"

    def cancel_running(self):
        task = self.running()
        if self.site.kind == "django":  # Its threads cannot be interrupted.
            self.repair(task)
            self.reaches(task, "succeeded")
            return
        assert self.act("cancel", task) == "cancelled", self.trace
        task.state = "cancelled"

    def cancel_by_name(self):
        name = self.queue.status(self.waiting().id).name
        count = self.random.choice(self.interfaces).cancel_many(name)
        assert count == self.end_waiting("cancelled"), self.trace

    def rerun(self):
        self.queue.create(history=NEVER_S)  # The steps before this one have no history.
        task = self.waiting()
        assert self.act("cancel", task) == "cancelled", self.trace
        task.state = "cancelled"
        self.act("rerun", task)
        self.reaches(task, "succeeded")

    def redrive(self):
        task = self.failed()
        if location := self.queue.status(task.id).location:  # Celery acknowledges a failure.
            self.repair(task)
            assert self.site.client.queue(location).redrive([task.message_id]) == 1
            self.reaches(task, "succeeded")

    def move_to_dead_letter_queue(self):
        graveyard = self.site.client.queue(f"{self.queue.name}-dead")
        graveyard.create()
        self.queue.create(dead_letter_queue=graveyard.name)
        self.failed()

    def purge(self):
        self.waiting()
        assert self.queue.purge() == self.end_waiting("deleted"), self.trace

    def expire(self):
        if self.site.kind == "django" or self.has_outbox:  # A row can expire before its relay.
            return
        self.queue.pause()
        task = self.send("ok", ttl_s=0.05)
        time.sleep(0.1)
        self.queue.resume()
        self.reaches(task, "failed" if self.site.kind == "dramatiq" else "expired")

    def change_leader(self):
        message_id = self.waiting().message_id
        leader = self.nodes.until(lambda: partition_leader(self.nodes, message_id), "a leader")
        self.replace([leader], message_id)

    def restart(self):
        self.replace(self.nodes.names("queue"), self.waiting().message_id)

    def replace(self, names, message_id):
        for name in names:
            self.nodes.kill(name)
        for name in names:
            self.nodes.start_node(name)
        self.nodes.wait_ready()
        self.nodes.until(lambda: partition_leader(self.nodes, message_id), "a new leader")
        self.succeed()  # The producer and the worker have reconnected.


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    made = NodeProcesses(tmp_path_factory.mktemp("agreement"), (1, 3, 1), {"PARTITIONS": "2"})
    try:
        made.start()
        yield made
    finally:
        made.stop()


@pytest.fixture
def site(kind, seed, nodes, tmp_path, monkeypatch):
    monkeypatch.setattr(cli, "build_parser", cache(cli.build_parser))
    nodes.wait_ready()
    (tmp_path / "journal").touch()
    if seed % 2 == 0 and kind.startswith(("worker", "django")):
        (tmp_path / "outbox.db").touch()
    made = Site(kind, nodes.endpoints(), tmp_path, "", module="life_site")
    made.configure(2)
    yield made
    made.close()


@pytest.mark.smoke(first_only=True)
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("kind", KINDS)
def test_generated_steps__all_interfaces_agree_about_every_id(site, nodes, seed):
    Steps(site, nodes, seed).run()
