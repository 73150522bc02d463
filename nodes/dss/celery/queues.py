"""Declares the queues of one broker connection, and applies their settings."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from celery.exceptions import ImproperlyConfigured

from dss.base.errors import DssError, Forbidden, Invalid, NotFound, Unavailable
from dss.celery.bindings import OPTIONAL_S
from dss.celery.settings import OUTAGE
from dss.client.client import Client
from dss.client.queues.queue import Queue, requests_of
from dss.client.queues.settings import apply_settings, create_queue, warn_if_missing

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
