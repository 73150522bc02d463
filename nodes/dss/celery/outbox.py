"""Declares queues, and sends the published messages of one broker connection to them."""

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, NamedTuple

from celery.exceptions import ImproperlyConfigured

from dss.base.errors import DssError, Forbidden, Invalid, NotFound, TooLarge, Unavailable
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX
from dss.base.tasks import supervised
from dss.celery.bindings import OPTIONAL_S, Binding, Bindings
from dss.celery.envelope import Outgoing
from dss.celery.large_messages import LargeMessages
from dss.celery.settings import OUTAGE
from dss.client.client import Client
from dss.client.queues.new_messages import NewMessage
from dss.client.queues.queue import Queue, requests_of
from dss.client.queues.settings import apply_settings, create_queue, warn_if_missing
from dss.client.queues.task_options import Layouts, send_deduplicated, warn_not_unique
from dss.client_common.task_tracker import TaskTracker

EVENTS_MAX: Final = BATCH_ITEMS_MAX
"""The most events that wait to be sent. Beyond that, the oldest are dropped."""
EVENTS_LINGER_S: Final = 0.02
"""How long events are collected, so that a busy worker sends them in batches."""
REPLY_S: Final = 300.0
"""The TTL of a reply to a control command. A large one stays in the cache if nobody reads it."""


dedup_scope: Final[ContextVar[Iterator[str] | None]] = ContextVar(
    "dss_celery_dedup_scope", default=None
)
"""If set, each send takes a value. Sends of one task with the same value are deduplicated."""
applied_settings: Final[dict[str, int]] = {}
"""The queues whose `queue_settings` the worker has applied, each with the client's count of resets
at that time. It outlives a reconnection.
"""

_log = logging.getLogger("dss.client")


class Declaration(NamedTuple):
    """The properties with which a queue was declared."""

    expires_s: float | None = None
    """How long a temporary queue exists without use, or None for a durable queue."""
    message_ttl_s: float | None = None
    exclusive: bool = False


class Queues:
    """Maps kombu's queue names to DSS queues, and creates them as they were declared."""

    def __init__(self, client: Client, prefix: str, settings: dict[str, Any]) -> None:
        self._settings = settings
        self._unchecked = set(settings)
        self._client = client
        self._prefix = prefix
        self.declared: dict[str, Declaration] = {}
        self._incomplete: set[str] = set()
        """The queues whose first declaration has not succeeded yet."""

    def __getitem__(self, name: str) -> Queue:
        return self._client.queue(self._prefix + name)

    async def probe(self) -> None:
        """Return once a queue node has responded, or raise the reason why none has."""
        try:
            with suppress(NotFound, Forbidden):
                await self["celery"].settings()
        except Unavailable as error:
            # Without the lock nodes, a queue node cannot confirm that a queue is missing. It then
            # suggests a delay, which the client's own connection errors do not.
            if error.retry_after_ms is None:
                raise

    def declaration(self, name: str) -> Declaration:
        """Return how this connection declared the queue, or else the defaults."""
        return self.declared.get(name, Declaration())

    async def declare(self, name: str, declaration: Declaration, *, may_defer: bool = False) -> int:
        """Create the queue unless it exists, and return the number of messages that are ready.

        With `may_defer`, an outage postpones the declaration until the queue is used.
        """
        if name not in self.declared:
            self._incomplete.add(name)
        elif may_defer and name in self._incomplete:
            return 0
        self.declared[name] = declaration
        try:
            return await self._prepare(name)
        except OUTAGE as error:
            if not may_defer:
                raise
            _log.warning("queue %r is not declared yet: %s", name, error)
            return 0

    async def _prepare(self, name: str) -> int:
        try:
            ready: int = (await self[name].stats())["ready"]
        except NotFound:
            await self.create(name)
            ready = 0
        if ready and name in self._incomplete and self.declaration(name).exclusive:
            # A crashed worker left this queue behind. Its successor must not obey old commands.
            await self[name].purge()
            ready = 0
        self._incomplete.discard(name)
        return ready

    async def consumers(self, name: str) -> int:
        """Return the number of a queue's consumers, or 0 if the nodes do not report it in time."""
        with suppress(DssError, TimeoutError):
            async with asyncio.timeout(OPTIONAL_S):
                return int((await requests_of(self[name]).call("queue.consumers", {}))["total"])
        return 0

    async def create(self, name: str) -> None:
        """Create the queue. Default settings need no right to manage it."""
        expires_s = self.declaration(name).expires_s
        declared: dict[str, Any] = {} if expires_s is None else {"expires": expires_s}
        if name in self._settings:
            await _configuring(create_queue(self[name], declared | self._settings[name]))
        else:
            await self[name].create(**declared)

    async def apply_settings(self, name: str) -> None:
        """Apply `queue_settings` to a queue, once per worker and installation."""
        if name in self._settings:
            queue = self[name]
            if applied_settings.get(queue.name) != (
                resets := requests_of(queue).installation.resets
            ):
                await self._prepare(name)
                await _configuring(apply_settings(queue, self._settings[name]))
                applied_settings[queue.name] = resets
        while self._unchecked:
            if (other := self._unchecked.pop()) not in self.declared:
                await warn_if_missing(self[other])

    async def creating[T](self, name: str, request: Callable[[], Awaitable[T]]) -> T:
        """Return the result of `request`. If its queue is missing, create the queue and retry."""
        if name in self._incomplete:
            await self._prepare(name)
        created_at = -1
        while True:
            try:
                return await request()
            except NotFound:
                resets = requests_of(self[name]).installation.resets
                if created_at == resets:  # A long poll may outlast several installations.
                    raise
                created_at = resets
            await self.create(name)


async def _configuring(request: Awaitable[None]) -> None:
    """Report refused settings with an error after which Celery does not reconnect and retry."""
    try:
        await request
    except Invalid as error:
        raise ImproperlyConfigured(error.message) from None


class Outbox:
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
            self._tracker.record(message.task_id, queue.name, message_id)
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
