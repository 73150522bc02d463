"""The messages of one queue that somebody works on: leased for as long as it takes, and no longer.

Leases are short and are extended, all by one request. So a process that dies loses its messages to
others within seconds, and a job may take hours.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from dss.base.errors import DssError, Indeterminate
from dss.client.batches import Result
from dss.client.clock import clock_s
from dss.client.errors import REPEATABLE
from dss.client.messages import Message

if TYPE_CHECKING:
    from dss.client.queues import Queue

LEASE_S: Final = 15.0
"""How soon others get what a dead process had. It also bounds for how long an event loop may stand
still before it loses what it has: two thirds of this."""
ROUNDS: Final = 3
"""Extensions in each lease: one may be lost on its way. So long before its end a lease counts as
over, since it began before its message was here."""
OUTAGE_S: Final = 1.0
"""Between two tries while no node answers."""

_OUTAGE: Final = (Indeterminate, *REPEATABLE)
"""Errors that pass by themselves."""

T = TypeVar("T")

_log = logging.getLogger("dss.client")


async def patiently(queue: Queue, ask: Callable[[], Awaitable[T]]) -> T:
    """Its answer, however long the queue's nodes are away."""
    while True:
        try:
            return await ask()
        except _OUTAGE as error:
            await _wait_out(queue, error)


async def _wait_out(queue: Queue, outage: DssError) -> None:
    _log.warning("queue %r: waiting for its nodes: %s", queue.name, outage)
    await asyncio.sleep(OUTAGE_S)


