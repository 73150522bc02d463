"""Exchanges. DSS has only queues, so the publisher routes each message itself.

An exchange is one cache value that lists its bindings. A binding of a temporary queue expires
unless the queue's consumer renews it, so that publishers stop sending to a consumer that has died.
Consumers also restore their bindings if the cache has lost them.

A durable queue may have no consumer, so its bindings are also recorded on the queue nodes. A value
that includes those records has the row _COMPLETE. A publisher that misses this row rebuilds the
value, because the cache may have lost it and regained only the bindings of the running consumers.
"""

import asyncio
import logging
import random
import re
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec
from celery.utils.nodenames import WORKER_DIRECT_EXCHANGE
from kombu.transport.virtual.exchange import TopicExchange

from dss.base.errors import Conflict, DssError, Forbidden, NotFound
from dss.base.names import RECORDS_QUEUE, fitting_key, is_direct_queue
from dss.base.tasks import supervised
from dss.celery.binding_records import Records
from dss.celery.settings import OUTAGE
from dss.client.client import Client
from dss.client.queues.queue import requests_of

EXPIRES_S: Final = 60.0
"""How long the binding of a temporary queue lasts without renewal."""
DIRECT_EXPIRES_S: Final = 3 * 86_400.0
"""The same for the binding of a `worker_direct` queue, which only older clients need."""
RENEW_S: Final = 10.0
"""How often a consumer checks its bindings. It renews those that have less than two thirds of
EXPIRES_S left, which tolerates a difference of 30 s between the clocks of two clients.
"""
OPTIONAL_S: Final = 2.0
"""How long a publisher waits for a request that it can do without."""
DEFAULT: Final = "celery"
"""The name of Celery's default queue, exchange and routing key."""

_log = logging.getLogger("dss.client")


class Binding(msgspec.Struct, frozen=True):
    """Routes the messages of an exchange to a queue."""

    exchange: str
    exchange_type: str
    routing_key: str
    queue: str
    temporary: bool
    message_ttl_s: float | None

    @property
    def expires_s(self) -> float | None:
        """How long the binding lasts without renewal, or None if it is permanent."""
        if self.temporary:
            return EXPIRES_S
        is_direct = self.exchange == WORKER_DIRECT_EXCHANGE.name and is_direct_queue(self.queue)
        return DIRECT_EXPIRES_S if is_direct else None

    @property
    def needs_record(self) -> bool:
        """False for a temporary binding, and for a default one, which Celery's sends bypass."""
        has_default_names = {self.exchange, self.routing_key} <= {self.queue, DEFAULT}
        return not (self.expires_s or (self.exchange_type == "direct" and has_default_names))

    def matches(self, routing_key: str) -> bool:
        """Return True if a message with this routing key goes to the queue."""
        if self.exchange_type == "topic":
            pattern = TopicExchange(None).key_to_pattern(self.routing_key)
            return re.match(pattern, routing_key) is not None
        return self.exchange_type == "fanout" or routing_key == self.routing_key


Table = dict[Binding, float | None]
"""The bindings of an exchange, each with its expiry in Unix seconds or None."""
_Rows: Final = list[tuple[Binding, float | None]]
_COMPLETE: Final = Binding("", "direct", "\0", "", True, None)
"""Older clients preserve this row, and route nothing by it."""


