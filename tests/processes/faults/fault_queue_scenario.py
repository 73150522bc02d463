"""Runs a producer and two worker processes on an ordered queue, and checks every delivery."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from fault_batches import BatchWorkload
from fault_ledger import Ledger, Sent

from dss.client import NewMessage, sync
from helpers.processes.dss_up import environment
from helpers.processes.fault_cluster import FaultCluster
from helpers.waiting import wait_until

PROGRAM: Final = Path(__file__).with_name("fault_worker.py")
KEYS: Final = 8
POISON_EVERY: Final = 40
"""One in this many messages of each key is a poison message, which fails until it is fixed."""
BACKLOG_MAX: Final = 100
"""The producer pauses at this backlog, so a slow machine gets less work instead of more timeouts.
"""
SETTLE_S: Final = 90.0
"""The time allowed for recovery. It is a tenth of the queue's visibility timeout, so a test passes
only if the leases of dead workers expire early.
"""
VISIBILITY_S: Final = 900.0


class QueueWorkload:
    """An ordered queue with a producer and worker processes, which run until `finish`.

    Args:
        kind: which SDK API the workers use: `worker` (`Worker`) or `consumer` (`consume()`).
        healthy: the node to which the producer and the second worker connect.
        victim: the node to which the first worker connects.
    """

    def __init__(
        self, cluster: FaultCluster, kind: str, directory: Path, *, healthy: str, victim: str
    ) -> None:
        self.cluster, self.kind, self.directory = cluster, kind, directory
        self.ledger = Ledger()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._fixed_marker = directory / f"{kind}-fixed"
        self._client = sync.connect(cluster.url(healthy))
        self.name = f"{directory.name}-{kind}"
        self.queue = self._client.queue(self.name)
        # The queue uses every partition, so that each node leads some of its keys.
        partitions = int(cluster.env["PARTITIONS"])
        self.queue.create(ordered=True, visibility=VISIBILITY_S, partitions=partitions)
        self.start_worker(victim)
        self.start_worker(healthy)
        self._stopped = threading.Event()
        self._closed = False
        self._errors: list[str] = []
        self._producer = threading.Thread(target=self._produce)
        self._producer.start()

    def start_worker(self, node: str) -> str:
        """Start another worker process that initially connects to `node`, and return its name."""
        name = f"{self.kind}-{len(self.processes) + 1}"
        command = [sys.executable, PROGRAM, self.kind, self.name, self._journal_path(name)]
        env = environment() | {"DSS_ENDPOINTS": self.cluster.url(node)}
        with open(self.directory / f"{name}.log", "wb") as log:
            self.processes[name] = subprocess.Popen(
                [*command, self._fixed_marker], env=env, stdout=log, stderr=log
            )
        return name

    def _journal_path(self, name: str) -> Path:
        return self.directory / f"{name}.journal"

    def read(self) -> Ledger:
        """Return the record of all sends and deliveries, updated from the workers' log files."""
        self.ledger.read(map(self._journal_path, list(self.processes)))
        return self.ledger

    # --- the producer -----------------------------------------------------------------------

    def _produce(self) -> None:
        number = 0
        try:
            while not self._stopped.is_set():
                good = len(self.ledger.sent) * (1 - 1 / POISON_EVERY)  # poison is never done
                if good - len(self.read().done) < BACKLOG_MAX:
                    self._send_to_all_keys(number)
                    number += 1
                time.sleep(0.03)
        except Exception as error:
            self._errors.append(repr(error))
            raise

    def _send_to_all_keys(self, number: int) -> None:
        """Send one message per ordering key. Retry until each send succeeds or the test ends."""
        began_s = time.monotonic()
        waiting = {}
        for key in (f"key-{n}" for n in range(KEYS)):
            poison = (number + len(waiting)) % POISON_EVERY == POISON_EVERY - 1
            body = {"task": "poison" if poison else "good", "args": [key, number]}
            waiting[key] = NewMessage(body, key=key, dedup_id=f"{key}/{number}")
        while waiting and not self._closed:
            results = self.queue.send_many(waiting.values(), check=False)
            for key, result in zip(list(waiting), results, strict=True):
                if result.id is not None:
                    poison = waiting.pop(key).body["task"] == "poison"
                    self.ledger.sent[result.id] = Sent(key, number, poison, began_s)

    # --- waiting for progress ---

    def wait_for_progress(self) -> None:
        """Wait until messages that are sent from now on are being processed."""
        since = time.monotonic()
        self._until(lambda: self.read().done_since(since) > 3 * KEYS, "new messages are processed")

    def wait_for_takeover(self, name: str) -> None:
        """Wait until each message that worker `name` held is redelivered or dead-lettered.

        A message is dead-lettered if the worker rejected it just before stopping.
        """
        held = self.read().held_by(name)

        def taken_over() -> bool:
            left = held - self.read().started_by_others(name)
            return left <= {letter.id for letter in self.queue.dead_letters()}

        self._until(taken_over, f"other processes take over from {name}")

    def pause_while_busy(self, name: str) -> None:
        """Send SIGSTOP to a worker process while it holds messages that it has yet to process."""
        process = self.processes[name]

        def try_pause() -> bool:
            process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            if len(self.read().held_by(name)) > 2:
                return True
            process.send_signal(signal.SIGCONT)
            return False

        self._until(try_pause, f"{name} has messages")

    def finish(self) -> None:
        """Drain the queue, check all recorded deliveries, and stop the workers.

        Before the workers stop, requeue the dead letters and check that they are now processed.
        """
        self._stopped.set()
        self._until(lambda: not self._producer.is_alive(), "every send is acknowledged")
        self._until(lambda: self._backlog() == 0, "the queue is drained")
        letters = list(self.queue.dead_letters())
        self.read().verify(letters)
        self._fixed_marker.touch()
        assert self.queue.redrive() == len(letters)
        self._until(lambda: self._backlog() == 0, "the redriven messages are processed")
        assert self.read().done == self.ledger.sent.keys()
        assert self.queue.stats()["dead"] == 0
        for name, process in self.processes.items():
            if process.poll() is None:
                self.stop_worker(name)
        sent, deliveries = len(self.ledger.sent), len(self.ledger.deliveries)
        print(f"\n{self.kind}: {sent} messages, {deliveries} deliveries, {len(letters)} redriven")

    def stop_worker(self, name: str) -> None:
        """Send SIGTERM to a worker process, and assert that it exits with code 0."""
        process = self.processes[name]
        process.terminate()
        process.send_signal(signal.SIGCONT)
        assert process.wait(SETTLE_S) == 0, self.report()

    def _backlog(self) -> int:
        stats = self.queue.stats()
        return sum(int(stats[state]) for state in ("ready", "leased", "delayed", "behind"))

    def _until(self, condition: Callable[[], object], description: str) -> None:
        def found() -> bool:
            assert not self._errors, self._errors
            return bool(condition())

        try:
            wait_until(f"{self.kind}: {description}", found, SETTLE_S)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.report()}") from None

    def report(self) -> str:
        """Return the tails of the workers' and the nodes' logs, for a failure message."""
        logs = [
            f"--- {log.name}\n{log.read_text()[-2_000:]}" for log in self.directory.glob("*.log")
        ]
        return "\n".join([f"{len(self.ledger.sent)} sent", *logs, self.cluster.report()])

    def close(self) -> None:
        self._closed = True
        self._stopped.set()
        for process in self.processes.values():
            process.kill()
            process.wait()
        self._producer.join(SETTLE_S)
        self._client.close()


