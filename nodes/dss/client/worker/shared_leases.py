"""Lets the parent process extend and settle the message leases of its worker child processes.

A task that holds the GIL stops every thread of its child process, including the thread that extends
leases. Each child therefore publishes its messages' receipts in shared memory, which needs no
system call per task. The parent polls that memory, and extends a message's lease if its receipt is
present in two consecutive polls.

A child publishes the time limits of its tasks in the same way. Blocking code cannot be stopped, so
the parent kills the child when a limit is exceeded, and then settles the child's messages.
"""

import asyncio
import logging
import mmap
import os
import time
from collections.abc import Callable, Container, Coroutine, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple

import msgspec

from dss.base.limits import HEARTBEAT_CHARS_MAX
from dss.base.tasks import TaskSet, supervised
from dss.client.checks import Duration
from dss.client.client import Client
from dss.client.clock import clock_s
from dss.client.queues.heartbeat import Heartbeats
from dss.client.queues.leases import ROUNDS, Leases
from dss.client.queues.messages import Message
from dss.client.queues.queue import requests_of
from dss.client.queues.requests import Ending, QueueRequests
from dss.client.queues.task_logs import TaskLabel, log_task, task_id_of
from dss.client.worker.health import ProcessHealth
from dss.client.worker.reports import Reporter
from dss.client.worker.task_leases import TaskLeases
from dss.client.worker.tasks import RetryPolicy, timeout_reason

SPARE_RECEIPTS: Final = 5_000
"""How many messages of one queue can be leased without running, such as those being requeued."""
RECEIPT_BYTES: Final = 80
"""The size of a `Receipt` in shared memory. Its text is three decimal numbers of at most 20 digits,
with two separators.
"""
TIME_LIMIT_BYTES: Final = 1_536
"""The size of a `TimeLimit` in shared memory: mostly the task's name, in Base64."""
TASK_ID_BYTES_MAX: Final = 64
"""How much of a task's id a `TimeLimit` has. A Django result id has 32 bytes."""
REQUEUE_S: Final = 3.0
"""How long the parent tries to requeue the tasks of stopped children before it exits."""

_log = logging.getLogger("dss.worker")


class Receipt(NamedTuple):
    """A message that a child process holds."""

    queue: int
    """The index of the message's queue among the worker's queues."""
    text: str
    started: bool = True


class TimeLimit(NamedTuple):
    """The deadline of a running task, and what the parent needs to fail the task."""

    receipt: Receipt
    message_id: str
    deadline_s: float
    """The deadline, on the clock of `time.monotonic`, which all processes share."""
    timeout_s: float
    backoff_s: float | None
    """The delay before the retry, or None if this is the task's last attempt."""
    pid: int = 0
    name: bytes = b""
    is_cancelled: bool = False
    """True if a user has cancelled the task."""
    task_id: bytes = b""
    """The id that the task's sender got. Texts are bytes, because Base64 has no spaces."""
    is_run: bool = False
    """True if the cancelled task is a workflow, which must run again to clean up."""

    def label(self, queue: str) -> TaskLabel:
        task_id = self.task_id.decode(errors="replace") or self.message_id
        return TaskLabel(self.name.decode(), task_id, queue, self.message_id)


def _identity(name: str, message: Message) -> dict[str, Any]:
    """Return the fields of a `TimeLimit` that name its task."""
    return {
        "name": name[: HEARTBEAT_CHARS_MAX + 1].encode(errors="replace"),
        "task_id": task_id_of(message).encode(errors="replace")[:TASK_ID_BYTES_MAX],
    }


class SharedTable:
    """A set of small values in shared memory. Create it before the fork.

    Only the child writes to it, and the parent reads it. Each slot holds a value as JSON without
    spaces. A freed slot is filled with spaces, and one that was never used with zero bytes.
    """

    def __init__(self, kind: type, slots: int, slot_bytes: int) -> None:
        self._decode: Callable[[bytes], Any] = msgspec.json.Decoder(kind).decode
        self._slot_bytes = slot_bytes
        self._memory = mmap.mmap(-1, (slots + 1) * slot_bytes)
        self._offsets: dict[Hashable, int] = {}
        self._free: list[int] = []

    def add(self, value: Hashable) -> None:
        offset = self._free.pop() if self._free else len(self._offsets) * self._slot_bytes
        self._offsets[value] = offset
        self._write(offset, msgspec.json.encode(value))

    def discard(self, value: Hashable) -> None:
        if value in self._offsets:
            self._free.append(self._offsets.pop(value))
            self._write(self._free[-1], b"")

    def _write(self, offset: int, text: bytes) -> None:
        self._memory[offset : offset + self._slot_bytes] = text.ljust(self._slot_bytes)

    def read(self) -> list[Any]:
        """Return the values. A value may be garbled if the child process is writing it now."""
        values = []
        for text in self._memory[: self._memory.find(b"\0", 0)].split():
            with suppress(msgspec.DecodeError):
                values.append(self._decode(text))
        return values


