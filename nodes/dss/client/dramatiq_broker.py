"""Dramatiq's broker and consumer. Import them from `dss.dramatiq`.

Delays are the nodes' work, so there are no delay queues, and nothing waits in a worker's memory.
What a worker has received stays leased until it is acknowledged: of a dead worker others get it
within seconds.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from typing import Any, Final, TypeVar
from uuid import uuid4

from dramatiq import Message, Middleware
from dramatiq.broker import Broker, Consumer, MessageProxy
from dramatiq.errors import ConnectionClosed, DecodeError, QueueJoinTimeout, QueueNotFound
from dramatiq.worker import WorkerThread

from dss.base.errors import Indeterminate, NotFound
from dss.client import Client, sync
from dss.client import messages as dss_messages
from dss.client.consumer import reason_of
from dss.client.errors import REPEATABLE
from dss.client.leases import Leases, patiently
from dss.client.queues import Queue

HELD: Final = ("ready", "leased", "delayed", "behind")
"""In `stats`: what is still to be done."""

T = TypeVar("T")


class DssBroker(Broker):
    """Give it to `dramatiq.set_broker`.

    Args:
        client: of `dss.client.sync`; default: `sync.connect()`.
        middleware: as every Dramatiq broker takes it.
    """

    def __init__(
        self, client: sync.Client | None = None, *, middleware: list[Middleware] | None = None
    ) -> None:
        super().__init__(middleware=middleware)
        self.client = client or sync.connect(name="dramatiq")
        self.queues: set[str] = set()
        self._own_client = client is None
        self._leases: dict[str, Leases] = {}
        """By queue. A consumer that is made anew goes on with what the one before has received."""

    def close(self) -> None:
        """Hand back what is not done, and disconnect, unless the client is somebody else's."""

        async def hand_back(_: Client) -> None:
            for leases in self._leases.values():
                await leases.end()

        self.client.run(hand_back)
        self._leases = {}
        if self._own_client:
            self.client.close()

    def declare_queue(self, queue_name: str) -> None:
        """Nodes are not asked before the queue is used."""
        if queue_name not in self.queues:
            self.emit_before("declare_queue", queue_name)
            self.queues.add(queue_name)
            self.emit_after("declare_queue", queue_name)

    def get_declared_queues(self) -> set[str]:
        """Their names."""
        return set(self.queues)

    def enqueue(self, message: Message[Any], *, delay: int | None = None) -> Message[Any]:
        """Send it; `delay` is in milliseconds, up to a year.

        Raises:
            ConnectionClosed: no node answers. A worker waits for them instead, since Dramatiq would
                forget the retry that it sends.
        """
        self.emit_before("enqueue", message, delay)

        async def send(queue: Queue) -> None:
            body, headers = message.encode(), {"actor": message.actor_name}
            ask = partial(
                queue.send, body, delay=(delay or 0) / 1_000, headers=headers, dedup_id=once
            )
            await (patiently(queue, ask) if in_worker else ask())

        once = uuid4().hex  # a repeat after a lost answer adds nothing
        in_worker = isinstance(threading.current_thread(), WorkerThread)
        self.ask(message.queue_name, send)
        self.emit_after("enqueue", message, delay)
        return message

    def consume(self, queue_name: str, prefetch: int = 1, timeout: int = 5_000) -> Consumer:
        """Its messages, up to `prefetch` at a time; None after `timeout` ms without one."""
        if queue_name not in self.queues:
            raise QueueNotFound(queue_name)

        async def begin(queue: Queue) -> Leases:
            await queue.create()
            leases = Leases(queue)
            leases.begin()
            return leases

        if queue_name not in self._leases:
            self._leases[queue_name] = self.ask(queue_name, begin)
        return _Consumer(self, queue_name, self._leases[queue_name], prefetch, timeout / 1_000)

    def flush(self, queue_name: str) -> None:
        """Delete its messages and dead letters; what a worker has received stays."""

        async def empty(queue: Queue) -> None:
            await queue.purge()
            await queue.drop_dead()

        self.ask(queue_name, empty)

    def flush_all(self) -> None:
        """`flush` all that are declared."""
        for queue_name in self.queues:
            self.flush(queue_name)

    def join(self, queue_name: str, *, interval: int = 100, timeout: int | None = None) -> None:
        """Wait until all its messages are done, those with a delay, too.

        Raises:
            QueueJoinTimeout: after `timeout` ms.
        """
        end_s = float("inf") if timeout is None else time.monotonic() + timeout / 1_000
        empty = 0
        while empty < 2:  # what moves from one partition to another can be missed once
            stats = self.ask(queue_name, Queue.stats)
            empty = 0 if any(stats[state] for state in HELD) else empty + 1
            if not empty:
                if time.monotonic() >= end_s:
                    raise QueueJoinTimeout(queue_name)
                time.sleep(interval / 1_000)

    def ask(self, queue_name: str, work: Callable[[Queue], Coroutine[Any, Any, T]]) -> T:
        """What `work(queue)` comes to; a queue that is not there is made first."""

        async def made(client: Client) -> T:
            queue = client.queue(queue_name)
            try:
                return await work(queue)
            except NotFound:
                await queue.create()
                return await work(queue)

        try:
            return self.client.run(made)
        except (Indeterminate, *REPEATABLE) as error:
            raise ConnectionClosed(str(error)) from error


