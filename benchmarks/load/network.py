"""Count the elections on slow links, and the traffic of an idle cluster."""

import asyncio
import os
import socket
import struct
from collections import defaultdict
from contextlib import closing, suppress
from functools import partial
from time import monotonic

import redis.asyncio as redis

from benchmarks.load.testbed import Testbed
from dss.base.tasks import TaskSet
from dss.client import DssError

LINK_BYTES_PER_S = 10e6 / 8
ROUND_TRIP_S = 0.07
MESSAGES = 6
CHUNK_BYTES = 16_384
HEADER_BYTES = 52
"""The TCP and IP headers of one packet."""
TCP_COUNTERS = struct.Struct("120xQQII")
"""The bytes and packets in each direction, in Linux's `struct tcp_info`."""
BALANCE_S = 8.0
"""The time in which a new cluster's leaders are balanced, and its Raft groups become quiescent."""
IDLE_S = 20.0


class Relay:
    """Carries the links between a testbed's nodes. It counts their bytes, and can slow them."""

    def __init__(self) -> None:
        self._writers: list[asyncio.StreamWriter] = []
        self.is_slow = False
        self._free_at_s: dict[tuple[str, str], float] = defaultdict(float)
        self._tasks = TaskSet()

    async def install(self, bed: Testbed, names: list[str]) -> None:
        """Relay the links among the nodes `names`, which must not have started yet."""
        listeners = {}

        def listen(links: list[tuple[str, str, int]]) -> list[int]:
            listeners.update({link: socket.create_server(("127.0.0.1", 0)) for link in links})
            return [listeners[link].getsockname()[1] for link in links]

        bed.nodes.route_peers(names, listen)
        bed.push_async_callback(self._tasks.stop)
        for link, sock in listeners.items():
            bed.callback(
                (await asyncio.start_server(partial(self._accept, *link), sock=sock)).close
            )

    @property
    def bytes(self) -> int:
        """The traffic of the open links, including packet headers and acknowledgements."""
        total = 0
        for sock in (w.get_extra_info("socket") for w in self._writers if not w.is_closing()):
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_COUNTERS.size)
            sent, received, *packets = TCP_COUNTERS.unpack(info)
            total += sent + received + HEADER_BYTES * sum(packets)
        return total

    def _accept(
        self,
        dialer: str,
        target: str,
        port: int,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        async def connect() -> None:
            with closing(writer), suppress(OSError):
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
                self._tasks.spawn(self._carry((dialer, target), reader, far_writer))
                await self._carry((target, dialer), far_reader, writer)

        self._writers.append(writer)
        self._tasks.spawn(connect())

    async def _carry(
        self, way: tuple[str, str], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        in_transit: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(64)

        async def deliver() -> None:
            while True:
                due_s, data = await in_transit.get()
                await asyncio.sleep(due_s - monotonic())
                if not writer.is_closing():
                    writer.write(data)

        delivering = self._tasks.spawn(deliver())
        with closing(writer), suppress(OSError):
            while data := await reader.read(CHUNK_BYTES):
                if self.is_slow:
                    start_s = max(monotonic(), self._free_at_s[way])
                    self._free_at_s[way] = start_s + len(data) / LINK_BYTES_PER_S
                await in_transit.put((self._free_at_s[way] + ROUND_TRIP_S / 2, data))
        delivering.cancel()


async def slow_link() -> dict[str, int]:
    """Send large messages over slow links. Return the numbers of elections and of failed sends."""

    def terms() -> int:
        return sum(group["term"] for group in bed.nodes.raft_groups("queue-1"))

    async with Testbed(queue=3, PARTITIONS="6") as bed:
        relay, failed = Relay(), 0
        await relay.install(bed, bed.nodes.names("queue"))
        await bed.start()
        queue = (await bed.clients(1))[0].queue("large")
        await queue.create()
        relay.is_slow = True
        await asyncio.sleep(BALANCE_S)
        before = await asyncio.to_thread(terms)
        for _ in range(MESSAGES):
            try:
                await queue.send(os.urandom(1_000_000))
            except DssError:
                failed += 1
            await asyncio.sleep(0.5)
        return {"elections": await asyncio.to_thread(terms) - before, "failed": failed}


async def idle_traffic() -> dict[str, float]:
    """Return an idle default cluster's traffic in MB per hour. Redis counts only the payload."""

    async def totals() -> dict[str, int]:
        stats = await store.info("stats")
        to_redis = stats["total_net_input_bytes"] + stats["total_net_output_bytes"]
        return {"to Redis": to_redis, "between nodes": relay.bytes}

    async with Testbed(3, 3, 2) as bed:
        relay = Relay()
        await relay.install(bed, bed.nodes.all_names())
        await bed.start()
        store = await bed.enter_async_context(redis.from_url(bed.redis_url))
        await asyncio.sleep(BALANCE_S)
        before = await totals()
        await asyncio.sleep(IDLE_S)
        after = await totals()
    return {path: (after[path] - before[path]) / IDLE_S * 3_600 / 1e6 for path in after}