class ChildTables:
    """What one child process publishes: its `Receipt`s, its `TimeLimit`s and its health."""

    def __init__(self, concurrency: int, queues: int) -> None:
        held = concurrency + queues * SPARE_RECEIPTS
        self.receipts = SharedTable(Receipt, held, RECEIPT_BYTES)
        self.time_limits = SharedTable(TimeLimit, concurrency, TIME_LIMIT_BYTES)
        self.health = ProcessHealth()


class SharedLeases(TaskLeases):
    """A child process's message leases in one queue, which the parent process can also extend.

    Args:
        index: the index of the queue among the worker's queues.
    """

    has_parent = True

    def __init__(
        self, queue: QueueRequests, seconds: float, tables: ChildTables, index: int
    ) -> None:
        super().__init__(queue, seconds)
        self._tables = tables
        self._index = index
        self._limits: dict[str, TimeLimit] = {}
        """The time limits of the running tasks, by receipt."""

    async def receive(self, max: int, wait: Duration | None) -> list[Message]:
        messages = await super().receive(max, wait)
        for message in messages:
            self._tables.receipts.add(Receipt(self._index, message.receipt, started=False))
        return messages

    def publish_start(self, message: Message) -> None:
        """Let the parent know that the message's task runs."""
        self._tables.receipts.discard(Receipt(self._index, message.receipt, started=False))
        self._tables.receipts.add(Receipt(self._index, message.receipt))

    def drop(self, *messages: Message) -> None:
        super().drop(*messages)
        for message in messages:
            for started in (False, True):
                self._tables.receipts.discard(Receipt(self._index, message.receipt, started))

    async def await_kill(self, message: Message, name: str, *, is_run: bool = False) -> None:
        """Have the parent kill this process, and then settle the cancelled task's message."""
        receipt = Receipt(self._index, message.receipt)
        limit = TimeLimit(receipt, message.id, 0, 0, None, is_cancelled=True, is_run=is_run)
        self._tables.time_limits.add(limit._replace(**_identity(name, message)))
        await asyncio.Event().wait()

    @contextmanager
    def time_limit(
        self, message: Message, name: str, policy: RetryPolicy, cleanup_s: float = 0.0
    ) -> Iterator[None]:
        """Let the parent kill this process if the block outlasts the timeout by `cleanup_s`."""
        assert policy.timeout is not None
        limit = TimeLimit(
            Receipt(self._index, message.receipt),
            message.id,
            time.monotonic() + policy.timeout + cleanup_s,
            policy.timeout,
            policy.backoff_s(message.tries) if message.tries <= policy.retries else None,
            os.getpid(),
            **_identity(name, message),
        )
        self._limits[message.receipt] = limit
        self._tables.time_limits.add(limit)
        try:
            yield
        finally:
            self._tables.time_limits.discard(self._limits.pop(message.receipt))

    def reset_attempts(self, message: Message, policy: RetryPolicy) -> None:
        """Let the parent retry a workflow that it kills, although this was its last attempt."""
        if message.tries > 1 and (limit := self._limits.get(message.receipt)) is not None:
            self._limits[message.receipt] = limit._replace(backoff_s=policy.backoff_s(1))
            self._tables.time_limits.discard(limit)
            self._tables.time_limits.add(self._limits[message.receipt])


