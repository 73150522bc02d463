"""A queue worker, written as a user would write it, that journals every delivery event.

    python fault_worker.py worker|consumer QUEUE JOURNAL FIXED

`worker` runs a `Worker`, and `consumer` runs a loop over `consume()`. Poison messages fail until
the file FIXED exists. Each event is appended to JOURNAL as one JSON line, unbuffered, so that it
survives a kill.
"""

import asyncio
import json
import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

from dss.client import DssError, Message, Queue, Worker, connect
from dss.client.queues import leases
from dss.client.queues.batches import Result
from dss.client.queues.requests import QueueRequests

LEASE_S: Final = 3.0
"""Replaces the SDK's 15 s lease, so that a killed process's messages are redelivered sooner."""
POISON_TRIES: Final = 3
WORK_S: Final = 0.002
SETTLED: Final = ("ack", "nack", "reject", "release")


class Journal:
    """A file in which this worker logs when it receives, processes and acks each message.

    Each line is a JSON event, which identifies the delivery by its receipt.
    """

    def __init__(self, path: str) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        self._leased_s: dict[str, float] = {}
        """For each receipt, the time until which the lease is certainly valid, despite any fault.
        """

    def record(self, kind: str, receipt: str, **kwargs: Any) -> None:
        line = json.dumps({"kind": kind, "receipt": receipt, "at": time.monotonic(), **kwargs})
        os.write(self._file, line.encode() + b"\n")

    def instrument(self) -> None:
        """Record each received message, ack, nack, reject, release and extend."""
        receive = QueueRequests.receive

        async def recording_receive(
            queue: QueueRequests, *args: Any, **kwargs: Any
        ) -> list[Message]:
            requested_s = time.monotonic()
            messages = await receive(queue, *args, **kwargs)
            for one in messages:
                self._leased_s[one.receipt] = requested_s + LEASE_S
                fields = {"id": one.id, "token": one.token, "lost": one.lost_leases or 0}
                self.record("receive", one.receipt, **fields, tries=one.tries, nth=one.deliveries)
            return messages

        QueueRequests.receive = recording_receive
        for op in (*SETTLED, "extend"):
            setattr(QueueRequests, op, self._wrap(op, getattr(QueueRequests, op)))

    def _wrap(self, op: str, method: Callable[..., Awaitable[list[Result]]]) -> Any:
        async def recording_call(
            queue: QueueRequests, *messages: Message | str, **kwargs: Any
        ) -> list[Result]:
            requested_s = time.monotonic()
            if op == "release":
                for receipt in map(_receipt, messages):
                    self.record("releasing", receipt)
            try:
                results = await method(queue, *messages, **kwargs)
            except DssError as error:  # a call with a single message raises
                self._record_stale([Result(messages[0], error)])
                raise
            self._record_stale(results)
            for receipt in (_receipt(result.item) for result in results if result.ok):
                if op == "extend":
                    self._leased_s[receipt] = requested_s + LEASE_S
                else:  # a retried call succeeds even after the lease has expired
                    confirmed = time.monotonic() < self._leased_s.get(receipt, 0.0)
                    self.record(op, receipt, confirmed=confirmed)
            return results

        return recording_call

    def _record_stale(self, results: list[Result]) -> None:
        """Record each `stale_receipt` error, which means that this worker has lost the message."""
        for result in results:
            if result.error is not None and result.error.code == "stale_receipt":
                self.record("stale", _receipt(result.item))


def _receipt(message: Message | str) -> str:
    return message if isinstance(message, str) else message.receipt


class PoisonError(Exception):
    """The message cannot be processed until the test marks it as fixed."""


def main(kind: str, queue: str, path: str, fixed_marker: str) -> None:
    leases.LEASE_S = LEASE_S  # type: ignore[misc]
    journal = Journal(path)
    journal.instrument()

    def work(message: Message, poison: bool) -> None:
        journal.record("begin", message.receipt)
        time.sleep(WORK_S)
        if poison and not Path(fixed_marker).exists():
            raise PoisonError("not fixed yet")
        journal.record("done", message.receipt)

    if kind == "worker":
        run_worker(queue, work)
    else:
        asyncio.run(consume(queue, work))


def run_worker(queue: str, work: Callable[[Message, bool], None]) -> None:
    worker = Worker(queue=queue, concurrency=8)

    @worker.task("good", retries=50)
    def good(key: str, number: int) -> None:
        work(worker.message, False)

    @worker.task("poison", retries=POISON_TRIES - 1, pause=0.05)
    def poison(key: str, number: int) -> None:
        work(worker.message, True)

    worker.main()


async def consume(name: str, work: Callable[[Message, bool], None]) -> None:
    """Consume messages until SIGTERM."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    try:
        async with connect() as client:
            while True:
                await _loop(client.queue(name), work)
    except asyncio.CancelledError:
        pass


async def _loop(queue: Queue, work: Callable[[Message, bool], None]) -> None:
    """Consume messages until a poison message raises an error that exits the `consume()` block."""
    try:
        async with queue.consume(prefetch=8) as messages:
            async for message in messages:
                try:
                    work(message, message.body["task"] == "poison")
                except PoisonError as error:
                    if message.tries < POISON_TRIES:
                        raise
                    await queue.reject(message, reason=str(error))
    except PoisonError:
        pass


if __name__ == "__main__":
    main(*sys.argv[1:])
