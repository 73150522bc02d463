"""A transfer that outlasts every liveness timeout completes in one attempt while its bytes move."""

import asyncio
import math
import os
from contextlib import asynccontextmanager, suppress

import pytest

from dss.client import connect
from dss.client.sync.connection import REQUEST_ID, BlockingConnection
from dss.client.transport import health
from dss.client.transport import http as http_transport
from dss.client.transport.link import encode_request
from dss.server.api.common import stream as node_stream
from helpers.in_process.cache_cluster import cluster
from helpers.in_process.cache_http import http
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.waiting import run

pytestmark = pytest.mark.slow

VALUE = os.urandom(60_000)
"""It takes 3 s, and fits the relay's buffers, so the sender's kernel sees no progress."""


@asynccontextmanager
async def slow_relay(port):
    tasks = []

    async def forward(reader, writer):
        with suppress(ConnectionError):
            try:
                while data := await reader.read(1_000):
                    await asyncio.sleep(len(data) / 20_000)
                    writer.write(data)
            finally:
                writer.close()

    async def relay(reader, writer):
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
        tasks.append(asyncio.gather(forward(reader, far_writer), forward(far_reader, writer)))

    async with await asyncio.start_server(relay, "127.0.0.1", 0) as server:
        try:
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", tasks
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


def transfer_blocking(target):
    connection = BlockingConnection(target, "cache", print, lambda _: [False])
    connection.open()
    for op, args in [("set", {"key": "k", "value": VALUE}), *[("get", {"key": "k"})] * 2]:
        _, body = connection.request(encode_request(REQUEST_ID, op, args), op, args, math.inf, None)
    return body["value"]


@pytest.mark.parametrize("transport", ["stream", "http", "blocking"])
def test_upload_and_download__keep_their_connection(tmp_path, monkeypatch, transport):
    monkeypatch.setattr(health, "DEAD_S", 1.5)
    monkeypatch.setattr(node_stream, "STREAM_HEARTBEAT_S", 1.0)
    monkeypatch.setattr(http_transport, "RESPONSE_TIMEOUT_S", 1.5)

    async def scenario():
        async with (
            cluster(tmp_path) as servers,
            http(servers) as (_, node, _),
            slow_relay(node("").port) as (url, connections),
            connect(url) as client,
        ):
            channel = client.cache._requests.channel
            if transport == "http":
                channel._http_until_s = math.inf
            await client.cache.get("k")
            if transport == "blocking":
                target = channel.stream.opened.target
                assert await asyncio.to_thread(transfer_blocking, target) == VALUE
                return
            before = len(connections)
            await client.cache.set("k", VALUE)
            assert [await client.cache.get("k") for _ in range(2)] == [VALUE, VALUE]
            assert len(connections) == before

    run(scenario())


def test_extension__overtakes_the_upload_of_its_own_client():
    async def scenario(setting):
        async with (
            slow_relay(setting.runners[0].addresses[0][1]) as (url, _),
            connect(url) as client,
        ):
            queue = client.queue("photos")
            await queue.create()
            await queue.send("held")
            [held] = await queue.receive(wait=30)
            upload = asyncio.create_task(queue.send(VALUE * 3))
            await asyncio.sleep(0.1)
            await queue.extend(held, visibility=60)
            assert (await setting.get("photos/stats"))[1]["sent"] == 1
            await upload

    run_with_queue_servers(scenario)