class QueueScenario(NamedTuple):
    """A queue cluster and the workloads that run on it."""

    cluster: FaultCluster
    workloads: tuple[QueueWorkload, ...]

    def wait_for_progress(self) -> None:
        """Wait until every workload processes newly sent messages."""
        for workload in self.workloads:
            workload.wait_for_progress()

    def pause_first_workers(self) -> None:
        """Wait until each workload's first worker holds messages, and send it SIGSTOP."""
        for workload in self.workloads:
            workload.pause_while_busy(next(iter(workload.processes)))

    def signal_first_workers(self, number: signal.Signals) -> None:
        """Send a signal to the first process of each workload."""
        for workload in self.workloads:
            workload.processes[next(iter(workload.processes))].send_signal(number)

    def wait_for_takeover(self) -> None:
        """Wait until the messages held by each workload's first worker reach other workers.

        Workers hold messages under short leases. The timeout here is far below the queue's
        visibility timeout, to prove that those short leases are what triggers the redelivery.
        """
        for workload in self.workloads:
            workload.wait_for_takeover(next(iter(workload.processes)))


@contextlib.contextmanager
def queue_scenario(
    cluster: FaultCluster, directory: Path, *, victim: str
) -> Iterator[QueueScenario]:
    """Run three queue workloads around the `with` block, and then check their deliveries.

    One uses the SDK's `Worker` and one uses `consume()`, each on a queue with several partitions.
    The third sends and receives in batches, on a queue with the default of one partition.
    """
    healthy = cluster.others(victim)[0]
    with contextlib.ExitStack() as stack:
        batches = stack.enter_context(
            BatchWorkload(cluster.url(healthy), f"{directory.name}-batches")
        )
        workloads = []
        for kind in ("worker", "consumer"):
            workloads.append(
                QueueWorkload(cluster, kind, directory, healthy=healthy, victim=victim)
            )
            stack.callback(workloads[-1].close)
        scenario = QueueScenario(cluster, tuple(workloads))
        scenario.wait_for_progress()
        yield scenario
        cluster.heal()
        cluster.wait_ready()
        scenario.wait_for_progress()
        batches.finish(SETTLE_S)
        for workload in workloads:
            workload.finish()
