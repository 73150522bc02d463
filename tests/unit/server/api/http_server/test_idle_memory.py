"""The memory of a connection between two requests."""

import asyncio
import sys

import aiohttp
from aiohttp import web

from dss.server.api.http_server.connections import Connections
from helpers.waiting import run, until


def test_large_response_was_sent__its_idle_connection_does_not_keep_the_body():
    body = bytes(900_000)

    async def handle(request):
        return web.Response(body=body)

    async def main():
        references, tracker = sys.getrefcount(body), Connections(web.Server(handle), 600)
        server = await asyncio.get_running_loop().create_server(
            tracker.create_protocol, "127.0.0.1", 0
        )
        async with server, aiohttp.ClientSession() as http:
            async with http.get(
                f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            ) as response:
                assert await response.read() == body
            await until(lambda: tracker._idle)
            kept = sys.getrefcount(body) - references
        assert not kept

    run(main())
