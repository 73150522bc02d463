"""Group commit for the acks of Dramatiq's worker threads.

The acks that accumulate before the consumer's next receive are sent in one request, just ahead of
that receive, and the queue's leader writes both in one log entry. The worker threads continue once
that request is in the socket, so their next tasks run while the nodes commit it. A node executes
the acks even if the client has disconnected, so a crash in the next task cannot cause a completed
task to run again. Acks that are sent without a receive wait for the node's response.
"""

from __future__ import annotations

import asyncio
import threading
from typing import Final

from dss.client.queues.leases import Leases
from dss.client.queues.messages import Message

LINGER_S: Final = 0.002
"""How long an ack waits for the next receive, and a receive for more free prefetch slots."""
BACKLOG_LINGER_S: Final = 0.02
"""How long an ack waits while a receive is in flight that will probably return messages at once."""
SHARED_WAIT_S: Final = 10.0
"""How long a thread relies on another to send its ack. That thread may have been interrupted."""


class AckBatch:
    """The messages that one request acknowledges.

    Attributes:
        ended: set when the thread that opened the batch has stopped waiting for the request.
        is_sent: True if the request is on its way. It is then retried in the background if needed.
    """

    def __init__(self, leases: Leases) -> None:
        self.messages: list[Message] = []
        self.ended = threading.Event()
        self.is_sent = False
        self._leases = leases
        self._task: asyncio.Task[None] | None = None
        self._sent = asyncio.Event()

    def start(self) -> asyncio.Task[None]:
        """Send the request, unless that was done before. No message may be added any more."""
        if self._task is None:
            self._task = asyncio.create_task(self._leases.acknowledge(self.messages))
            self._task.add_done_callback(lambda _: self._sent.set())
        return self._task

    async def start_before_receive(self) -> asyncio.Task[None]:
        """Queue the request, so that it shares a message with the caller's next request."""
        task = self.start()
        await asyncio.sleep(0)  # The task queues the request, and the stream schedules its flush.
        asyncio.get_running_loop().call_soon(self._check_written)
        return task

    def _check_written(self) -> None:
        if self._leases.queue._is_flushed():
            self._sent.set()

    async def send(self) -> None:
        """Send the request if necessary, and wait until it has left with a receive or is done."""
        task = self.start()
        await self._sent.wait()
        if task.done():
            task.result()
        self.is_sent = True