class _Received(MessageProxy):
    def __init__(self, received: dss_messages.Message) -> None:
        super().__init__(Message.decode(received.data))
        self.received = received


class _Consumer(Consumer):
    """Dramatiq asks for the next message in one thread, and settles them in others."""

    def __init__(
        self, broker: DssBroker, queue_name: str, leases: Leases, prefetch: int, timeout_s: float
    ) -> None:
        self._broker = broker
        self._queue_name = queue_name
        self._leases = leases
        self._prefetch = prefetch
        self._timeout_s = timeout_s
        self._waiting: deque[dss_messages.Message] = deque()
        self._under_way: set[str] = set()
        """Receipts of what Dramatiq has."""
        self._settled = threading.Condition()

    def __next__(self) -> MessageProxy | None:
        if not self._waiting:
            with self._settled:
                if not self._settled.wait_for(self._has_room, self._timeout_s):
                    return None
                room = self._prefetch - len(self._under_way)
            receive = partial(self._leases.receive, room, self._timeout_s)
            self._waiting.extend(self._broker.ask(self._queue_name, lambda _: receive()))
            if not self._waiting:
                return None
        received = self._waiting.popleft()
        try:
            message = _Received(received)
        except DecodeError as error:
            reason = f"no message of Dramatiq: {reason_of(error.error)}"
            self._settle(received, lambda queue: partial(queue.reject, reason=reason))
            return None
        with self._settled:
            self._under_way.add(received.receipt)
        return message

    def _has_room(self) -> bool:
        return len(self._under_way) < self._prefetch

    def ack(self, message: MessageProxy) -> None:
        """It is done. A message that no consumer gave out has no lease, and nothing happens."""
        if hasattr(message, "received"):
            self._settle(message.received, lambda queue: queue.ack)

    def nack(self, message: MessageProxy) -> None:
        """It is a dead letter, with the actor's exception as its reason; else as `ack`."""
        if not hasattr(message, "received"):
            return
        error = message._exception
        reason = "it was rejected" if error is None else reason_of(error)
        self._settle(message.received, lambda queue: partial(queue.reject, reason=reason))

    def _settle(
        self, received: dss_messages.Message, how: Callable[[Queue], Callable[..., Any]]
    ) -> None:
        async def settle(queue: Queue) -> None:
            await self._leases.settle(how(queue), received)

        self._broker.ask(self._queue_name, settle)
        self._ended([received])

    def requeue(self, messages: Iterable[Any]) -> None:
        """Others may have these, which no actor has begun with."""
        received = [message.received for message in messages if hasattr(message, "received")]
        self._broker.ask(self._queue_name, lambda _: self._leases.release(*received))
        self._ended(received)

    def _ended(self, received: Iterable[dss_messages.Message]) -> None:
        with self._settled:
            self._under_way -= {one.receipt for one in received}
            self._settled.notify_all()

    def close(self) -> None:
        """What Dramatiq has not seen yet goes back."""
        waiting, self._waiting = self._waiting, deque()
        self._broker.ask(self._queue_name, lambda _: self._leases.release(*waiting))
