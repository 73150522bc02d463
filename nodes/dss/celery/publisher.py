"""Routes the published messages of one broker connection, and sends them to their queues."""

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Awaitable, Iterable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Final

from dss.base.errors import DssError, NotFound, TooLarge, Unavailable
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX
from dss.base.tasks import supervised
from dss.celery.bindings import OPTIONAL_S, Binding, Bindings
from dss.celery.envelope import Outgoing
from dss.celery.large_messages import LargeMessages
from dss.celery.queues import Queues
from dss.celery.settings import OUTAGE
from dss.client.queues.new_messages import NewMessage
from dss.client.queues.task_options import Layouts, send_deduplicated, warn_not_unique
from dss.client.sync.task_tracker import TaskTracker
from dss.client_common.thread_contexts import uninherited

EVENTS_MAX: Final = BATCH_ITEMS_MAX
"""The most events that wait to be sent. Beyond that, the oldest are dropped."""
EVENTS_LINGER_S: Final = 0.02
"""How long events are collected, so that a busy worker sends them in batches."""
REPLY_S: Final = 300.0
"""The TTL of a reply to a control command. A large one stays in the cache if nobody reads it."""


dedup_scope: Final[ContextVar[Iterator[str] | None]] = uninherited(
    ContextVar("dss_celery_dedup_scope", default=None)
)
"""If set, each send takes a value. Sends of one task with the same value are deduplicated."""

_log = logging.getLogger("dss.client")


