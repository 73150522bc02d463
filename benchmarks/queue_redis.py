"""The queue benchmark's adapter for Redis Streams.

It runs one unreplicated server with `appendfsync always`.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import redis.asyncio as redis

from benchmarks.processes import START_TIMEOUT_S, ChildProcess
from benchmarks.queue_clients import Body, Credit, Load, OnAck, encode_body
from tools.cluster.ports import free_port

GROUP = "bench"
WAIT_MS = 1_000
LENGTH_MAX = 1_000_000
"""The length at which XADD trims the stream, because XACK does not delete entries."""


class Servers:
    """One redis-server process on 127.0.0.1 with its data in `folder`."""

    def __init__(self, binary: str, folder: Path) -> None:
        port = free_port()
        self.address = f"redis://127.0.0.1:{port}"
        command = [
            binary, "--bind", "127.0.0.1", "--port", str(port), "--dir", str(folder), "--save", "",
            "--appendonly", "yes", "--appendfsync", "always",
        ]  # fmt: skip
        self.nodes = [ChildProcess(command, folder / "redis.log")]

    async def ready(self) -> None:
        client = redis.from_url(self.address)
        async with asyncio.timeout(START_TIMEOUT_S):
            while True:
                self.nodes[0].check()
                with suppress(redis.ConnectionError, redis.BusyLoadingError):
                    await client.ping()
                    break
                await asyncio.sleep(0.1)
        await client.aclose()

    async def create(self, load: Load) -> None:
        client = redis.from_url(self.address)
        await client.xgroup_create(load.queue, GROUP, id="0", mkstream=True)
        await client.aclose()

    def stop(self) -> None:
        for node in self.nodes:
            node.stop()


class Client:
    """The queue benchmark's client for Redis Streams, built on redis-py."""

    def __init__(self, address: str) -> None:
        self._redis = redis.from_url(address)

    async def open(self) -> None:
        await self._redis.ping()

    async def close(self) -> None:
        await self._redis.aclose()

    async def send(self, queue: str, body: Body) -> None:
        await self._redis.xadd(queue, {"body": encode_body(body)}, maxlen=LENGTH_MAX)

    async def send_batch(self, queue: str, bodies: Sequence[bytes]) -> None:
        async with self._redis.pipeline(transaction=False) as pipeline:
            for body in bodies:
                pipeline.xadd(queue, {"body": body}, maxlen=LENGTH_MAX)
            await pipeline.execute()

    async def consume(self, load: Load, on_ack: OnAck) -> None:
        """Consume until cancelled, with one XREADGROUP in flight.

        Each XACK covers up to `load.batch` messages. If `load.batch` is 1, it instead covers all
        the messages that one XREADGROUP returned. Acks run in the background. A message counts
        against the prefetch limit until Redis confirms its XACK.
        """
        credit = Credit(load.in_flight)
        ack_size = load.batch if load.batch > 1 else load.in_flight

        async def handle(entries: list[Any]) -> None:
            on_ack([fields[b"body"] for _, fields in entries])
            await self._redis.xack(load.queue, GROUP, *(name for name, _ in entries))
            credit.add(len(entries))

        async with asyncio.TaskGroup() as group:
            while True:
                count = await credit.take()
                response: Any = await self._redis.xreadgroup(
                    GROUP, "consumer", {load.queue: ">"}, count=count, block=WAIT_MS
                )
                entries = response[0][1] if response else []
                credit.add(count - len(entries))
                for at in range(0, len(entries), ack_size):
                    group.create_task(handle(entries[at : at + ack_size]))
