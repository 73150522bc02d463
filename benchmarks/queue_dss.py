"""The queue benchmark's adapter for DSS: starts a cluster, and calls it through the public SDK."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from benchmarks.cluster import Cluster
from benchmarks.queue_clients import Body, Load, OnAck
from dss.client import Indeterminate, Queue, connect

WAIT_S = 10.0


class Servers:
    """A full `dss up` cluster. The measured CPU time includes its idle lock and cache nodes."""

    def __init__(self, binary: str, folder: Path, sync_delay_ms: float = 0) -> None:
        self._cluster = Cluster(folder, sync_delay_ms=sync_delay_ms)
        self.nodes = [self._cluster.up]

    @property
    def address(self) -> str:
        return ",".join(self._cluster.queue)

    async def ready(self) -> None:
        await self._cluster.ready()

    async def create(self, load: Load) -> None:
        async with connect(self.address) as client:
            queue = client.queue(load.queue)
            await (queue.create(fair=True) if load.fair else queue.create(ordered=load.ordered))

    def stop(self) -> None:
        self._cluster.stop()


class Client:
    """The queue benchmark's client for DSS. `address` is a comma-separated list of node URLs."""

    def __init__(self, address: str) -> None:
        self._connection = connect(address)

    async def open(self) -> None:
        self._client = await self._connection
        self._queue = cache(self._client.queue)

    async def close(self) -> None:
        await self._client.aclose()

    async def send(self, queue: str, body: Body, **options: Any) -> None:
        while True:
            try:
                await self._queue(queue).send(body, **options)
            except Indeterminate:  # a duplicate is harmless here
                continue
            return

    async def send_batch(self, queue: str, bodies: Sequence[bytes]) -> None:
        while True:
            with suppress(Indeterminate):
                await self._queue(queue).send_many(bodies)
                return

    async def consume(self, load: Load, on_ack: OnAck) -> None:
        queue = self._queue(load.queue)
        if load.batch > 1:
            receivers = range(load.in_flight // load.batch)  # the same prefetch as the peers
            await asyncio.gather(*(_batches(queue, load.batch, on_ack) for _ in receivers))
        async for message in queue.consume(load.in_flight):
            on_ack([message.body_bytes or message.body])


async def _batches(queue: Queue, batch: int, on_ack: OnAck) -> None:
    while True:
        messages = await queue.receive(batch, wait=WAIT_S)
        on_ack([message.data for message in messages])  # count as the ack is issued, like the peers
        await queue.ack(*messages)
