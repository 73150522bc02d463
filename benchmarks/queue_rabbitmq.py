"""The queue benchmark's adapter for RabbitMQ.

It uses a three-node quorum queue, with publisher confirms and manual acks.
"""

import asyncio
import os
from asyncio.subprocess import DEVNULL
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import aio_pika
from aio_pika.abc import AbstractIncomingMessage

from benchmarks.processes import START_TIMEOUT_S, ChildProcess
from benchmarks.queue_clients import Body, Load, OnAck, encode_body
from tools.cluster.ports import free_port

SCRIPTS = "/usr/lib/rabbitmq/bin"
"""The directory of RabbitMQ's own scripts on Debian. Debian's wrappers on PATH are not used,
because they switch to a user who cannot read the data folder.
"""
NODES = 3
ERLANG_FLAGS = "+sbwt none +sbwtdcpu none +sbwtdio none"
"""Disables busy waiting, as RabbitMQ's guide advises for nodes that share CPU cores."""


class Servers:
    """Three RabbitMQ nodes on 127.0.0.1, with a private Erlang port mapper (epmd)."""

    def __init__(self, binary: str, folder: Path) -> None:
        ports = [free_port() for _ in range(2 * NODES + 1)]
        self._clients, self._peers, mapper = ports[:NODES], ports[NODES : 2 * NODES], ports[-1]
        self._names = [f"bench{i}@localhost" for i in range(NODES)]
        config = folder / "rabbitmq.conf"
        config.write_text(
            "cluster_formation.peer_discovery_backend = classic_config\n"
            + "".join(
                f"cluster_formation.classic_config.nodes.{i} = {name}\n"
                for i, name in enumerate(self._names, 1)
            )
            + "loopback_users.guest = true\nlog.file.level = warning\n"
        )
        plugins = folder / "plugins"
        plugins.write_text("[].\n")
        self._env = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(mapper),
            "RABBITMQ_CONFIG_FILE": str(config),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(plugins),
            "RABBITMQ_MNESIA_BASE": str(folder),
            "RABBITMQ_LOG_BASE": str(folder),
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": (
                f"{ERLANG_FLAGS} -kernel inet_dist_use_interface {{127,0,0,1}}"
            ),
        }
        cookie = folder / ".erlang.cookie"
        cookie.write_text(os.urandom(16).hex())
        cookie.chmod(0o400)
        self._mapper = ChildProcess(["epmd"], folder / "epmd.log", env=self._env)
        self.nodes = [self._start(i, folder) for i in range(NODES)]

    def _start(self, i: int, folder: Path) -> ChildProcess:
        node_env = {
            "RABBITMQ_NODENAME": self._names[i],
            "RABBITMQ_NODE_PORT": str(self._clients[i]),
            "RABBITMQ_DIST_PORT": str(self._peers[i]),
        }
        command = [f"{SCRIPTS}/rabbitmq-server"]
        return ChildProcess(command, folder / f"rabbitmq{i}.log", env=self._env | node_env)

    @property
    def address(self) -> str:
        return f"amqp://guest:guest@127.0.0.1:{self._clients[0]}"

    async def ready(self) -> None:
        """Wait until all nodes have joined the cluster."""
        command = [f"{SCRIPTS}/rabbitmqctl", "-n", self._names[0], "await_online_nodes", str(NODES)]
        async with asyncio.timeout(2 * START_TIMEOUT_S):
            while True:
                for node in self.nodes:
                    node.check()
                process = await asyncio.create_subprocess_exec(
                    *command, env=self._env, stdout=DEVNULL, stderr=DEVNULL
                )
                if await process.wait() == 0:
                    return
                await asyncio.sleep(1)

    async def create(self, load: Load) -> None:
        async with await aio_pika.connect(self.address) as connection:
            channel = await connection.channel()
            arguments: Any = {"x-queue-type": "quorum", "x-quorum-initial-group-size": NODES}
            await channel.declare_queue(load.queue, durable=True, arguments=arguments)

    def stop(self) -> None:
        for node in [*self.nodes, self._mapper]:
            node.stop()


class Client:
    """The queue benchmark's client for RabbitMQ, built on aio-pika."""

    def __init__(self, address: str) -> None:
        self._address = address

    async def open(self) -> None:
        self._connection = await aio_pika.connect(self._address)
        self._channel = await self._connection.channel(publisher_confirms=True)

    async def close(self) -> None:
        await self._connection.close()

    async def send(self, queue: str, body: Body) -> None:
        message = aio_pika.Message(
            encode_body(body), delivery_mode=aio_pika.DeliveryMode.PERSISTENT
        )
        await self._channel.default_exchange.publish(message, queue)

    async def send_batch(self, queue: str, bodies: Sequence[bytes]) -> None:
        await asyncio.gather(*(self.send(queue, body) for body in bodies))

    async def consume(self, load: Load, on_ack: OnAck) -> None:
        """Consume until cancelled, with one cumulative ack (`multiple`) per batch."""
        channel = await self._connection.channel()
        await channel.set_qos(load.in_flight)
        queue = await channel.get_queue(load.queue, ensure=False)
        bodies: list[bytes] = []
        stopping = False

        async def handle(message: AbstractIncomingMessage) -> None:
            if stopping:
                return
            bodies.append(message.body)
            if len(bodies) == load.batch:
                batch = bodies[:]
                bodies.clear()
                await message.ack(multiple=load.batch > 1)
                on_ack(batch)

        tag = await queue.consume(handle)
        try:
            await asyncio.Event().wait()
        finally:
            # With a backlog, deliveries keep arriving. Stop them and their acks first, because a
            # frame on a closing channel can close the whole connection.
            stopping = True
            await queue.cancel(tag)
            await channel.close()
