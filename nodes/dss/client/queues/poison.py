"""Detects messages that may have crashed a worker, so that each of them can run alone.

When a worker crashes, every message that it was running uses up one delivery attempt. The leases
of those messages expire together, so the messages are redelivered together. One poison message
would thus crash each worker that receives the batch, until all messages in the batch are dead
letters.

Running every redelivered message alone would make the worker process one message at a time whenever
a dependency is down. A message is therefore suspected only if its last attempts were interrupted.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final

from dss.client.clock import clock_s
from dss.client.queues.leases import Leases
from dss.client.queues.messages import Message
from dss.client.queues.task_logs import label_of, log_task

ALONE_FROM_ATTEMPT: Final = 3
"""From this delivery attempt on, a message that may have crashed a worker runs with no other task.
A single crash is usually not caused by a message, so a second attempt still runs alongside other
tasks, unless it is the message's last attempt.
"""
ALONE_FROM_LOST_LEASES: Final = 5
"""A message that has lost this many leases before it started may crash workers that only decode it.
The neighbours of a message that crashes its worker while it runs lose fewer.
"""
DRAIN_S: Final = 60.0
"""How long a suspected poison message waits for the running tasks to finish, so that it can run
alone. The wait is limited because a running task may depend on one that has not started.
"""
ALONE_S: Final = 300.0
"""How long a suspected poison message that runs alone keeps other tasks from starting. The time is
limited because the message's task may be waiting for one of those other tasks.
"""
POLL_S: Final = 0.02
"""How often a consumer checks whether a suspected poison message may start, or has ended."""

_log = logging.getLogger("dss.worker")


class Isolation:
    """Lets a message run with no other message in progress in any queue of one worker."""

    def __init__(self, in_progress: Callable[[], int]) -> None:
        self._in_progress = in_progress
        self._suspect: tuple[Leases, str] | None = None
        self._drained_by_s = self._until_s = 0.0

    @property
    def is_active(self) -> bool:
        """True while a message waits to run alone or runs alone, so that no other may start."""
        if self._suspect is not None:
            leases, receipt = self._suspect
            if clock_s() >= self._until_s or not leases.unsettled([receipt]):
                self._suspect = None
        return self._suspect is not None

    def begin(self, leases: Leases, message: Message) -> None:
        """Keep other messages from starting, until `message` has an outcome."""
        label = label_of(leases.queue.name, message)
        log_task(_log, logging.INFO, label, "%s runs alone, because it may have crashed a worker")
        self._suspect = leases, message.receipt
        self._drained_by_s = clock_s() + DRAIN_S
        self._until_s = self._drained_by_s + ALONE_S

    async def drained(self, timeout_s: float) -> bool:
        """Wait until the suspect may start. Return False on timeout."""
        if not await _until(self._is_drained, timeout_s):
            return False
        self._until_s = clock_s() + ALONE_S
        return True

    def _is_drained(self) -> bool:
        return self._in_progress() <= 1 or not self.is_active or clock_s() >= self._drained_by_s

    async def ended(self, timeout_s: float) -> bool:
        """Wait until other messages may start. Return False on timeout."""
        return await _until(lambda: not self.is_active, timeout_s)


async def _until(condition: Callable[[], bool], timeout_s: float) -> bool:
    end_s = clock_s() + timeout_s
    while not condition():
        if clock_s() >= end_s:
            return False
        await asyncio.sleep(POLL_S)
    return True


def _is_suspect(message: Message, allowed: int) -> bool:
    """Return True if the history of a provisionally leased message says that it must run alone."""
    needed = 1 if 1 < message.tries == allowed else ALONE_FROM_ATTEMPT - 1
    is_often_lost = (message.lost_leases or 0) >= ALONE_FROM_LOST_LEASES
    return message.tries <= allowed and (message.interruptions >= needed or is_often_lost)


def first_suspect(
    messages: Sequence[Message], attempts_of: Callable[[Message], int]
) -> Message | None:
    """Return the first message that may have crashed a worker and so must run alone, or None.

    Args:
        attempts_of: returns how many delivery attempts a message is allowed.
    """
    for message in messages:
        if message.deliveries > 1 and _is_suspect(message, attempts_of(message)):
            return message
    return None
