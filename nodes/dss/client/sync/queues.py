"""Queues of `dss.client.sync`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import Any

from dss.client.queues import queue as queues
from dss.client.queues.batches import Result
from dss.client.queues.messages import DeadLetter, Message, PeekedMessage
from dss.client.queues.new_messages import NewMessage, listed
from dss.client.queues.queue import LEASE_S
from dss.client.sync.loop_thread import Wrapper
from dss.client.sync.worker import Consumer


class Queue(Wrapper[queues.Queue]):
    """See `dss.client.Queue`.

    Example:
        client.queue("mails").send("hello", key="a")
        client.queue("mails").ack(*client.queue("mails").receive(10, wait=1))
    """

    @property
    def name(self) -> str:
        """The queue's."""
        return self._inner.name

    def send(
        self,
        body: Any,
        *,
        key: str | None = None,
        delay: float = 0.0,
        at: datetime | float | None = None,
        ttl: float | None = None,
        priority: int = 0,
        dedup_id: str | None = None,
        headers: dict[str, str] | None = None,
        **more: Any,
    ) -> str:
        """Send one message; its id."""
        return self._loop.run(
            self._inner.send(
                body, key=key, delay=delay, at=at, ttl=ttl, priority=priority, dedup_id=dedup_id,
                headers=headers, **more,
            )
        )  # fmt: skip

    def send_many(
        self, messages: Iterable[NewMessage | Any], *, check: bool = True
    ) -> list[Result]:
        """Send any number, each a body or a `NewMessage`; a result for each, with its id."""
        return self._loop.run(self._inner.send_many(listed(messages), check=check))

    def withdraw(self, *ids: Message | str, check: bool = True) -> list[Result]:
        """Take back what was sent, unless somebody has it or had it."""
        return self._loop.run(self._inner.withdraw(*ids, check=check))

    def receive(
        self, max: int = 1, *, wait: float | None = 0.0, visibility: float | None = None
    ) -> list[Message]:
        """Up to `max` messages; waits up to `wait` seconds for the first. Ctrl-C takes none."""
        queue = self._inner
        receive = queue.receive(max, wait=wait, visibility=visibility)
        return self._loop.run(receive, undo=lambda messages: queue.release(*messages))

    def consume(self, prefetch: int = 32, *, idle: float | None = None) -> Consumer:
        """`for message in queue.consume()`: leased while you work on it, then acknowledged."""
        return Consumer(self._loop, self._inner.consume(prefetch, idle=idle))

    def ack(self, *messages: Message | str, check: bool = True) -> list[Result]:
        """Done with these messages, for good."""
        return self._loop.run(self._inner.ack(*messages, check=check))

    def nack(
        self, *messages: Message | str, delay: float = 0.0, reason: str = "", check: bool = True
    ) -> list[Result]:
        """A try failed: deliver these again after `delay` seconds, unless it was the last."""
        reason = str(reason or "")  # an exception's `__str__` is the caller's code
        return self._loop.run(self._inner.nack(*messages, delay=delay, reason=reason, check=check))

    def reject(
        self, *messages: Message | str, reason: str = "", check: bool = True
    ) -> list[Result]:
        """These are dead letters now, whatever tries they have left."""
        return self._loop.run(self._inner.reject(*messages, reason=str(reason or ""), check=check))

    def release(self, *messages: Message | str, check: bool = True) -> list[Result]:
        """Give these back, not begun with: others get them at once, and it is no try."""
        return self._loop.run(self._inner.release(*messages, check=check))

    def extend(
        self, *messages: Message | str, visibility: float = LEASE_S, check: bool = True
    ) -> list[Result]:
        """The leases of these end `visibility` seconds from now, sooner or later than before."""
        return self._loop.run(self._inner.extend(*messages, visibility=visibility, check=check))

    def create(self, **settings: Any) -> None:
        """Make the queue, or change settings of it; those that are not named stay as they are."""
        self._loop.run(self._inner.create(**settings))

    def settings(self) -> dict[str, Any]:
        """All of them, by their names at the nodes."""
        return self._loop.run(self._inner.settings())

    def pause(self) -> None:
        """Deliver nothing until `resume`; sends and acknowledgements go on."""
        self._loop.run(self._inner.pause())

    def resume(self) -> None:
        """Deliver again."""
        self._loop.run(self._inner.resume())

    def stats(self) -> dict[str, Any]:
        """How many messages are `ready`, `leased`, `delayed`, `dead`, and what was done so far."""
        return self._loop.run(self._inner.stats())

    def peek(self, limit: int = 10, *, newest: bool = False) -> list[PeekedMessage]:
        """Look at the oldest messages, or the newest; none is taken."""
        return self._loop.run(self._inner.peek(limit, newest=newest))

    def purge(self) -> int:
        """Delete all that nobody has; how many."""
        return self._loop.run(self._inner.purge())

    def delete(self) -> bool:
        """Delete the queue and all that is in it; False when there was none."""
        return self._loop.run(self._inner.delete())

    def dead_letters(self) -> Iterator[DeadLetter]:
        """All of them, read a page at a time."""
        yield from self._loop.iterate(self._inner.dead_letters())

    def redrive(
        self, letters: Iterable[DeadLetter | str] | None = None, *, to: str | None = None
    ) -> int:
        """Send dead letters (or ids) again, all unless some are named; how many were."""
        return self._loop.run(self._inner.redrive(_listed(letters), to=to))

    def drop_dead(self, letters: Iterable[DeadLetter | str] | None = None) -> int:
        """Delete dead letters (or ids), all unless some are named; how many were."""
        return self._loop.run(self._inner.drop_dead(_listed(letters)))


def _listed(letters: Iterable[DeadLetter | str] | None) -> list[DeadLetter | str] | None:
    """Consume the iterable in the caller's thread: it may be `dead_letters()` of this client."""
    if letters is None:
        return None
    return [letters] if isinstance(letters, DeadLetter | str) else list(letters)
