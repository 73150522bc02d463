"""A broker connection, which owns the publisher and the inbox that its channels share."""

import asyncio
import os
import socket
from contextlib import suppress
from typing import Any, Final

from kombu.transport import base

from dss.base.errors import DssError, Unavailable
from dss.base.limits import BATCH_ITEMS_MAX
from dss.celery import revocations
from dss.celery.bindings import Bindings
from dss.celery.inbox import Inbox
from dss.celery.large_messages import LargeMessages
from dss.celery.lease_keeper import LeaseKeeper
from dss.celery.publisher import Publisher
from dss.celery.queues import Queues
from dss.celery.settings import Cluster
from dss.celery.waiters import tracker_of
from dss.client.cache.values import check_ttl
from dss.client.client import Client
from dss.client.clock import clock_s
from dss.client.queues.leases import lease_seconds

SETTLE_S: Final = 2.0
"""How long an operation waits for earlier acknowledgements, which are sent in the background."""
CLOSE_S: Final = 5.0
"""How long closing a connection waits for the nodes. Leases and temporary queues expire anyway."""
DELIVER_S: Final = 0.01
"""How long messages are delivered without returning to the worker's event loop. The solo pool runs
each task during its delivery, and only that loop acknowledges tasks and notices a shutdown.
"""


class Connection:
    """An established broker connection. It shares the process's DSS client with the others.

    Attributes:
        client: the `kombu.Connection`, under the name that kombu expects.
    """

    def __init__(self, client: Any, cluster: Cluster) -> None:
        self.client = client
        self.dss = cluster.client()
        self.channels: set[base.StdChannel] = set()
        self.exchange_types: dict[str, str] = {}
        self._cluster = cluster
        self._tracker = tracker_of(cluster)
        self._prefix = cluster.prefix
        self._pid = os.getpid()
        self._closed = False
        self._wakeup: tuple[socket.socket, socket.socket] | None = None
        """The I/O thread writes to the second socket when messages are ready."""
        self._hub: Any = None
        self.dss.run(self._open)

    async def _open(self, client: Client) -> None:
        options = self.client.transport_options
        lease_s = lease_seconds(options.get("lease"))
        expires_ms = check_ttl(options.get("revoke_expires"), "revoke_expires")
        expires_s = expires_ms / 1_000 if expires_ms else revocations.EXPIRES_S
        self.loop = asyncio.get_running_loop()
        self.queues = Queues(client, self._prefix, options.get("queue_settings", {}))
        await self.queues.probe()
        self.bindings = Bindings(client, self._prefix)
        self.revocations = revocations.Revocations(client.cache, self._prefix, expires_s)
        large = self._large = LargeMessages(client.cache, self._prefix)
        self.publisher = Publisher(self.queues, self.bindings, large, self._tracker)
        cluster = self._cluster
        self.keeper = LeaseKeeper(
            lease_s, endpoints=cluster.endpoints or None, token=cluster.token,
            ca_file=cluster.ca_file, name="celery lease keeper",
        )  # fmt: skip
        self.inbox = Inbox(self.queues, self.revocations, large, self.keeper, lease_s, self._wake)

    @property
    def is_open(self) -> bool:
        """False after `close`, and in a forked child, where the messages belong to the parent."""
        return not self._closed and self._pid == os.getpid()

    def check_process(self) -> None:
        """In a forked child, raise a connection error, after which kombu connects again."""
        if self._pid != os.getpid():
            raise Unavailable(
                f"this broker connection belongs to process {self._pid}, which forked this one: "
                "connect again, or publish with retry=True"
            )

    def drain_events(self, timeout: float | None) -> None:
        """Pass messages to their consumers. Raise TimeoutError if none arrives in time."""
        self.check_process()
        reader = self._reader()
        deadline_s = None if timeout is None else clock_s() + timeout
        while not self._deliver():
            left_s = None if deadline_s is None else deadline_s - clock_s()
            if left_s is not None and left_s <= 0:
                raise TimeoutError("timed out")
            reader.settimeout(left_s)
            reader.recv(4_096)

    def _deliver(self) -> bool:
        """Pass the ready messages to their consumers. Return False if there were none."""
        if self.inbox.started:
            self.inbox.continue_starts()
        delivered, until_s = False, clock_s() + DELIVER_S
        for _ in range(len(self.inbox.ready)):
            if (delivery := self.inbox.deliver()) is None:
                break
            delivered = True
            # kombu counts the replies to a control command by counting calls of `drain_events`.
            if delivery.consumer.no_ack or clock_s() >= until_s:
                break
        return delivered

    def register(self, hub: Any) -> None:
        """Have the worker's event loop deliver messages as they arrive."""
        self._hub = hub
        hub.add_reader(self._reader(), self._on_readable)
        self._wake()

    def _on_readable(self) -> None:
        reader = self._reader()
        reader.settimeout(0)
        with suppress(BlockingIOError):
            reader.recv(4_096)
        try:
            self._deliver()
        finally:
            if self.inbox.ready or self.inbox.started:
                self._wake()

    def _reader(self) -> socket.socket:
        if self._wakeup is None:
            pair = socket.socketpair()
            pair[1].setblocking(False)
            self._wakeup = pair
        return self._wakeup[0]

    def _wake(self) -> None:
        if self._wakeup is not None:
            with suppress(OSError):  # The buffer is full of wake-ups, or the socket is closed.
                self._wakeup[1].send(b"\0")

    async def delete_queue(self, name: str) -> None:
        """Delete a queue with the bindings that this connection gave it."""
        await self.inbox.settled(SETTLE_S)
        await self.inbox.forget(name)
        self.queues.declared.pop(name, None)
        await self.bindings.remove_queue(name)
        await self.queues[name].delete()

    async def delete_result_queue(self, name: str) -> None:
        """Delete the queue of an `rpc://` client, and the large results that it has not read."""
        unread = await self.queues[name].receive(BATCH_ITEMS_MAX)
        await self.queues[name].delete()
        for message in unread:
            await self._large.discard(message.data)

    async def stop_consuming(self) -> None:
        """Send the pending acknowledgements, and release the other messages."""
        try:
            await self.inbox.settled(SETTLE_S)
        finally:
            await self.inbox.close()

    def close(self) -> None:
        """Release the unacknowledged messages, and delete the exclusive queues."""
        was_open, self._closed = self.is_open, True
        for channel in list(self.channels):
            channel.close()
        try:
            if was_open:
                if self._hub is not None:
                    self._hub.remove(self._reader())
                with suppress(DssError, TimeoutError):
                    self.dss.run(lambda _: asyncio.wait_for(self._close(), CLOSE_S))
        finally:
            if was_open and not self.inbox.at_most_once:
                self.keeper.close()
            for end in self._wakeup or ():
                end.close()

    async def _close(self) -> None:
        self.bindings.stop_renewing()
        await self.stop_consuming()
        await self.publisher.close()
        for name in [name for name, one in self.queues.declared.items() if one.exclusive]:
            await self.delete_queue(name)
