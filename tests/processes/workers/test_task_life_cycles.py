"""From its send to its end, a task is in one state, and its caller learns how it ended.

Each case generates sends, cancellations, purges, killed workers and failovers from a seed, for one
task API. It then compares what DSS has reported with the journal that the tasks have written.
LIFE_SEEDS selects other seeds, such as `1,2,3`.
"""

import os
import random
import signal
import threading
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field

import pytest
from consumer_lab import TIMEOUT_S, Site, partition_leader

from dss.client import DssError
from helpers.marks import linux_only
from helpers.processes.nodes import NodeProcesses
from helpers.waiting import wait_until

pytestmark = [pytest.mark.slow, linux_only]

KINDS = [
    "worker", "worker-processes", "django", "dramatiq", "celery-prefork", "celery-prefork-early"
]  # fmt: skip
SEEDS = [int(seed) for seed in os.environ.get("LIFE_SEEDS", "1,2").split(",")]
STEPS = {"send_any": 22, "cancel": 8, "finish": 3, "purge": 1, "kill_worker": 2, "fail_over": 1}
ATTEMPTS = 2
LEASE_S = 4
NEVER_S = 3_600


@dataclass
class Sent:
    """One task, and what the test has done to it."""

    name: str
    id: str
    has_deadline: bool
    is_never_due: bool
    seen: list = field(default_factory=list)
    """The statuses that a watcher has got since the send."""
    is_watched: bool = True
    was_cancelled: bool = False
    was_purged: bool = False
    saw_worker_die: bool = False
    starts_at_cancellation: int | None = None
    """How often the task had started when a cancellation reported success."""


class LifeCycles:
    """Executes the generated steps."""

    def __init__(self, site, nodes, seed):
        self.site, self.nodes, self.queue = site, nodes, site.queue
        self.random = random.Random(f"{site.kind} {seed}")
        self.tasks = []
        self.worker = site.worker(LEASE_S)

    def journal(self, task):
        lines = map(str.split, (self.site.folder / "journal").read_text().splitlines())
        return Counter(event for event, name in lines if name == task.name)

    def unfinished(self):
        return [task for task in self.tasks if task.is_watched]

    def run(self):
        self.send("ok", None, None)
        wait_until("the worker has run a task", lambda: not self.unfinished(), TIMEOUT_S)
        steps = list(Counter(STEPS).elements())
        self.random.shuffle(steps)
        for step in steps:
            getattr(self, step)()
            time.sleep(self.random.choice([0, 0, 0.01, 0.1, 0.4]))
        for task in self.tasks:
            if task.is_never_due and task.is_watched:
                self.cancel(task)
            elif task.name.startswith("long"):
                self.finish(task)

    def send_any(self):
        behaviour = self.random.choice(["ok", "ok", "flaky", "bad", "long"])
        times = [(None, None)] * 5 + [(1, None), (NEVER_S, None), (None, 0.001), (None, 0.5)]
        self.send(behaviour, *self.random.choice(times))

    def send(self, behaviour, delay_s, ttl_s):
        name = f"{behaviour}-{len(self.tasks)}"
        task_id = self.site.call("send", name, delay_s=delay_s, ttl_s=ttl_s)
        task = Sent(name, task_id, ttl_s is not None, delay_s == NEVER_S)
        self.tasks.append(task)
        threading.Thread(target=self._watch, args=(task,), daemon=True).start()

    def _watch(self, task):
        with suppress(DssError):  # The client is closed after a failed case.
            for status in self.queue.watch(task.id):
                task.seen.append(status)
            task.is_watched = False

    def cancel(self, task=None):
        # The latest task is the most likely to be just starting.
        candidates = self.unfinished() + self.tasks[-1:] * 3
        if task is None and not candidates:
            return
        task = task or self.random.choice(candidates)
        task.was_cancelled = True
        if self.queue.cancel(task.id).state == "cancelled":
            task.starts_at_cancellation = self.journal(task)["start"]

    def finish(self, task=None):
        running = [task for task in self.unfinished() if task.name.startswith("long")]
        for chosen in [task] if task else running[:1]:
            (self.site.folder / chosen.name).touch()

    def purge(self):
        for task in self.unfinished():
            task.was_purged = True
        self.queue.purge()

    def kill_worker(self):
        for task in self.unfinished():
            task.saw_worker_die = True
        os.killpg(self.worker.pid, signal.SIGKILL)
        self.worker = self.site.worker(LEASE_S)

    def fail_over(self):
        self.nodes.wait_ready()
        probe = self.queue.send("probe", delay=NEVER_S)
        self.queue.withdraw(probe)
        leader = self.nodes.until(lambda: partition_leader(self.nodes, probe), "a leader")
        self.nodes.kill(leader)
        self.nodes.start_node(leader)
        # The producers of Dramatiq and Celery raise an error after a few seconds without a leader.
        self.nodes.until(lambda: partition_leader(self.nodes, probe), "a new leader")


