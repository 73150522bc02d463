"""The queue benchmark's adapter for NATS JetStream.

It runs three servers, with three replicas of each stream and an fsync on every write.
"""

import asyncio
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import nats
from nats.aio.msg import Msg
from nats.js.api import AckPolicy, ConsumerConfig, RetentionPolicy, StreamConfig

from benchmarks.processes import ChildProcess, wait_ready
from benchmarks.queue_clients import Body, Load, OnAck, encode_body
from tools.cluster.ports import free_port

WAIT_S = 10.0
SERVERS = 3
OPTION_HEADERS = {"dedup_id": "Nats-Msg-Id", "key": "Key"}
"""The header that stands for each option of a DSS message."""


class Servers:
    """Three nats-server processes on 127.0.0.1 with their data under `folder`."""

    def __init__(self, binary: str, folder: Path) -> None:
        ports = [free_port() for _ in range(3 * SERVERS)]
        self._clients, self._monitoring = ports[:SERVERS], ports[SERVERS : 2 * SERVERS]
        routes = ports[2 * SERVERS :]
        known = ", ".join(f'"nats://127.0.0.1:{port}"' for port in routes)
        self.nodes = []
        for i in range(SERVERS):
            config = folder / f"n{i}.conf"
            config.write_text(
                f"""server_name: n{i}
listen: "127.0.0.1:{self._clients[i]}"
http: "127.0.0.1:{self._monitoring[i]}"
jetstream {{ store_dir: "{folder}/n{i}", sync_interval: always }}
cluster {{ name: bench, listen: "127.0.0.1:{routes[i]}", routes: [{known}] }}
"""
            )
            self.nodes.append(ChildProcess([binary, "-c", str(config)], folder / f"n{i}.log"))

    @property
    def address(self) -> str:
        return ",".join(f"nats://127.0.0.1:{port}" for port in self._clients)

    async def ready(self) -> None:
        for port, node in zip(self._monitoring, self.nodes, strict=True):
            await wait_ready([f"http://127.0.0.1:{port}/healthz"], node)

    async def create(self, load: Load) -> None:
        connection = await nats.connect(self.address.split(","))
        await connection.jetstream().add_stream(
            StreamConfig(
                name=load.queue,
                subjects=[load.queue],
                retention=RetentionPolicy.WORK_QUEUE,
                num_replicas=SERVERS,
                allow_atomic=True,
            )
        )
        await connection.close()

    def stop(self) -> None:
        for node in self.nodes:
            node.stop()


class Client:
    """The queue benchmark's client for NATS, built on nats-py. It publishes batches atomically."""

    def __init__(self, address: str) -> None:
        self._address = address

    async def open(self) -> None:
        self._connection = await nats.connect(self._address.split(","))
        self._stream = self._connection.jetstream()
        # After a restart, a stream can accept messages before there is a metadata leader. Until
        # there is one, this request times out, as the creation of a consumer would.
        await self._stream.account_info()

    async def close(self) -> None:
        await self._connection.close()

    async def send(self, queue: str, body: Body, **options: Any) -> None:
        headers = options.pop("headers", None)
        if options:
            headers = {OPTION_HEADERS[name]: value for name, value in options.items()}
        await self._stream.publish(queue, encode_body(body), headers=headers)

    async def send_batch(self, queue: str, bodies: Sequence[bytes]) -> None:
        name = uuid.uuid4().hex
        for number, body in enumerate(bodies[:-1], 1):
            headers = {"Nats-Batch-Id": name, "Nats-Batch-Sequence": str(number)}
            await self._connection.publish(queue, body, headers=headers)
        headers = {
            "Nats-Batch-Id": name,
            "Nats-Batch-Sequence": str(len(bodies)),
            "Nats-Batch-Commit": "1",
        }
        await self._stream.publish(queue, bodies[-1], headers=headers)

    async def consume(self, load: Load, on_ack: OnAck) -> None:
        async def handle(message: Msg) -> None:
            await message.ack()
            on_ack([message.data])

        config = ConsumerConfig(ack_policy=AckPolicy.EXPLICIT, max_ack_pending=load.in_flight)
        subscription = await self._stream.subscribe(
            load.queue, cb=handle, manual_ack=True, config=config, pending_msgs_limit=-1
        )
        try:
            await asyncio.Event().wait()
        finally:
            await subscription.unsubscribe()
            consumer = await subscription.consumer_info()
            await self._stream.delete_consumer(load.queue, consumer.name)
