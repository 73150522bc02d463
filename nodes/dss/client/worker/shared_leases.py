"""Lets the parent process extend the message leases of its worker child processes.

A task that holds the GIL stops every thread of its child process, including the thread that extends
leases. Each child therefore publishes its messages' receipts in shared memory, which needs no
system call per task. The parent polls that memory, and extends a message's lease if its receipt is
present in two consecutive polls.
"""

from __future__ import annotations

import asyncio
import logging
import mmap
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from dss.client.queues.leases import POSTPONED_MAX, ROUNDS, Leases
from dss.client.queues.messages import Message
from dss.client.queues.queue import Queue

SLOT_BYTES: Final = 64
"""The size of one entry in the shared-memory table of message receipts. A receipt is three decimal
numbers of at most 20 digits, with two separators.
"""
REQUEUE_S: Final = 3.0
"""How long the parent tries to requeue the tasks of stopped children before it exits."""

_log = logging.getLogger("dss.worker")


class ReceiptTable:
    """A shared-memory table of the receipts of the messages that one child process holds.

    Create it before the fork. Only the child writes to it, and the parent reads it. An entry that
    was freed is filled with spaces, and one that was never used with zero bytes.
    """

    def __init__(self, concurrency: int) -> None:
        self._memory = mmap.mmap(-1, (concurrency + POSTPONED_MAX + 1) * SLOT_BYTES)
        self._offsets: dict[str, int] = {}
        self._free: list[int] = []

    def add(self, receipt: str) -> None:
        offset = self._free.pop() if self._free else len(self._offsets) * SLOT_BYTES
        self._offsets[receipt] = offset
        self._write(offset, receipt)

    def discard(self, receipt: str) -> None:
        if receipt in self._offsets:
            self._free.append(self._offsets.pop(receipt))
            self._write(self._free[-1], "")

    def _write(self, offset: int, receipt: str) -> None:
        self._memory[offset : offset + SLOT_BYTES] = receipt.encode().ljust(SLOT_BYTES)

    def read(self) -> list[str]:
        """Return the receipts. A receipt may be garbled if the child process is writing it now."""
        return self._memory[: self._memory.find(b"\0", 0)].decode().split()


class SharedLeases(Leases):
    """A child process's message leases, which the parent process can also extend.

    The child publishes the messages' receipts in shared memory.
    """

    def __init__(self, queue: Queue, seconds: float, table: ReceiptTable) -> None:
        super().__init__(queue, seconds)
        self._table = table

    async def receive(self, max: int, wait: float | None) -> list[Message]:
        messages = await super().receive(max, wait)
        for message in messages:
            self._table.add(message.receipt)
        return messages

    def drop(self, *messages: Message) -> None:
        super().drop(*messages)
        for message in messages:
            self._table.discard(message.receipt)


class LeaseKeeper:
    """Runs in the parent process, and extends the leases of the messages that its children hold.

    Create and use it on the client's event loop.

    Args:
        receipts: returns the message receipts of the children that are alive.
    """

    def __init__(self, queue: Queue, seconds: float, receipts: Callable[[], Iterable[str]]) -> None:
        self._queue = queue
        self._seconds = seconds
        self._receipts = receipts
        self._keeping = asyncio.create_task(self._keep(), name="dss-child-leases")

    async def _keep(self) -> None:
        earlier: set[str] = set()
        while True:
            await asyncio.sleep(self._seconds / (2 * ROUNDS))
            receipts = set(self._receipts())
            # Requiring two sightings filters out garbled receipts and short tasks.
            lasting, earlier = receipts & earlier, receipts
            if lasting:  # the child logs failures when its own extension fails
                await self._queue.extend(*lasting, visibility=self._seconds, check=False)

    async def end(self, unfinished: list[str], reason: str) -> None:
        """Stop extending leases, and nack the messages that child processes did not finish.

        `unfinished` lists the receipts of those messages.
        """
        self._keeping.cancel()
        await asyncio.wait([self._keeping])
        if unfinished:
            _log.warning("requeueing %d tasks: %s", len(unfinished), reason)
            with suppress(TimeoutError):  # their leases expire instead
                async with asyncio.timeout(REQUEUE_S):
                    await self._queue.nack(*unfinished, reason=reason, check=False)
