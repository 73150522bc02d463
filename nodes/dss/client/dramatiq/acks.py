"""Group commit for the acks of Dramatiq's worker threads.

Each thread still waits until its ack is confirmed, so a crash in its next task cannot cause a
completed one to run again. The acks that accumulate before the consumer's next receive are sent in
one request, just ahead of that receive, and the queue's leader writes both in one log entry.
"""

from __future__ import annotations

import asyncio
import threading
from typing import Final

from dss.client.queues.leases import Leases
from dss.client.queues.messages import Message

LINGER_S: Final = 0.002
"""How long an ack waits for the next receive, and a receive for more free prefetch slots."""
SHARED_WAIT_S: Final = 10.0
"""How long a thread relies on another to send its ack. That thread may have been interrupted."""


class AckBatch:
    """The messages that one request acknowledges.

    Attributes:
        ended: set when the thread that opened the batch has stopped waiting for the request.
        is_confirmed: True if the nodes have confirmed or refused every ack.
    """

    def __init__(self, leases: Leases) -> None:
        self.messages: list[Message] = []
        self.ended = threading.Event()
        self.is_confirmed = False
        self._leases = leases
        self._task: asyncio.Task[None] | None = None

    def start(self) -> asyncio.Task[None]:
        """Send the request, unless that was done before. No message may be added any more."""
        if self._task is None:
            self._task = asyncio.create_task(self._leases.acknowledge(self.messages))
        return self._task

    async def confirm(self) -> None:
        """Send the request if necessary, and wait for its result."""
        await self.start()
        self.is_confirmed = True
