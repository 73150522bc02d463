"""Group commit for the acks of Dramatiq's worker threads.

The acks that accumulate before the consumer's next receive are sent in one request, just ahead of
that receive, and the queue's leader writes both in one log entry. The worker threads continue once
that request is in the socket, so their next tasks run while the nodes commit it. A node executes
the acks even if the client has disconnected, so a crash in the next task cannot cause a completed
task to run again. Acks that are sent without a receive wait for the node's response.
"""

import asyncio
import threading
from typing import Final

from dss.client.queues.messages import Message
from dss.client.queues.subscription import Request, Subscription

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

    def __init__(self, subscription: Subscription) -> None:
        self.messages: list[Message] = []
        self.ended = threading.Event()
        self.is_sent = False
        self._subscription = subscription
        self._request: Request | None = None

    def start(self) -> Request:
        """Send the request, unless that was done before. No message may be added any more."""
        if self._request is None:
            self._request = self._subscription.ack(*self.messages)
            self._subscription.wake()
        return self._request

    async def send(self, *, with_receive: bool) -> None:
        """Send the request if necessary, and wait until it has left with a receive or is done."""
        request = self.start()
        if not (with_receive and await self._subscription.flush()):
            await asyncio.wait([request])
        self.is_sent = not request.cancelled()
