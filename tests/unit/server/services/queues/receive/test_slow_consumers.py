"""A transfer never costs a lease, slow clients get smaller batches, and fast ones get full ones."""

import asyncio
import json
import socket
from contextlib import asynccontextmanager, suppress

import pytest

from dss.client.transport.stream import Stream
from dss.server.api.queues.stream import PATH
from dss.server.core.queues.commands import Message, QueueSettings
from dss.server.services.queues.receive import downlinks
from helpers.clients.raw_stream import RawStream
from helpers.controlled_clock import external_server
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.waiting import until

pytestmark = pytest.mark.slow

BODY = bytes(100_000)
BATCH = 30
BYTES_PER_S = 600_000
"""A batch takes five seconds or more."""
ARGS = {"max": BATCH, "visibility_ms": 3_000}


@asynccontextmanager
async def slow_link(setting, buffer_bytes):
    """Yield the URL of a proxy to the first node, which is slow towards the client."""
    tasks = []

    async def forward(reader, writer):
        with suppress(ConnectionError):
            try:
                while data := await reader.read(20_000):
                    await asyncio.sleep(len(data) / BYTES_PER_S)
                    writer.write(data)
            finally:
                writer.close()

    async def relay(reader, writer):
        node_reader, node_writer = await open_connection(setting, buffer_bytes)
        tasks.append(asyncio.gather(forward(reader, node_writer), forward(node_reader, writer)))

    async with await asyncio.start_server(relay, "127.0.0.1", 0) as server:
        try:
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def open_connection(setting, buffer_bytes):
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32_768)
    sock.connect(setting.runners[0].addresses[0])
    return await asyncio.open_connection(sock=sock, limit=buffer_bytes)


async def fill(setting, batches):
    service = setting.services[0]
    await service.put("scans", QueueSettings())
    for _ in range(batches * BATCH // 10):
        await service.send("scans", [Message(BODY, base64=True)] * 10)
    return service


@pytest.mark.parametrize("kind", ["http", "http, closing", "stream", "sdk, buffering proxy"])
def test_response_that_outlasts_its_lease__is_acknowledged_and_the_next_is_smaller(
    kind, monkeypatch
):
    monkeypatch.setattr("helpers.clients.raw_stream.RESPONSE_TIMEOUT_S", 50)

    async def scenario(setting):
        service, counts = await fill(setting, 2), []
        async with slow_link(setting, 10**8 if "buffering" in kind else 16_384) as url:
            sdk = Stream([url], path=PATH, role="queue")
            raw = RawStream(await setting.http.ws_connect(url + PATH))
            for _ in range(2):
                if "http" in kind:
                    headers = {"Connection": "close"} if "closing" in kind else {}
                    target = f"{url}/v1/queues/scans/receive"
                    body = await (
                        await setting.http.post(target, json=ARGS, headers=headers)
                    ).json()
                elif "sdk" in kind:
                    _, body = await sdk.request("receive", {"queue": "scans", **ARGS})
                else:
                    _, body = await raw.one("receive", queue="scans", **ARGS)
                receipts = [each["receipt"] for each in body["messages"]]
                outcomes = await service.settlements.ack("scans", receipts)
                assert {outcome.status for outcome in outcomes} == {200}
                counts.append(len(receipts))
            await sdk.close()
        assert BATCH == counts[0] > counts[1] > 0

    # The kernel's TCP timers run in real time. On the faster virtual clock, their pauses would look
    # like a hung client, whose leases expire.
    with external_server():
        run_with_queue_servers(scenario, partitions=1)


def test_client_that_stops_reading__loses_its_leases_and_slows_no_other():
    async def scenario(setting):
        service, body = await fill(setting, 1), json.dumps(ARGS)
        _, writer = await open_connection(setting, 16_384)
        head = "POST /v1/queues/scans/receive HTTP/1.1\r\nHost: 127.0.0.1\r\n"
        head += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
        writer.write((head + body).encode())
        for state in ("leased", "ready"):
            await until(lambda state=state: service.partitions.counts("scans")[state] == BATCH)
        writer.transport.abort()
        await until(lambda: not service._downlinks._responses)
        assert len((await setting.post("scans/receive", ARGS))[1]["messages"]) == BATCH

    run_with_queue_servers(scenario, partitions=1)


@pytest.mark.parametrize(("provisional", "counts"), [(False, [BATCH] * 3), (True, [2, 10, BATCH])])
def test_fast_link__plain_receives_are_full_and_a_prefetch_grows(provisional, counts, monkeypatch):
    monkeypatch.setattr(downlinks, "TARGET_S", 600)

    async def scenario(setting):
        service, url = await fill(setting, 3), f"{setting.urls[0]}/v1/queues/scans/receive"
        for count in counts:
            args = {"max": BATCH, "provisional": provisional}
            response = await setting.http.post(url, json=args, headers={"DSS-Client-Id": "a" * 16})
            receipts = [each["receipt"] for each in (await response.json())["messages"]]
            assert len(receipts) == count
            await service.settlements.ack("scans", receipts)

    run_with_queue_servers(scenario, partitions=1)
