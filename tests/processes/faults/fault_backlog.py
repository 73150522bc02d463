"""Fills an ordered queue with numbered messages, and checks every message while draining it."""

import hashlib
import time
from collections.abc import Iterable
from typing import Any, Final

from dss.base.limits import KIB, MIB
from dss.client import DssError, NewMessage, sync
from helpers.processes.fault_cluster import FaultCluster

BODY_BYTES: Final = 4 * KIB
MESSAGES_PER_MIB: Final = MIB // BODY_BYTES
KEYS: Final = 1_000
BATCH: Final = 250
STALL_S: Final = 120.0
"""A fill or drain fails if it makes no progress for this long, which is several lease times."""


def body_of(number: int) -> bytes:
    """Return an incompressible body that can be computed again from the message's number."""
    return hashlib.shake_128(b"%d" % number).digest(BODY_BYTES)


def _key_of(number: int) -> str:
    return f"key-{number % KEYS}"


def _message(number: int) -> NewMessage:
    """Return a message without a `dedup_id`, because the nodes would keep every id in memory."""
    return NewMessage(body_of(number), key=_key_of(number), headers={"n": str(number)})


class Backlog:
    """A queue and the record of what it must contain.

    Attributes:
        sent: the messages below this number are acknowledged by the cluster.
        consumed: how many different messages were received.
    """

    def __init__(self, cluster: FaultCluster, name: str = "backlog", **settings: Any) -> None:
        self.sent = self.consumed = 0
        self._name = name
        self._next = list(range(KEYS))
        """For each key, the number of the next new message."""
        self._acked = [True] * KEYS
        """For each key, whether the cluster has confirmed the ack of the last received message."""
        self._retried: set[int] = set()
        """The messages that were sent more than once, and may therefore arrive more than once."""
        self._connect(cluster)
        self.queue.create(ordered=True, **settings)

    def _connect(self, cluster: FaultCluster) -> None:
        self.cluster = cluster
        self._client = sync.connect(",".join(cluster.urls("queue")))
        self.queue = self._client.queue(self._name)

    def move_to(self, cluster: FaultCluster) -> None:
        """Expect the same messages in another cluster."""
        self.close()
        self._connect(cluster)

    def close(self) -> None:
        self._client.close()

    def send_batch(self, numbers: Iterable[int]) -> dict[int, DssError]:
        """Send messages once, and return the error of each one that failed."""
        numbers = list(numbers)
        results = self.queue.send_many(map(_message, numbers), check=False)
        return {n: one.error for n, one in zip(numbers, results, strict=True) if not one.ok}

    def fill(self, count: int) -> None:
        """Send `count` more messages, and retry each batch until all of it is acknowledged."""
        end = self.sent + count
        while self.sent < end:
            batch_end, deadline_s = min(end, self.sent + BATCH), time.monotonic() + STALL_S
            failed = self.send_batch(range(self.sent, batch_end))
            while failed:
                error = next(iter(failed.values()))
                assert time.monotonic() < deadline_s, f"{error!r}\n{self.cluster.report()}"
                time.sleep(0.1)
                self._retried.update(failed)
                failed = self.send_batch(failed)
            self.sent = batch_end

    def fill_until_refused(self) -> DssError:
        """Send messages until the cluster refuses one for lack of space, and return the error."""
        running = self.cluster.running()
        while True:
            failed = self.send_batch(range(self.sent, self.sent + BATCH))
            self.sent = min(failed, default=self.sent + BATCH)
            if failed and failed[self.sent].code == "queue_full":
                return failed[self.sent]
            assert self.cluster.running() == running, self.cluster.report()
            self._retried.update(range(self.sent, self.sent + BATCH) if failed else ())

    def consume(self, count: int) -> None:
        """Receive, check and acknowledge `count` new messages."""
        end, deadline_s = self.consumed + count, time.monotonic() + STALL_S
        while self.consumed < end:
            if self._consume_batch(min(KEYS, end - self.consumed)):
                deadline_s = time.monotonic() + STALL_S
            assert time.monotonic() < deadline_s, (
                f"only {self.consumed} of {self.sent} messages arrived\n{self.cluster.report()}"
            )

    def drain(self, *, delayed: int = 0) -> None:
        """Consume every message, and check that the queue then holds only `delayed` messages."""
        self.consume(self.sent - self.consumed)
        assert min(self._next) >= self.sent
        expected = {"ready": 0, "leased": 0, "behind": 0, "dead": 0, "delayed": delayed}

        def is_drained() -> bool:
            self._consume_batch(KEYS)  # Duplicates and redeliveries may remain.
            return expected.items() <= self.queue.stats().items()

        self.cluster.until(is_drained, "the queue is empty", STALL_S)
        assert self.consumed == self.sent

    def _consume_batch(self, limit: int) -> bool:
        try:
            messages = self.queue.receive(limit, wait=1.0)
        except DssError:
            return False
        numbers = [int(message.headers["n"]) for message in messages]
        for number, message in zip(numbers, messages, strict=True):
            is_intact = (message.key, message.body_bytes) == (_key_of(number), body_of(number))
            assert is_intact, f"message {number} is damaged"
            self._record_delivery(number)
        for number, result in zip(numbers, self.queue.ack(*messages, check=False), strict=True):
            self._acked[number % KEYS] = result.ok
        return bool(messages)

    def _record_delivery(self, number: int) -> None:
        """Check that a message is its key's next one, unless its send or its ack has failed."""
        key = number % KEYS
        if number == self._next[key] - KEYS and not self._acked[key]:
            return
        if number < self._next[key] and number in self._retried:
            return
        assert number == self._next[key], f"message {number} arrived instead of {self._next[key]}"
        self._next[key] += KEYS
        self.consumed += 1
