"""A plaintext port on the loopback interface, for a port-forward to a node that requires TLS.

Browsers do not trust a cluster's CA, so they would warn about the node's certificate.
"""

import asyncio
import contextlib
import socket
import threading
from collections.abc import Iterator
from typing import Final
from urllib.parse import urlsplit

from dss.base.errors import EXIT_UNREACHABLE
from dss.base.limits import KIB
from dss.cli.common.http import CliError
from dss.cli.kube.kubectl import tunnel_context

_HOST: Final = "127.0.0.1"
_CHUNK_BYTES: Final = 64 * KIB


@contextlib.contextmanager
def plaintext_relay(url: str, port: int) -> Iterator[str]:
    """Relay a local port, or a free one if `port` is 0, to a TLS port-forward. Yield its URL."""
    try:
        listener = socket.create_server((_HOST, port))
    except OSError as error:
        message = f"cannot listen on port {port} ({error.strerror}): choose another with --port"
        raise CliError(message, EXIT_UNREACHABLE) from None
    stopped = threading.Event()
    relay = _serve(listener, urlsplit(url).port, stopped)
    thread = threading.Thread(target=asyncio.run, args=(relay,), daemon=True)
    thread.start()
    try:
        yield f"http://{_HOST}:{listener.getsockname()[1]}"
    finally:
        stopped.set()
        thread.join()


async def _serve(listener: socket.socket, port: int | None, stopped: threading.Event) -> None:
    context = tunnel_context()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            from_node, to_node = await asyncio.open_connection(_HOST, port, ssl=context)
            try:
                await asyncio.gather(_copy(reader, to_node), _copy(from_node, writer))
            finally:
                to_node.transport.abort()

    with contextlib.closing(await asyncio.start_server(relay, sock=listener)):
        await asyncio.to_thread(stopped.wait)


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while chunk := await reader.read(_CHUNK_BYTES):
            writer.write(chunk)
            await writer.drain()
