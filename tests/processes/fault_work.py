"""Work on an ordered queue under faults: a producer, two processes that work, and the ledger."""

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
"""Of each key."""
UNDONE_MAX: Final = 100
"""Then the producer waits: a slow machine gets less work, not more time-outs."""
SETTLE_S: Final = 90.0
"""For what is whole again. A tenth of the queues' own visibility, so leases do end early."""
VISIBILITY_S: Final = 900.0


class Work:
    """A queue that is filled and worked off until `finish`.

    Args:
        kind: see fault_worker.
        ask: the node that its producer asks, and its second process.
        victim: the node that its first process asks.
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
        """One more process, which asks `node` first; its name."""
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
        """With all that has happened so far."""
        self.ledger.read(map(self._diary, list(self.crew)))
        return self.ledger

    # --- the producer -----------------------------------------------------------------------

    def _produce(self) -> None:
        number = 0
        try:
            while not self._stopped.is_set():
                good = len(self.ledger.sent) * (1 - 1 / SPOILED_EVERY)  # the others are never done
                if good - len(self.read().done) < UNDONE_MAX:
                    self._send_to_all_keys(number)
                    number += 1
                time.sleep(0.03)
        except Exception as error:
            self._errors.append(repr(error))
            raise

    def _send_to_all_keys(self, number: int) -> None:
        """One message for each key, repeated until it is acknowledged, or the test is over."""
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

    # --- what tests wait for ----------------------------------------------------------------

    def goes_on(self) -> None:
        """What is sent from now on is worked off."""
        since = time.monotonic()
        self._until(lambda: self.read().done_since(since) > 3 * KEYS, "work goes on")

    def others_do_what_it_had(self, name: str) -> None:
        """But for what it has rejected in its last moment: that is a dead letter."""
        held = self.read().in_hand(name)

        def taken_over() -> bool:
            left = held - self.read().begun_by_others(name)
            return left <= {letter.id for letter in self.queue.dead_letters()}

        self._until(taken_over, "others do what it had")

    def catch(self, name: str) -> None:
        """SIGSTOP, at a moment when it has messages that it has not begun."""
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
        """All is worked off; the verdict; what was spoiled is mended and done; all go home."""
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
        """SIGTERM: it ends well, and keeps nothing from the others."""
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
        """The end of what each process said, and what the nodes say."""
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
    """A cluster and the work on it."""

    cluster: FaultCluster
    works: tuple[Work, ...]

    def goes_on(self) -> None:
        """What is sent from now on is worked off, in each queue."""
        for work in self.works:
            work.goes_on()

    def catch_one_of_each(self) -> None:
        """SIGSTOP to the first worker and the first consumer, while they have messages."""
        for work in self.works:
            work.catch(next(iter(work.crew)))

    def send_one_of_each(self, number: signal.Signals) -> None:
        """To the same two."""
        for work in self.works:
            work.crew[next(iter(work.crew))].send_signal(number)

    def others_take_over(self) -> None:
        """What the first of each had is done by others, long before the queue's own visibility."""
        for work in self.works:
            work.others_do_what_it_had(next(iter(work.crew)))


@contextlib.contextmanager
def at_work(cluster: FaultCluster, place: Path, *, victim: str) -> Iterator[Scene]:
    """Workers, consumers and batches before, in and after the body; then the verdict."""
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
