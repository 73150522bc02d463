"""Detects messages that may have crashed a worker, so that each of them can run alone.

When a worker crashes, every message that it was running uses up one delivery attempt. The leases
of those messages expire together, so the messages are redelivered together. One poison message
would thus crash each worker that receives the batch, until all messages in the batch are dead
letters.

Running every redelivered message alone would make the worker process one message at a time whenever
a dependency is down. A message is therefore suspected only if its last attempts were interrupted.
Below feature level 5, messages do not record that. The evidence is then a recent change in the
queue's count of expired leases.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from dss.base.errors import DssError
from dss.base.limits import BATCH_ITEMS_MAX
from dss.client.clock import clock_s
from dss.client.queues.leases import Leases
from dss.client.queues.messages import Message
from dss.client.queues.requests import QueueRequests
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
SUSPICION_S: Final = 60.0
"""How long redelivered messages are suspected of crashing a worker, after this process has noticed
that a lease in the queue expired.
"""
SAMPLE_S: Final = 1.0
"""How long a sample of the queue's statistics is reused."""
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


class PoisonDetector:
    """Selects the messages of a queue that may have crashed a worker, and so must run alone."""

    def __init__(self, queue: QueueRequests) -> None:
        self._queue = queue
        self._expired = 0
        self._sampled_s = -math.inf
        self._suspicious_until_s = -math.inf
        self._postponed: deque[str] = deque(maxlen=BATCH_ITEMS_MAX)
        """Ids of suspected poison messages that were requeued because another one was chosen to run
        alone first. They stay suspect until they have run.
        """

    async def crashed_recently(self, *, fresh: bool = False) -> bool:
        """Return True if a consumer of the queue may have crashed recently.

        The evidence of a crash is a change in the queue's count of expired message leases.

        Args:
            fresh: fetch that count again, even if a recent check showed no change.
        """
        now_s = clock_s()
        if now_s >= self._suspicious_until_s and (fresh or now_s >= self._sampled_s + SAMPLE_S):
            try:
                expired = (await self._queue.stats())["expired"]
            except DssError:
                return True
            self._sampled_s = now_s
            if expired != self._expired:
                self._expired = expired
                self._suspicious_until_s = now_s + SUSPICION_S
        return now_s < self._suspicious_until_s

    async def select(
        self, messages: Sequence[Message], attempts_of: Callable[[Message], int]
    ) -> Message | None:
        """Return a message that may have crashed a worker and so must run alone, or None.

        If one is returned, the caller requeues the other messages.

        Args:
            attempts_of: returns how many delivery attempts a message is allowed.
        """
        suspects, last_attempt = [], False
        for message in messages:
            if message.lost_leases is not None:
                if message.deliveries > 1 and _is_suspect(message, attempts_of(message)):
                    return message
            # Without a token the nodes are too old for releases: each would count as an attempt.
            elif message.tries > 1 and message.token is not None:
                allowed = attempts_of(message)
                if min(ALONE_FROM_ATTEMPT, allowed) <= message.tries <= allowed:
                    suspects.append(message)
                    last_attempt |= message.tries == allowed
        if suspects and not await self.crashed_recently(fresh=last_attempt):
            suspects = [one for one in suspects if one.id in self._postponed]
        if not suspects:
            return None
        selected, *others = suspects
        if selected.id in self._postponed:
            self._postponed.remove(selected.id)
        self._postponed.extend([one.id for one in others if one.id not in self._postponed])
        return selected
