"""Runs a generated program once for each position in it, and holds each run at its position.

One fault then hits a run at every position. See generated_worker.py for the side log.
"""

import json
import re
import signal
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from generated_programs import QUEUES, ROOT_QUEUE, TASKS, expected, generate, trap_positions

from dss.client import Conflict, NotFound, sync
from helpers.processes.dss_up import environment
from helpers.processes.nodes import NodeProcesses

WORKER = Path(__file__).with_name("generated_worker.py")
TIMEOUT_S = 90
NODE_SETTINGS = {"PARTITIONS": "6", "SNAPSHOT_EVERY_ENTRIES": "200"}


class Line(NamedTuple):
    event: str
    job: str
    name: str
    pid: int
    details: list[str]
    at_s: float
    """The Unix time, to find the event in the logs of the nodes."""


@contextmanager
def started(nodes: NodeProcesses):
    try:
        nodes.start()
        yield nodes
    finally:
        nodes.stop(signal.SIGKILL)


class Jobs(ExitStack):
    """The application's side: it sends the runs and their signals, and redrives failed runs."""

    def __init__(self, seed: int, folder: Path) -> None:
        super().__init__()
        self.seed = seed
        self.program = generate(seed)
        self.names = trap_positions(self.program)
        self.run_ids: dict[str, str] = {}
        self.lines: list[Line] = []
        self.root_queues = [ROOT_QUEUE]
        self.folder = folder / "side"
        self.folder.mkdir()
        (self.folder / "log").touch()
        self._offset = 0
        self._awaited: set[tuple[str, str]] = set()
        self._signalled: set[tuple[str, str]] = set()

    def connect(self, nodes: NodeProcesses) -> None:
        self.nodes = nodes
        self.client = self.enter_context(sync.connect(nodes.endpoints()))
        sender = sync.Worker(self.client, queue=ROOT_QUEUE)
        self.flow = sender.workflow("flow", result_ttl=3_600)(lambda run, job, name, value: 0)

    def start(self, nodes: NodeProcesses) -> None:
        """Send the runs, start a worker, and wait until each run has reached its trap."""
        self.connect(nodes)
        for name in QUEUES:
            self.client.queue(name).create()
        for number, job in enumerate(self.names):
            self.run_ids[job] = self.flow.send(job, "root", number)
        self.start_worker()
        self.serve_until("each job is trapped", lambda: self.jobs_with("trapped") == {*self.names})

    def start_worker(self) -> None:
        command = [sys.executable, WORKER, str(self.seed), self.folder, *self.root_queues[1:]]
        env = environment() | {"DSS_ENDPOINTS": self.nodes.endpoints()}
        with (self.folder / "worker.log").open("a") as log:
            self.worker = self.enter_context(subprocess.Popen(command, env=env, stderr=log))
        self.callback(self.worker.kill)

    def kill_worker(self) -> None:
        self.worker.kill()
        self.worker.wait()

    def open_traps(self, names=None) -> None:
        for job in self.names if names is None else names:
            (self.folder / f"open {job}").touch()

    # --- the application ---

    def serve_until(self, description, condition):
        def served():
            assert self.worker.poll() is None, (self.folder / "worker.log").read_text()[-4_000:]
            self.read_log()
            self._send_signals()
            self._redrive()
            return condition()

        return self.nodes.until(served, f"{description} (seed {self.seed})", TIMEOUT_S)

    def serve_for(self, lines: int) -> None:
        """Continue until the runs have moved on to positions that no trap has chosen."""
        goal = len(self.lines) + lines
        self.serve_until("the runs make progress", lambda: len(self.lines) >= goal)

    def read_log(self) -> None:
        with (self.folder / "log").open("rb") as log:
            log.seek(self._offset)
            text = log.read()
        text = text[: text.rfind(b"\n") + 1]
        self._offset += len(text)
        new = [Line(*json.loads(line)) for line in text.splitlines()]
        self._awaited |= {(line.details[0], line.name) for line in new if line.event == "awaits"}
        self.lines += new

    def _send_signals(self) -> None:
        for run_id, name in self._awaited - self._signalled:
            owner = next(op for op in self.program.walk() if op.kind == "run" and op.owns(name))
            for queue in [owner.queue] if owner.queue else self.root_queues:
                # After a restore, the run may have ended, or may not have been sent yet.
                with suppress(Conflict, NotFound):
                    self.client.queue(queue).signal(run_id, name, name, dedup_id="once")
            self._signalled.add((run_id, name))
        self._awaited.clear()

    def _redrive(self) -> None:
        for queue in map(self.client.queue, self.root_queues):
            if letters := list(queue.dead_letters()):
                for letter in letters:
                    cause = re.search(r"<(.*)\|(.*)> is broken", letter.reason or "")
                    assert cause, f"a run has failed: {letter}"
                    (self.folder / f"fixed {cause[1]} {cause[2]}").touch()
                queue.redrive(letters)

    def return_to(self, length: int) -> None:
        """Forget the log after a backup's begin, and repeat the signals, which may be lost too."""
        self.read_log()
        self._awaited |= self._signalled
        self._signalled = set()
        del self.lines[length:]

    # --- the checks ---

    def jobs_with(self, event: str) -> set[str]:
        return {line.job for line in self.lines if line.event == event}

    def finish(self) -> None:
        """Let all runs end, and compare their results with those of a sequential run."""
        self.open_traps()
        self.serve_until("all runs have ended", lambda: all(map(self._is_empty, self.root_queues)))
        self.read_log()
        for queue in self.root_queues:
            flow = self.flow.with_options(queue=queue)
            for number, job in enumerate(self.names):
                result = flow.result(self.run_ids[job], wait=10)
                assert result == expected(self.program, number), f"the result of {job!r} is wrong"

    def _is_empty(self, queue: str) -> bool:
        stats = self.client.queue(queue).stats()
        pending = ("ready", "leased", "delayed", "dead", "leaderless_partitions")
        return not any(stats.get(name) for name in pending)

    def repeated_steps(self) -> list[Line]:
        """Return the starts of steps and tasks after a run had got their recorded outcome."""
        tasks_of = {
            op.name: [child.name for child in op.parts if child.kind in TASKS]
            for op in self.program.walk()
        }
        recorded, repeated = set(), []
        for line in self.lines:
            if line.event == "recorded":
                recorded |= {(line.job, name) for name in (line.name, *tasks_of[line.name])}
            elif line.event == "started" and (line.job, line.name) in recorded:
                repeated.append(line)
        return repeated

    def ambiguous(self, event: str) -> dict[tuple[str, str], set[str]]:
        """Return the operations for which an event has had different details."""
        details = defaultdict(set)
        for line in self.lines:
            if line.event == event:
                details[line.job, line.name].add(line.details[0])
        return {operation: found for operation, found in details.items() if len(found) > 1}

    def assert_steps_recorded_once(self) -> None:
        assert not (repeated := self.repeated_steps()), repeated
        assert not (outcomes := self.ambiguous("recorded")), outcomes

    def assert_children_sent_once(self) -> None:
        assert not (messages := self.ambiguous("delivered")), messages
        children = sum(bool(op.queue) for op in self.program.walk())
        sent = sum(self.client.queue(name).stats()["sent"] for name in QUEUES)
        assert sent == len(self.names) * (1 + children), f"{sent} messages were sent"

    def partition_of(self, queue: str) -> int:
        name = next((op.name for op in self.program.walk() if op.queue == queue), "root")
        line = next(line for line in self.lines if (line.event, line.name) == ("delivered", name))
        return int(line.details[0].partition("-")[0])
