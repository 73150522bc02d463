"""A TCP load balancer chooses a node per connection, so a refusal must end the connection."""

import asyncio
import json
from contextlib import asynccontextmanager, suppress

import pytest

from dss.base.errors import DssError
from dss.client.transport.discovery import Nodes
from dss.client.transport.http import HttpTransport, http_session
from dss.client.transport.stream import Stream
from helpers.waiting import run

CODES = {401: "unauthenticated", 421: "wrong_role", 429: "overloaded", 503: "no_quorum"}


@asynccontextmanager
async def refusing_server(status, is_body_late):
    """Yield a URL, and a list with the number of refused requests on each connection."""
    counts, writers = [], []
    body = json.dumps({"code": CODES[status], "detail": "refused"}).encode()

    async def serve(reader, writer):
        number = len(counts)
        counts.append(0)
        writers.append(writer)
        with suppress(asyncio.IncompleteReadError, OSError):
            while head := await reader.readuntil(b"\r\n\r\n"):
                counts[number] += b"/v1/cluster" not in head
                writer.write(b"HTTP/1.1 %d No\r\nContent-Length: %d\r\n\r\n" % (status, len(body)))
                if is_body_late:
                    await asyncio.sleep(0.01)
                writer.write(body)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        try:
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", counts
        finally:
            for writer in writers:
                writer.close()


async def most_refusals_on_one_connection(kind, status, *, is_proxy=True, is_body_late=False):
    async with refusing_server(status, is_body_late) as (url, counts), http_session({}) as http:
        nodes = Nodes(http, [url])
        nodes.may_be_proxy = lambda url: is_proxy
        stream = Stream([url], nodes=nodes)
        transport = stream if kind == "stream" else HttpTransport("lock", http, nodes)
        for _ in range(3):
            with pytest.raises(DssError):
                await transport.request("session.get", {"session": "1"})
        await stream.close()
    return max(counts)


@pytest.mark.parametrize("is_body_late", [False, True])
@pytest.mark.parametrize("status", [401, 421, 503])
@pytest.mark.parametrize("kind", ["stream", "http"])
def test_node_behind_a_proxy_refuses__the_retry_has_a_new_connection(kind, status, is_body_late):
    assert run(most_refusals_on_one_connection(kind, status, is_body_late=is_body_late)) == 1


@pytest.mark.parametrize(("status", "is_proxy"), [(429, True), (503, False)])
def test_new_connection_would_only_add_load__the_old_one_is_reused(status, is_proxy):
    assert run(most_refusals_on_one_connection("http", status, is_proxy=is_proxy)) == 3
