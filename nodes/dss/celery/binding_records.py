"""Keeps a copy of the durable bindings on the queue nodes, so that it lasts as long as the queues.

Each binding is one message in a paused queue, which clients only peek at.
"""

from collections.abc import Callable, Set
from contextlib import suppress
from typing import Final

import msgspec

from dss.base.errors import NotFound
from dss.base.limits import LIST_ITEMS_MAX
from dss.client.queues.messages import peeked_of
from dss.client.queues.queue import Queue, requests_of

CELERY_BINDINGS_MAX: Final = 10_000
"""The recorded bindings of one Celery namespace. A client reads them all to rebuild an exchange."""


class Records[T]:
    """A set of structs of the type `kind`. Clients that add one at the same time each store it."""

    def __init__(self, queue: Queue, kind: type[T]) -> None:
        self._queue = queue
        self._kind = kind

    async def read(self) -> dict[str, T]:
        """Return the records by message id."""
        found: dict[str, T] = {}
        args = {"limit": LIST_ITEMS_MAX}
        with suppress(NotFound):
            while True:
                page = await requests_of(self._queue).call("peek", args)
                for message in map(peeked_of, page["items"]):
                    with suppress(msgspec.ValidationError):
                        found[message.id] = msgspec.convert(message.body, self._kind)
                if page.get("next") is None:
                    break
                args["cursor"] = page["next"]
        return found

    async def add(self, records: Set[T]) -> None:
        """Store the records that are missing."""
        stored = await self.read()
        if not stored:
            await self._queue.create(paused=True, max_length=CELERY_BINDINGS_MAX)
        if missing := records - set(stored.values()):
            await self._queue.send_many([msgspec.to_builtins(one) for one in missing])

    async def remove(self, matches: Callable[[T], bool]) -> None:
        """Delete the matching records."""
        for message_id, record in (await self.read()).items():
            if matches(record):
                with suppress(NotFound):
                    await self._queue.withdraw(message_id)
