"""An ordered-queue workload for fault tests: a producer, two worker processes and a ledger."""

from __future__ import annotations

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

from cluster_process import environment
from fault_batches import Batches
from fault_cluster import FaultCluster
from fault_ledger import Ledger, Sent
from waiting import wait_until

from dss.client import NewMessage, sync

PROGRAM: Final = Path(__file__).with_name("fault_worker.py")
KEYS: Final = 8
SPOILED_EVERY: Final = 40
"""One in this many messages of each key is a poison message, which fails until it is fixed."""
UNDONE_MAX: Final = 100
"""The producer pauses at this backlog, so a slow machine gets less work instead of more timeouts.
"""
SETTLE_S: Final = 90.0
"""The time allowed for recovery. It is a tenth of the queue's visibility timeout, so a test passes
only if the leases of dead workers expire early.
"""
VISIBILITY_S: Final = 900.0


class Work:
    """An ordered queue with a producer and worker processes, which run until `finish`.

    Args:
        kind: `worker` or `consumer`; see fault_worker.py.
        healthy: the node to which the producer and the second process connect.
        victim: the node to which the first process connects.
    """

    def __init__(
        self, cluster: FaultCluster, kind: str, place: Path, *, ask: str, victim: str
    ) -> None:
        self.cluster, self.kind, self.place = cluster, kind, place
        self.ledger = Ledger()
        self.crew: dict[str, subprocess.Popen[bytes]] = {}
        self._mended = place / f"{kind}-mended"
        self._client = sync.connect(cluster.url(ask))
        self.name = f"{place.name}-{kind}"
        self.queue = self._client.queue(self.name)
        self.queue.create(ordered=True, visibility=VISIBILITY_S)
        self.hire(victim)
        self.hire(ask)
        self._stopped = threading.Event()
        self._closed = False
        self._errors: list[str] = []
        self._producer = threading.Thread(target=self._produce)
        self._producer.start()

    def hire(self, node: str) -> str:
        """Start another worker process that initially connects to `node`, and return its name."""
        name = f"{self.kind}-{len(self.crew) + 1}"
        command = [sys.executable, PROGRAM, self.kind, self.name, self._diary(name)]
        env = environment() | {"DSS_ENDPOINTS": self.cluster.url(node)}
        with open(self.place / f"{name}.log", "wb") as log:
            self.crew[name] = subprocess.Popen(
                [*command, self._mended], env=env, stdout=log, stderr=log
            )
        return name

    def _diary(self, name: str) -> Path:
        return self.place / f"{name}.diary"

    def read(self) -> Ledger:
        """Load the workers' new events into the ledger, and return the ledger."""
        self.ledger.read(map(self._diary, list(self.crew)))
        return self.ledger

    # --- the producer -----------------------------------------------------------------------

    def _produce(self) -> None:
        number = 0
        try:
            while not self._stopped.is_set():
                good = len(self.ledger.sent) * (1 - 1 / SPOILED_EVERY)  # poison is never done
                if good - len(self.read().done) < UNDONE_MAX:
                    self._send_to_all_keys(number)
                    number += 1
                time.sleep(0.03)
        except Exception as error:
            self._errors.append(repr(error))
            raise

    def _send_to_all_keys(self, number: int) -> None:
        """Send one message per key, retrying until each is acknowledged or the test ends."""
        began_s = time.monotonic()
        waiting = {}
        for key in (f"key-{n}" for n in range(KEYS)):
            spoiled = (number + len(waiting)) % SPOILED_EVERY == SPOILED_EVERY - 1
            body = {"task": "spoiled" if spoiled else "good", "args": [key, number]}
            waiting[key] = NewMessage(body, key=key, dedup_id=f"{key}/{number}")
        while waiting and not self._closed:
            results = self.queue.send_many(waiting.values(), check=False)
            for key, result in zip(list(waiting), results, strict=True):
                if result.id is not None:
                    spoiled = waiting.pop(key).body["task"] == "spoiled"
                    self.ledger.sent[result.id] = Sent(key, number, spoiled, began_s)

    # --- waiting for progress ---

    def goes_on(self) -> None:
        """Wait until messages that are sent from now on are being processed."""
        since = time.monotonic()
        self._until(lambda: self.read().done_since(since) > 3 * KEYS, "work goes on")

    def others_do_what_it_had(self, name: str) -> None:
        """Wait until other processes have taken over the messages that the named process held.

        A message that the process rejected just before it stopped is a dead letter instead.
        """
        held = self.read().in_hand(name)

        def taken_over() -> bool:
            left = held - self.read().begun_by_others(name)
            return left <= {letter.id for letter in self.queue.dead_letters()}

        self._until(taken_over, "others do what it had")

    def catch(self, name: str) -> None:
        """Send SIGSTOP to a process at a moment when it holds messages that it has not started."""
        process = self.crew[name]

        def caught() -> bool:
            process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            if len(self.read().in_hand(name)) > 2:
                return True
            process.send_signal(signal.SIGCONT)
            return False

        self._until(caught, f"{name} has messages")

    def finish(self) -> None:
        """Drain the queue and check the ledger, then redrive the poison messages and stop the
        workers.
        """
        self._stopped.set()
        self._until(lambda: not self._producer.is_alive(), "every send has its answer")
        self._until(lambda: self._left() == 0, "all is worked off")
        letters = list(self.queue.dead_letters())
        self.read().judge(letters)
        self._mended.touch()
        assert self.queue.redrive() == len(letters)
        self._until(lambda: self._left() == 0, "what was mended is worked off")
        assert self.read().done == self.ledger.sent.keys()
        assert self.queue.stats()["dead"] == 0
        for name, process in self.crew.items():
            if process.poll() is None:
                self.send_home(name)
        sent, deliveries = len(self.ledger.sent), len(self.ledger.deliveries)
        print(f"\n{self.kind}: {sent} messages, {deliveries} deliveries, {len(letters)} mended")

    def send_home(self, name: str) -> None:
        """Send SIGTERM to a worker process, and assert that it exits with code 0."""
        process = self.crew[name]
        process.terminate()
        process.send_signal(signal.SIGCONT)
        assert process.wait(SETTLE_S) == 0, self.report()

    def _left(self) -> int:
        stats = self.queue.stats()
        return sum(int(stats[state]) for state in ("ready", "leased", "delayed", "behind"))

    def _until(self, look: Callable[[], object], what: str) -> None:
        def found() -> bool:
            assert not self._errors, self._errors
            return bool(look())

        try:
            wait_until(f"{self.kind}: {what}", found, SETTLE_S)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.report()}") from None

    def report(self) -> str:
        """Return the tail of each worker's log and the cluster's report."""
        logs = [f"--- {log.name}\n{log.read_text()[-2_000:]}" for log in self.place.glob("*.log")]
        return "\n".join([f"{len(self.ledger.sent)} sent", *logs, self.cluster.report()])

    def close(self) -> None:
        self._closed = True
        self._stopped.set()
        for process in self.crew.values():
            process.kill()
            process.wait()
        self._producer.join(SETTLE_S)
        self._client.close()


