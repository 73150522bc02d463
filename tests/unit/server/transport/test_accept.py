"""Tests the TCP listener that applies backpressure."""

import asyncio
import socket

from dss.server.transport.accept import ACCEPTS_PER_ITERATION, listen


class Echo(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


def test_closed_with_clients_in_the_backlog__they_are_served() -> None:
    async def scenario() -> None:
        acceptor = await listen("127.0.0.1", 0, lambda: 0.0, Echo)
        address = acceptor.sockets[0].getsockname()
        # The event loop is blocked meanwhile, so the connections stay in the kernel's backlog.
        clients = [socket.create_connection(address) for _ in range(ACCEPTS_PER_ITERATION + 5)]
        for client in clients:
            client.sendall(b"asked")
            client.setblocking(False)
        acceptor.close()
        await acceptor.wait_closed()
        loop = asyncio.get_running_loop()
        for client in clients:
            assert await asyncio.wait_for(loop.sock_recv(client, 5), 10) == b"asked"
            client.close()

    asyncio.run(scenario())