def possible_ends(cycles, task):
    """Return the final states for which the journal and the test's own steps give a cause."""
    journal, kind = cycles.journal(task), cycles.site.kind
    has_lost_attempt = task.saw_worker_die
    # A message that expires after a failed attempt becomes a dead letter, and so does one that has
    # passed Dramatiq's `max_age`.
    is_late_letter = task.has_deadline and (journal["raise"] > 0 or kind == "dramatiq")
    causes = {
        "succeeded": journal["return"] > 0,
        "failed": journal["raise"] >= ATTEMPTS or has_lost_attempt or is_late_letter,
        "cancelled": task.was_cancelled,
        "deleted": task.was_purged,
        "expired": task.has_deadline and kind != "django",
    }
    return {state for state, has_cause in causes.items() if has_cause}


def check(cycles, task):
    journal, kind, end = cycles.journal(task), cycles.site.kind, task.seen[-1]
    trace = f"{task.name} {task.id}: {[status.state for status in task.seen]}, {dict(journal)}"
    assert end.state in possible_ends(cycles, task), trace
    # If its worker dies between sending a retry and the ack, a task has two messages.
    is_resent = kind.startswith(("celery", "dramatiq")) and journal["raise"]
    if is_resent and task.saw_worker_die:
        return
    status = cycles.queue.status(task.id)
    assert status.state == end.state, f"{trace}: now {status}"
    assert end.state in {entry.state for entry in cycles.queue.history(id=task.id)}, trace
    if task.starts_at_cancellation is not None:
        assert end.state == "cancelled", trace
        # A worker that was killed after it had got the task cannot have started it since.
        assert journal["start"] == task.starts_at_cancellation, trace
    if end.state == "failed" and not (task.saw_worker_die or task.has_deadline):
        assert (end.error_type, end.error) == ("ValueError", task.name), trace
    assert {status.progress for status in task.seen} <= {None, task.name}, trace

    def learned():
        return cycles.journal(task).keys() & {"value", "no-value"}

    [outcome] = wait_until(f"the caller learns the end of {trace}", learned, TIMEOUT_S)
    # An attempt can store its value, and then lose its worker before the ack.
    if not (journal["return"] and task.saw_worker_die):
        assert (outcome == "value") == (end.state == "succeeded"), trace


def check_rerun(cycles, task):
    """Repair a failed task and run it again. A caller that starts to wait then gets its value."""
    (cycles.site.folder / task.name).touch()
    cycles.queue.rerun(task.id)
    assert list(cycles.queue.watch(task.id))[-1].state == "succeeded", task
    cycles.site.call("wait", task.name)
    wait_until(f"{task.name} has a value", lambda: cycles.journal(task)["value"], TIMEOUT_S)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    made = NodeProcesses(tmp_path_factory.mktemp("life-cycles"), (1, 3, 1))
    try:
        made.start()
        yield made
    finally:
        made.stop()


@pytest.fixture
def site(kind, nodes, tmp_path):
    nodes.wait_ready()
    (tmp_path / "journal").touch()
    made = Site(kind, nodes.endpoints(), tmp_path, "", module="life_site")
    made.configure(ATTEMPTS)
    made.queue.create(history=NEVER_S)
    yield made
    made.close()


@pytest.mark.smoke(first_only=True)
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("kind", KINDS)
def test_generated_life_cycles__each_task_has_one_true_end_that_its_caller_learns(
    site, nodes, seed
):
    cycles = LifeCycles(site, nodes, seed)
    cycles.run()
    try:
        wait_until("every watcher has seen an end", lambda: not cycles.unfinished(), TIMEOUT_S)
    except AssertionError:
        pytest.fail(f"still unfinished: {[(t.name, t.seen[-1:]) for t in cycles.unfinished()]}")
    site.wait_for(ready=0, leased=0, delayed=0)
    for task in cycles.tasks:
        check(cycles, task)
    failed = [task for task in cycles.tasks if task.seen[-1].state == "failed"]
    for task in [task for task in failed if not task.has_deadline and not task.saw_worker_die][:1]:
        check_rerun(cycles, task)
    print(Counter(task.seen[-1].state for task in cycles.tasks))