class Scene(NamedTuple):
    """A queue cluster and the workloads that run on it."""

    cluster: FaultCluster
    works: tuple[Work, ...]

    def goes_on(self) -> None:
        """Wait until every workload processes newly sent messages."""
        for work in self.works:
            work.goes_on()

    def catch_one_of_each(self) -> None:
        """Send SIGSTOP to the first process of each workload while it holds messages."""
        for work in self.works:
            work.catch(next(iter(work.crew)))

    def send_one_of_each(self, number: signal.Signals) -> None:
        """Send a signal to the first process of each workload."""
        for work in self.works:
            work.crew[next(iter(work.crew))].send_signal(number)

    def others_take_over(self) -> None:
        """Wait until other processes take over the messages of each workload's first process.

        This must happen long before the queue's own visibility timeout.
        """
        for work in self.works:
            work.others_do_what_it_had(next(iter(work.crew)))


@contextlib.contextmanager
def at_work(cluster: FaultCluster, place: Path, *, victim: str) -> Iterator[Scene]:
    """Run the worker, consumer and batch workloads around the `with` block, and then check them."""
    ask = cluster.others(victim)[0]
    with contextlib.ExitStack() as stack:
        batches = stack.enter_context(Batches(cluster.url(ask), f"{place.name}-batches"))
        works = []
        for kind in ("worker", "consumer"):
            works.append(Work(cluster, kind, place, ask=ask, victim=victim))
            stack.callback(works[-1].close)
        scene = Scene(cluster, tuple(works))
        scene.goes_on()
        yield scene
        cluster.heal()
        cluster.wait_ready()
        scene.goes_on()
        batches.finish(SETTLE_S)
        for work in works:
            work.finish()