class Publisher:
    """Routes and sends messages in the I/O thread. `send` also works as a direct call."""

    def __init__(
        self, queues: Queues, bindings: Bindings, large: LargeMessages, tracker: TaskTracker
    ) -> None:
        self._tracker = tracker
        self._large = large
        self._layouts = Layouts()
        self._queues = queues
        self._bindings = bindings
        self._events: deque[tuple[str, str, Outgoing]] = deque(maxlen=EVENTS_MAX)
        self._checked: set[str] = set()
        """The exchanges that this connection has checked for lost bindings."""
        self._flusher: asyncio.Task[None] | None = None

    async def send(self, name: str, message: Outgoing, *, create: bool) -> bool:
        """Send a message to one queue. If that is missing, `create` it or else return False."""
        ttl = _shortest(message.ttl, self._queues.declaration(name).message_ttl_s)
        message = message._replace(ttl=ttl)

        def send(body: bytes) -> Awaitable[str]:
            request = partial(self._send_once, name, message, body)
            return self._queues.creating(name, request) if create else request()

        try:
            if len(message.body) <= BODY_BYTES_MAX:
                with suppress(TooLarge):  # The limit also covers the request's encoding.
                    await send(message.body)
                    return True
            if message.unique is not None:  # Nothing would delete a merged message's cached body.
                warn_not_unique("they are too large for a queue")
                message = message._replace(unique=None)
            await self._large.send(name, message, send, is_durable=create)
        except NotFound:
            if create:
                raise
            return False
        return True

    async def _send_once(self, name: str, message: Outgoing, body: bytes) -> str:
        queue, layouts = self._queues[name], self._layouts
        if message.inherited_key and await layouts.accepts_inherited_key(queue):
            message = message._replace(key=message.inherited_key)
        # A key takes precedence in choosing the partition, and each partition deduplicates alone.
        may_be_split = message.key and message.shares_dedup_id
        if may_be_split and await layouts.key_only_selects_partition(queue):
            message = message._replace(key=None)
        if message.unique is not None:
            message_id = await message.unique.send(queue, body, **message.options)
        elif message.duplicates is not None and str(message.task_id) not in self._tracker:
            message_id, is_duplicate = await send_deduplicated(queue, body, **message.options)
            if is_duplicate is not None:
                message.duplicates.append(is_duplicate)
        else:
            message_id = await queue.send(body, **message.options)
        if message.task_id is not None:
            self._tracker.record(message.task_id, queue.name)
        return message_id

    async def publish(
        self, exchange: str, routing_key: str, message: Outgoing, *, is_task: bool
    ) -> bool:
        """Send a message to each queue with a matching binding. Return False if none exists."""
        matching = list(_matching(await self._bindings.all_of(exchange), routing_key))
        is_sent = await self._send_to(matching, message)
        if is_task and exchange not in self._checked and any(b.needs_record for b in matching):
            self._checked.add(exchange)
            with suppress(DssError, TimeoutError):
                async with asyncio.timeout(OPTIONAL_S):
                    if problem := await self.lost_bindings(exchange):
                        _log.warning("tasks may reach only some of their queues: %s", problem)
        return is_sent

    async def lost_bindings(self, exchange: str) -> str:
        """Describe the queues whose bindings to the exchange may be lost, or return ""."""
        names = await self._bindings.unaccounted_queues(exchange)
        if not names:
            return ""
        return (
            f"the cache may have lost bindings between exchange {exchange!r} and the queues "
            f"{', '.join(names):.300}. Start their workers, or delete the queues if they are unused"
        )

    async def _send_to(self, bindings: Iterable[Binding], message: Outgoing) -> bool:
        """Return False if no queue has got the message. A binding can outlast a temporary queue."""
        sends = [
            self.send(one.queue, _bounded(message, one), create=not one.temporary)
            for one in bindings
        ]
        outcomes = await asyncio.gather(*sends, return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise outcome
        return any(outcomes)

    async def publish_command(self, exchange: str, workers: list[str], message: Outgoing) -> None:
        """Broadcast a control command. One that names its `workers` also works without a cache."""
        try:
            bound = list(_matching(await self._bindings.of(exchange), ""))
            await self._send_to(bound, message)
        except OUTAGE:
            if not workers:
                raise
            bound = []
        for name in {f"{worker}.{exchange}" for worker in workers} - {one.queue for one in bound}:
            await self.send(name, message, create=False)
        if not (bound or workers) and await self._bindings.has_workers(exchange):
            raise Unavailable(
                "workers are running, but the cache does not have their bindings. Check its "
                "backing store with `dss status`, or give the command a destination"
            )

    async def publish_reply(self, exchange: str, caller: str, message: Outgoing) -> None:
        """Send the reply to a control command to the queue that kombu names after the caller.

        An outage drops the reply, because kombu would retry it forever in the worker's main loop.
        """
        try:
            message = message._replace(ttl=REPLY_S)
            await self.send(f"{caller}.{exchange}", message, create=False)
        except OUTAGE as error:
            _log.warning("the reply to a Celery control command was dropped: %s", error)

    def publish_event(self, exchange: str, routing_key: str, message: Outgoing) -> None:
        """Publish a message in the background, and drop it if that fails.

        A worker emits several events per task from its main loop, which must not wait for them.
        """
        self._events.append((exchange, routing_key, message))
        if self._flusher is None or self._flusher.done():
            self._flusher = asyncio.create_task(self._flush_events(), name="dss-celery-events")

    @supervised
    async def _flush_events(self) -> None:
        while self._events:
            await asyncio.sleep(EVENTS_LINGER_S)
            events = list(self._events)
            self._events.clear()
            try:
                await self._send_events(events)
            except DssError as error:
                _log.warning("up to %d Celery events were dropped: %s", len(events), error)

    async def _send_events(self, events: list[tuple[str, str, Outgoing]]) -> None:
        bindings = {name: await self._bindings.of(name) for name in {event[0] for event in events}}
        batches = defaultdict(list)
        for exchange, routing_key, message in events:
            for binding in _matching(bindings[exchange], routing_key):
                options = _bounded(message, binding).options
                batches[binding.queue].append(NewMessage(message.body, **options))
        sends = [self._queues[name].send_many(one, check=False) for name, one in batches.items()]
        for results in await asyncio.gather(*sends):
            for result in results:
                if result.error is not None and not isinstance(result.error, NotFound):
                    raise result.error

    async def close(self) -> None:
        """Wait until the remaining events are sent."""
        if self._flusher is not None:
            await self._flusher


def _matching(bindings: Iterable[Binding], routing_key: str) -> Iterable[Binding]:
    """Return one matching binding for each queue."""
    return {one.queue: one for one in bindings if one.matches(routing_key)}.values()


def _bounded(message: Outgoing, binding: Binding) -> Outgoing:
    """Apply the message TTL of the binding's queue."""
    return message._replace(ttl=_shortest(message.ttl, binding.message_ttl_s))


def _shortest(*ttls: float | None) -> float | None:
    return min((ttl for ttl in ttls if ttl is not None), default=None)
