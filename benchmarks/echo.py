"""A TCP echo server and its client: the baseline for a round trip between two event loops.

Run the server with `python benchmarks/echo.py PORT`.
"""

import asyncio
import sys
from typing import cast

import uvloop


class EchoClient(asyncio.Protocol):
    """The client side. Set `response` to a new future before each write; the echo resolves it."""

    response: asyncio.Future[bytes]

    def data_received(self, data: bytes) -> None:
        self.response.set_result(data)


class _Echo(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._write = cast(asyncio.Transport, transport).write

    def data_received(self, data: bytes) -> None:
        self._write(data)


async def serve(port: int) -> None:
    server = await asyncio.get_running_loop().create_server(_Echo, "127.0.0.1", port)
    await server.serve_forever()


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[1])))
