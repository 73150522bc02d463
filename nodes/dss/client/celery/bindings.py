"""Exchanges. DSS has only queues, so the publisher routes each message itself.

An exchange is one cache value that lists its bindings. A binding of a temporary queue expires
unless the queue's consumer renews it, so that publishers stop sending to a consumer that has died.
Consumers also restore their bindings if the cache has lost them.
"""

from __future__ import annotations

import asyncio
import logging
import random
import re
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec
from kombu.transport.virtual.exchange import TopicExchange

from dss.base.errors import Conflict, DssError
from dss.client.cache.cache import Cache
from dss.client.cache.values import fitting_key
from dss.client.celery.settings import OUTAGE

EXPIRES_S: Final = 60.0
"""How long the binding of a temporary queue lasts without renewal."""
RENEW_S: Final = 10.0
"""How often a consumer checks its bindings. It renews those that have less than two thirds of
EXPIRES_S left, which tolerates a difference of 30 s between the clocks of two clients.
"""

_log = logging.getLogger("dss.client")


class Binding(msgspec.Struct, frozen=True):
    """Routes the messages of an exchange to a queue."""

    exchange: str
    exchange_type: str
    routing_key: str
    queue: str
    temporary: bool
    message_ttl_s: float | None

    def matches(self, routing_key: str) -> bool:
        """Return True if a message with this routing key goes to the queue."""
        if self.exchange_type == "topic":
            topic = TopicExchange(None)
            topic.wildcards = {"*": r"[^.]+", "#": r".*?"}  # In older kombu, * spans several words.
            pattern = topic.key_to_pattern(self.routing_key)
            return re.match(pattern, routing_key) is not None
        return self.exchange_type == "fanout" or routing_key == self.routing_key


Table = dict[Binding, float | None]
"""The bindings of an exchange, each with its expiry in Unix seconds or None."""
_Rows: Final = list[tuple[Binding, float | None]]


class Bindings:
    """Reads and changes the cluster's bindings for one broker connection."""

    def __init__(self, cache: Cache, prefix: str) -> None:
        self._cache = cache
        self._prefix = prefix
        self._own: set[Binding] = set()
        """The bindings that this connection has declared."""
        self._renewing: asyncio.Task[None] | None = None

    async def of(self, exchange: str) -> set[Binding]:
        """Return the current bindings of an exchange."""
        table, _ = await self._read(exchange)
        # kombu declares a durable queue only once per connection. Its messages must still reach it
        # after the cache has lost the binding.
        return {
            *table,
            *(one for one in self._own if one.exchange == exchange and not one.temporary),
        }

    async def add(self, binding: Binding) -> None:
        """Store a binding. If the cache is unavailable, the queue's consumer stores it later."""
        self._own.add(binding)
        try:
            await self._store(binding)
        except OUTAGE as error:
            _log.warning("the binding of queue %r is not stored yet: %s", binding.queue, error)

    async def remove(self, exchange: str, matches: Callable[[Binding], bool]) -> None:
        """Remove the matching bindings of an exchange."""
        self._own = {one for one in self._own if one.exchange != exchange or not matches(one)}
        await self._update(
            exchange, lambda table: {one: end for one, end in table.items() if not matches(one)}
        )

    async def remove_queue(self, queue: str) -> None:
        """Remove a queue from the exchanges to which this connection has bound it."""
        for exchange in {one.exchange for one in self._own if one.queue == queue}:
            await self.remove(exchange, lambda one: one.queue == queue)

    def start_renewing(self, is_consumed: Callable[[str], bool]) -> None:
        """Keep renewing and restoring the bindings of the queues that are being consumed."""
        if self._renewing is None:
            self._renewing = asyncio.create_task(self._renew(is_consumed), name="dss-bindings")

    def stop_renewing(self) -> None:
        """Stop the renewals."""
        if self._renewing is not None:
            self._renewing.cancel()

    async def _renew(self, is_consumed: Callable[[str], bool]) -> None:
        while True:
            await asyncio.sleep(RENEW_S)
            for binding in [one for one in self._own if is_consumed(one.queue)]:
                try:
                    if binding in self._own:
                        await self._store(binding)
                except DssError as error:
                    _log.warning(
                        "the binding of queue %r was not renewed: %s", binding.queue, error
                    )

    async def _store(self, binding: Binding) -> None:
        def with_binding(table: Table) -> Table:
            now = time.time()
            if binding.temporary and (table.get(binding) or 0) > now + EXPIRES_S * 2 / 3:
                return table
            return {**table, binding: now + EXPIRES_S if binding.temporary else None}

        await self._update(binding.exchange, with_binding)

    async def _update(self, exchange: str, change: Callable[[Table], Table]) -> None:
        """Apply `change` to an exchange's bindings by compare-and-swap."""
        key = self._key(exchange)
        while True:
            table, version = await self._read(exchange)
            changed = change(table)
            if changed == table:
                return
            rows = list(changed.items())
            if not version:
                if await self._cache.add(key, rows):
                    return
            else:
                with suppress(Conflict):
                    await self._cache.set(key, rows, if_version=version)
                    return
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
