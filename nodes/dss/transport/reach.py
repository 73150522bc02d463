"""Round-trip reachability probes. An established link may be stalled, or work only one way.

Every node responds to an echo immediately. A node can also probe others on request, which lets the
caller distinguish a dead node from one that only the caller cannot reach.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from dss.base.errors import Indeterminate, Unavailable
from dss.transport.ports import Peer, Transport

ECHO: Final = "link.echo"
"""The method name of the echo call. An "unknown method" error counts as a reply too."""
REACH: Final = "link.reach"
"""The method name of the indirect probe. The callee probes the given node ids and returns the
reachable ones. Older releases reject it.
"""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[str]).decode


async def reached(transport: Transport, nodes: Iterable[str], timeout_ms: int) -> dict[str, None]:
    """Probe `nodes` concurrently, and return those that reply within `timeout_ms`."""
    asked = {node: transport.call(node, ECHO, b"", timeout_ms) for node in nodes}
    echoes = await asyncio.gather(*asked.values(), return_exceptions=True)
    return {
        node: None
        for node, echo in zip(asked, echoes, strict=True)
        if not isinstance(echo, Indeterminate | Unavailable)
    }


def ask_reach(
    transport: Transport, node: str, others: Iterable[str], timeout_ms: int
) -> asyncio.Future[bytes]:
    """Ask `node` which of `others` it can reach. Decode the response with `decode_reachable`."""
    return transport.call(node, REACH, _encode(list(others)), timeout_ms)


def told_reach(answer: bytes) -> dict[str, None]:
    """Return the reachable node ids in the response to `probe_via`."""
    return dict.fromkeys(_decode(answer))


def serve_reach(transport: Transport, timeout_ms: int) -> None:
    """Register the handler for `probe_via`, which gives each probed node `timeout_ms` to reply."""
    answering: set[asyncio.Task[None]] = set()

    async def answer(others: list[str], reply: Callable[[int, bytes], None]) -> None:
        reply(200, _encode(list(await reached(transport, others, timeout_ms))))

    def asked(peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
        task = asyncio.get_running_loop().create_task(answer(_decode(body), reply))
        answering.add(task)
        task.add_done_callback(answering.discard)

    transport.on_call(REACH, asked)
