"""Delays the retries of a task while the task is being cancelled.

Celery and Dramatiq retry a task by sending a new message. A short task that retries at once would
outrun a cancellation that follows it from message to message. Every retry passes a queue node, so
the nodes delay it, and the cancellation finds it waiting. This needs nothing from the workers.

A hold is only in memory, and loses no message: if the cancellation is abandoned, the retry is late.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from dss.base.task_formats import RERUN_HEADER
from dss.server.core.queues.commands import MessageWithOptions
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.send.sender import Sender
from dss.server.services.queues.task_views import task_of
from dss.server.services.queues.types import AnyMessage
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

HOLD_S: Final = 10.0
"""How long a hold lasts unless it is renewed. A lookup can wait for heartbeats for half of that."""
RETRY_DELAY_MS: Final = 30_000
"""The delay of a held retry. It exceeds the time limit of a search for the retry."""
HOLDS_MAX: Final = 10_000
"""How many holds a node keeps. It forgets the oldest."""
DRAIN_S: Final = 1.0
"""How long a hold waits for the sends that are in progress."""
_DRAIN_POLL_S: Final = 0.005

HOLD: Final = Method[tuple[str, str], None]("queue.hold_retries", 1_500)
RELEASE: Final = Method[tuple[str, str], None]("queue.release_retries", 400)
"""Both take (queue, task id)."""


class RetryHolds:
    """Places holds on all queue nodes, and applies this node's holds to its sends."""

    def __init__(self, transport: Transport, view: MetadataView, sender: Sender) -> None:
        self._transport = transport
        self._view = view
        self._sender = sender
        self._holds = OrderedDict[tuple[str, str], float]()
        """When each hold expires, by (queue, task id), oldest first."""

    def start(self) -> None:
        HOLD.serve(self._transport, lambda _, task: self._hold_locally(task))
        RELEASE.serve(self._transport, lambda _, task: self._release_locally(task))

    async def hold(self, queue: str, task_id: str) -> None:
        """Place or renew a hold. Afterwards, a search finds each retry that a node has received."""
        task = queue, task_id
        on_peers = HOLD.call_each(self._transport, self._view.queue_nodes, task)
        await asyncio.gather(self._hold_locally(task), on_peers)

    async def release(self, queue: str, task_id: str) -> None:
        """Stop delaying a task's messages, so that its id can be used again."""
        self._release_locally((queue, task_id))
        await RELEASE.call_each(self._transport, self._view.queue_nodes, (queue, task_id))

    async def _hold_locally(self, task: tuple[str, str]) -> None:
        clock = asyncio.get_running_loop().time
        self._holds[task] = clock() + HOLD_S
        self._holds.move_to_end(task)
        if len(self._holds) > HOLDS_MAX:
            self._holds.popitem(last=False)
        # A worker can kill a task whose retry has been received, but is not committed yet.
        in_progress = self._sender.in_progress
        sends = [send for send, queue in in_progress.items() if queue == task[0]]
        deadline_s = clock() + DRAIN_S
        while clock() < deadline_s and not in_progress.keys().isdisjoint(sends):  # noqa: ASYNC110
            await asyncio.sleep(_DRAIN_POLL_S)

    def _release_locally(self, task: tuple[str, str]) -> None:
        self._holds.pop(task, None)

    def apply(self, queue: str, messages: Sequence[AnyMessage]) -> Sequence[AnyMessage]:
        """Delay the messages of the tasks that have a hold.

        Pass the result to the sender without a suspension, or a new hold could miss the send.
        """
        if self._holds and self._has_holds(queue):
            return [self._delayed_if_held(queue, message) for message in messages]
        return messages

    def _has_holds(self, queue: str) -> bool:
        now_s = asyncio.get_running_loop().time()
        while self._holds and next(iter(self._holds.values())) <= now_s:
            self._holds.popitem(last=False)
        return any(name == queue for name, _ in self._holds)

    def _delayed_if_held(self, queue: str, message: AnyMessage) -> AnyMessage:
        content = message.message if isinstance(message, MessageWithOptions) else message
        headers = content.headers or {}
        task = task_of(content.body, content.base64, headers, "")
        if task is None or (queue, task.id) not in self._holds or RERUN_HEADER in headers:
            return message
        return replace(message, delay_ms=max(message.delay_ms, RETRY_DELAY_MS))