class LeaseKeeper:
    """Runs in the parent process, and extends the leases of the messages that its children hold.

    Create and use it on the client's event loop.

    Args:
        receipts: returns the message receipts of the children that are alive.
    """

    def __init__(
        self,
        client: Client,
        queues: Sequence[str],
        seconds: float,
        receipts: Callable[[], Iterable[Receipt]],
    ) -> None:
        self._reporter = Reporter(client._locks.pool._name)
        self._queues = [requests_of(client.queue(name)) for name in queues]
        self._seconds = seconds
        self._receipts = receipts
        self._keeping = asyncio.create_task(self._keep(), name="dss-child-leases")
        self._settling = TaskSet()

    def _by_queue(self, receipts: Iterable[Receipt]) -> list[tuple[QueueRequests, list[str]]]:
        texts: dict[int, list[str]] = {}
        for receipt in receipts:
            texts.setdefault(receipt.queue, []).append(receipt.text)
        return [(queue, texts[at]) for at, queue in enumerate(self._queues) if at in texts]

    @supervised
    async def _keep(self) -> None:
        earlier: set[Receipt] = set()
        while True:
            await asyncio.sleep(self._seconds / (2 * ROUNDS))
            receipts = set(self._receipts())
            # Requiring two sightings filters out garbled receipts and short tasks.
            lasting, earlier = receipts & earlier, receipts
            await asyncio.gather(  # the child logs failures when its own extension fails
                *[
                    queue.extend(*texts, visibility=self._seconds, check=False)
                    for queue, texts in self._by_queue(lasting)
                ]
            )

    async def settle_killed(self, overdue: list[TimeLimit], held: list[Receipt]) -> None:
        """Start to settle the messages of a child that was killed because of a time limit.

        The `overdue` tasks fail. The other messages in `held` are requeued without using up an
        attempt, and a task that this happens to repeatedly runs alone. If a request fails, the
        message is redelivered when its lease expires.
        """
        others = set(held) - {limit.receipt for limit in overdue}
        releases = [
            queue.release(*texts, check=False, interrupted=True)
            for queue, texts in self._by_queue(one for one in others if one.started)
        ]
        for work in (*map(self._fail, overdue), *releases, *self._release_unstarted(others)):
            self._settling.spawn(work)

    def _release_unstarted(self, held: Iterable[Receipt]) -> list[Coroutine[Any, Any, Any]]:
        unstarted = self._by_queue(one for one in held if not one.started)
        return [queue.release(*texts, unstarted=True, check=False) for queue, texts in unstarted]

    async def _fail(self, limit: TimeLimit) -> None:
        queue, receipt = self._queues[limit.receipt.queue], limit.receipt.text
        if limit.is_cancelled and limit.is_run:
            await queue.release(receipt, check=False)
            return
        if limit.is_cancelled:
            await queue.ack(receipt, check=False, ending=Ending("cancelled"))
            return
        reason, label = timeout_reason(limit.timeout_s), limit.label(queue.name)
        heartbeats = Heartbeats(Leases(queue))  # The killed child cannot count its attempt.
        heartbeats.finish(
            limit.name.decode(), label.task_id or "", clock_s() - limit.timeout_s,
            "failed" if limit.backoff_s is None else "retried", reason,
        )  # fmt: skip
        self._settling.spawn(heartbeats.end())
        report = self._reporter.report(pid=limit.pid)
        if limit.backoff_s is not None:
            text = "%s of queue %r failed, retry in %.1f s: %s"
            log_task(_log, logging.WARNING, label, text, queue.name, limit.backoff_s, reason)
            await queue.nack(
                receipt, delay=limit.backoff_s, reason=reason, report=report, check=False
            )
            return
        text = "%s is a dead letter of queue %r now: %s"
        log_task(_log, logging.ERROR, label, text, queue.name, reason)
        await queue.reject(receipt, reason=reason, report=report | {"exhausted": True}, check=False)

    async def end(
        self, unfinished: list[Receipt], reason: str, requeued: Container[Receipt] = ()
    ) -> None:
        """Stop extending leases, and requeue the messages that child processes did not finish.

        `unfinished` lists the receipts of those messages. One that has started uses an attempt,
        unless it is in `requeued`.
        """
        self._keeping.cancel()
        await asyncio.wait([self._keeping])
        if unfinished:
            _log.warning("requeueing %d tasks: %s", len(unfinished), reason)
        started = [one for one in unfinished if one.started]
        requests = [
            queue.nack(*texts, reason=reason, report=self._reporter.report(), check=False)
            for queue, texts in self._by_queue(one for one in started if one not in requeued)
        ]
        requests += [
            queue.release(*texts, reason=reason, check=False)
            for queue, texts in self._by_queue(one for one in started if one in requeued)
        ]
        with suppress(TimeoutError):  # their leases expire instead
            async with asyncio.timeout(REQUEUE_S):
                await asyncio.gather(
                    *requests, *self._release_unstarted(unfinished), *self._settling
                )