class Leases:
    """Between `begin` and `end`, what was received stays leased.

    The end settles what still waits for that, and releases the rest.

    Args:
        queue: where the messages come from.
    """

    def __init__(self, queue: Queue) -> None:
        self.seconds = LEASE_S
        self._queue = queue
        self._held: dict[str, Message] = {}
        self._sure_s = self.seconds * (1 - 1 / ROUNDS)
        self._until_s: dict[str, float] = {}
        """By receipt: before this a lease does not end by itself."""
        self._settling: dict[str, Callable[[Message], Awaitable[Any]]] = {}
        """By receipt, what its node has yet to be told."""
        self._keeping: asyncio.Task[None] | None = None

    def begin(self) -> None:
        """Extend from now on what is added."""
        self._keeping = asyncio.create_task(self._keep(), name="dss-leases")

    async def end(self) -> None:
        """Say once more what no node has answered; others may have at once what is left."""
        if self._keeping is not None:
            self._keeping.cancel()
            await asyncio.wait([self._keeping])
        held = self._held
        late = [(held[receipt], ask(held[receipt])) for receipt, ask in self._settling.items()]
        rest = [one for one in self._held.values() if not self.settles(one)]
        await asyncio.gather(self.release(*rest), *[self._settled(*each) for each in late])

    async def receive(self, max: int, wait: float | None) -> list[Message]:
        """As `Queue.receive`. With `wait=None` it waits until nodes answer again, too."""
        ask = partial(self._queue.receive, max, wait=wait, visibility=self.seconds)
        messages = await (patiently(self._queue, ask) if wait is None else ask())
        until_s = clock_s() + self._sure_s
        for message in messages:
            self._held[message.receipt] = message
            self._until_s[message.receipt] = until_s
        return messages

    def surely_has(self, message: Message, now_s: float) -> bool:
        """`has`, as far as it is known without asking."""
        return now_s < self._until_s.get(message.receipt, 0.0)

    async def has(self, message: Message) -> bool:
        """Whether nobody else can have it yet. Ask before work on it begins.

        Raises:
            DssError: the queue is gone, or its nodes refuse this client.
        """
        while message.receipt in self._held:
            if self.surely_has(message, clock_s()):
                return True
            refused = await self._extend()  # this process, or all nodes, stood still
            error = refused.get(message.receipt)
            if error is not None:
                if not isinstance(error, _OUTAGE):
                    raise error
                await asyncio.sleep(OUTAGE_S)
        return False

    def drop(self, *messages: Message) -> None:
        """Let these go: they were acknowledged or given back."""
        for message in messages:
            self._held.pop(message.receipt, None)
            self._until_s.pop(message.receipt, None)
            self._settling.pop(message.receipt, None)

    async def release(self, *messages: Message) -> None:
        """Others may have these at once, and it is no try."""
        self.drop(*messages)
        if not messages:
            return
        refused = _refused(await self._queue.release(*messages, check=False))
        if refused:
            _log.warning(
                "%d messages of queue %r not handed back, so others get them in %g s: %s",
                len(refused), self._queue.name, self.seconds, next(iter(refused.values())),
            )  # fmt: skip

    async def settle(
        self, settle: Callable[..., Awaitable[Any]], message: Message, **more: Any
    ) -> None:
        """Acknowledge, nack or reject it; as long as no node answers, it stays leased.

        Who is cancelled leaves the last try to `end`.
        """
        if message.receipt in self._held:
            ask = self._settling[message.receipt] = partial(settle, **more)
            await self._settled(message, patiently(self._queue, partial(ask, message)))

    async def acknowledge(self, messages: Sequence[Message]) -> None:
        """As `settle` with `ack`, of many by one request."""
        while held := {one.receipt: one for one in messages if one.receipt in self._held}:
            self._settling.update(dict.fromkeys(held, self._queue.ack))
            results = await self._queue.ack(*held.values(), check=False)
            self.drop(*[result.item for result in results if result.error is None])
            away = None
            for result in results:
                if result.error is None:
                    continue
                if isinstance(result.error, _OUTAGE):
                    away = result.error
                else:
                    self._was_refused(result.item, result.error)
            if away is None:
                return
            await _wait_out(self._queue, away)

    def settles(self, message: Message) -> bool:
        """Whether work on it has ended, and its node has yet to say so."""
        return message.receipt in self._settling

    async def _settled(self, message: Message, answer: Awaitable[Any]) -> None:
        try:
            await answer
        except DssError as error:
            self._was_refused(message, error)
        else:
            self.drop(message)

    def _was_refused(self, message: Message, error: DssError) -> None:
        if _is_over(error):
            self._let_go([message])
            return
        _log.error("message %s of queue %r comes again: %s", message.id, self._queue.name, error)
        self.drop(message)

    def _let_go(self, messages: Sequence[Message]) -> None:
        """A node says that these are not leased to this process any more.

        Before its lease can have ended, the program has settled a message itself, which is fine.
        """
        now_s = clock_s()
        lost = [each for each in messages if self._until_s.get(each.receipt, now_s + 1) <= now_s]
        self.drop(*messages)
        if lost:
            _log.warning(
                "%d messages of queue %r are somebody else's now, such as %s: this process did not "
                "extend their leases for %g s. If its code blocks the event loop, send that to a "
                "thread: await asyncio.to_thread(…)",
                len(lost), self._queue.name, lost[0].id, self.seconds,
            )  # fmt: skip

    async def _keep(self) -> None:
        while True:
            began_s = clock_s()
            if self._held:
                await self._extend()
            await asyncio.sleep(max(0.0, began_s + self.seconds / ROUNDS - clock_s()))

    async def _extend(self) -> dict[str, DssError]:
        """All of them, from now on; why not, by receipt."""
        until_s = clock_s() + self._sure_s
        held = list(self._held.values())
        results = await self._queue.extend(*held, visibility=self.seconds, check=False)
        for result in results:
            if result.ok and result.item.receipt in self._held:
                self._until_s[result.item.receipt] = until_s
        self._let_go([result.item for result in results if _is_over(result.error)])
        refused = _refused(results)
        if refused:
            _log.warning(
                "%d leases of queue %r not extended: %s",
                len(refused), self._queue.name, next(iter(refused.values())),
            )  # fmt: skip
        return refused


def _refused(results: Iterable[Result]) -> dict[str, DssError]:
    """Why, by receipt; without those that were settled or are somebody else's."""
    return {
        result.item.receipt: result.error
        for result in results
        if result.error is not None and not _is_over(result.error)
    }


def _is_over(error: DssError | None) -> bool:
    return error is not None and error.code == "stale_receipt"