class Bindings:
    """Reads and changes the cluster's bindings for one broker connection."""

    def __init__(self, client: Client, prefix: str) -> None:
        self._client = client
        self._cache = client.cache
        self._records = Records(client.queue(prefix + RECORDS_QUEUE), Binding)
        self._installation = requests_of(client.queue(prefix + RECORDS_QUEUE)).installation
        self._resets = self._installation.resets
        self._may_read_records = True
        self._prefix = prefix
        self._own: set[Binding] = set()
        """The bindings that this connection has declared."""
        self._unrecorded: set[Binding] = set()
        self.failures: dict[str, str] = {}
        """Maps a queue to the reason why the cache did not accept its latest binding."""
        self._renewing: asyncio.Task[None] | None = None

    async def of(self, exchange: str) -> set[Binding]:
        """Return the bindings of an exchange that the cache or this connection knows."""
        return self._with_own(exchange, (await self._read(exchange))[0])

    async def all_of(self, exchange: str) -> set[Binding]:
        """Return the bindings of an exchange, including recorded ones that the cache has lost."""
        table, _ = await self._read(exchange)
        await self._restore_after_reset()
        if _COMPLETE not in table:
            # Only the lock nodes can confirm that there are no records. A broadcast to running
            # consumers must work without them.
            is_optional = bool(table) and not any(one.needs_record for one in table)
            try:
                table = await self._rebuild(exchange, table)
            except OUTAGE as error:
                if not is_optional:
                    raise
                _log.warning("exchange %r uses only its cached bindings: %s", exchange, error)
        return self._with_own(exchange, table)

    def _with_own(self, exchange: str, table: Table) -> set[Binding]:
        # kombu declares a durable queue only once per connection. Its messages must still reach it
        # after the cache has lost the binding.
        own = {one for one in self._own if one.exchange == exchange and not one.temporary}
        return (table.keys() - {_COMPLETE}) | own

    async def unaccounted_queues(self, exchange: str) -> list[str]:
        """Return the durable queues that may have lost an unrecorded binding to the exchange."""
        names = (await self._queues()).keys() - {RECORDS_QUEUE}
        names -= {one.queue for one in await self.of(exchange)}
        if exchange != DEFAULT:
            elsewhere = await self._recorded() | await self.of(DEFAULT)
            names -= {one.queue for one in elsewhere} - {exchange}
        return [
            name
            for name in sorted(names)
            if not (name.endswith(".pidbox") or is_direct_queue(name))
            and name not in {one.queue for one in await self.of(name)}
            and await self._is_durable(name)
        ]

    async def has_workers(self, exchange: str) -> bool:
        """Return True if a control queue of this exchange is being consumed."""
        try:
            queues = await self._queues()
        except Forbidden:
            return False
        for name, consumers in queues.items():
            if consumers and name.endswith(f".{exchange}") and f".reply.{exchange}" not in name:
                # The name may start with another application's namespace or `global_keyprefix`.
                prefixes = [self._prefix + name[:end] for end in range(1, len(name))]
                keys = [fitting_key(f"{prefix}exchange/{exchange}") for prefix in prefixes]
                if not await self._cache.get_many(keys):
                    return True
        return False

    async def add(self, binding: Binding, *, may_defer: bool) -> None:
        """Store a binding. With `may_defer`, an outage leaves that to the queue's consumer."""
        self._own.add(binding)
        if not binding.temporary:
            self._unrecorded.add(binding)
        self.failures.pop(binding.queue, None)
        try:
            table = await self._store(binding)
        except OUTAGE as error:
            if not may_defer:
                raise
            self.failures[binding.queue] = str(error)
            _log.warning("the binding of queue %r is not stored yet: %s", binding.queue, error)
        else:
            await self._record(binding, table)

    async def remove(self, exchange: str, matches: Callable[[Binding], bool]) -> None:
        """Remove the matching bindings of an exchange."""
        with suppress(Forbidden):
            await self._records.remove(lambda one: one.exchange == exchange and matches(one))
        await self._remove_cached(exchange, matches)

    async def _remove_cached(self, exchange: str, matches: Callable[[Binding], bool]) -> None:
        self._own = {one for one in self._own if one.exchange != exchange or not matches(one)}
        self._unrecorded &= self._own
        await self._update(
            exchange, lambda table: {one: end for one, end in table.items() if not matches(one)}
        )

    async def remove_queue(self, queue: str) -> None:
        """Remove a queue from the exchanges to which this connection has bound it."""
        self.failures.pop(queue, None)
        for binding in [one for one in self._own if one.queue == queue]:
            remove = self._remove_cached if binding.temporary else self.remove
            await remove(binding.exchange, lambda one: one.queue == queue)

    def start_renewing(self, is_consumed: Callable[[str], bool]) -> None:
        """Keep renewing and restoring the bindings of the queues that are being consumed."""
        if self._renewing is None:
            self._renewing = asyncio.create_task(self._renew(is_consumed), name="dss-bindings")

    def stop_renewing(self) -> None:
        """Stop the renewals."""
        if self._renewing is not None:
            self._renewing.cancel()

    @supervised
    async def _renew(self, is_consumed: Callable[[str], bool]) -> None:
        was_reset = asyncio.Event()
        while True:
            with suppress(TimeoutError), self._installation.watch(was_reset.set):
                await asyncio.wait_for(was_reset.wait(), RENEW_S)
            was_reset.clear()
            for binding in [one for one in self._own if is_consumed(one.queue)]:
                try:
                    await self._restore_after_reset()
                    if binding in self._own:
                        await self._record(binding, await self._store(binding))
                except DssError as error:
                    _log.warning(
                        "the binding of queue %r was not renewed: %s", binding.queue, error
                    )

    async def _restore_after_reset(self) -> None:
        """Store the durable bindings in a new installation. kombu declares each only once."""
        if self._resets != (resets := self._installation.resets):
            self._may_read_records = True
            for binding in list(self._own):
                if binding in self._own and not binding.temporary:
                    await self.add(binding, may_defer=False)
            self._resets = resets

    async def _store(self, binding: Binding) -> Table:
        def with_binding(table: Table) -> Table:
            now, expires_s = time.time(), binding.expires_s
            if expires_s and (table.get(binding) or 0) > now + expires_s * 2 / 3:
                return table
            return {**table, binding: now + expires_s if expires_s else None}

        return await self._update(binding.exchange, with_binding)

    async def _record(self, binding: Binding, table: Table) -> None:
        """Record a new binding, and the others of its exchange, which may be from older clients."""
        if binding in self._unrecorded and any(one.needs_record for one in table):
            try:
                await self._records.add({one for one in table if not one.temporary})
                if _COMPLETE not in table:
                    await self._rebuild(binding.exchange, table)
            except DssError as error:
                _log.warning("the binding of queue %r is only cached: %s", binding.queue, error)
                if isinstance(error, OUTAGE):
                    return
        self._unrecorded.discard(binding)

    async def _recorded(self) -> set[Binding]:
        if self._may_read_records:
            try:
                return set((await self._records.read()).values())
            except Forbidden as error:
                self._may_read_records = False
                _log.warning("bindings that the cache loses cannot be recovered: %s", error)
        return set()

    async def _rebuild(self, exchange: str, table: Table) -> Table:
        """Return `table` with the exchange's recorded bindings, and try to store that."""
        added: Table = {}
        for one in await self._recorded():
            if one.exchange == exchange and one not in table and await self._is_durable(one.queue):
                added[one] = None
        if (table or added) and self._may_read_records:
            with suppress(TimeoutError, DssError):
                async with asyncio.timeout(OPTIONAL_S):
                    await self._update(exchange, lambda now: {**now, **added, _COMPLETE: None})
        return table | added

    async def _is_durable(self, queue: str) -> bool:
        try:
            return not (await self._client.queue(self._prefix + queue).settings()).get("expires_ms")
        except NotFound:
            return False

    async def _queues(self) -> dict[str, int]:
        """Return the number of consumers of each queue in the namespace."""
        prefix = self._prefix
        page = await requests_of(self._client.queue(prefix + DEFAULT)).call(
            "queue.list", {"prefix": prefix}
        )
        items = [one for one in page["items"] if one["name"].startswith(prefix)]
        return {one["name"].removeprefix(prefix): one.get("consumers", 0) for one in items}

    async def _update(self, exchange: str, change: Callable[[Table], Table]) -> Table:
        """Apply `change` to an exchange's bindings by compare-and-swap, and return the result."""
        key = self._key(exchange)
        while True:
            table, version = await self._read(exchange)
            changed = change(table)
            if changed == table:
                return changed
            rows = list(changed.items())
            if not version:
                if await self._cache.add(key, rows):
                    return changed
            else:
                with suppress(Conflict):
                    await self._cache.set(key, rows, if_version=version)
                    return changed
            await asyncio.sleep(random.uniform(0, 0.02))  # noqa: S311 - jitter

    async def _read(self, exchange: str) -> tuple[Table, str]:
        """Return the bindings that have not expired, and the version of their cache value."""
        entry = await self._cache.entry(self._key(exchange))
        if entry is None:
            return {}, ""
        rows, now = [], time.time()
        with suppress(msgspec.ValidationError):  # The consumers replace an invalid value.
            rows = msgspec.convert(entry.value, _Rows)
        return {one: end for one, end in rows if end is None or end > now}, entry.version

    def _key(self, exchange: str) -> str:
        return fitting_key(f"{self._prefix}exchange/{exchange}")
