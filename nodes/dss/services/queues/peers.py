"""RPC helpers for the operations that call several queue nodes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

import msgspec

from dss.base.errors import DssError
from dss.observe.logs import log_unexpected
from dss.transport.ports import Peer, Transport

log = logging.getLogger("dss.queues")

CALL_TIMEOUT_MS: Final = 5_000

_encode = msgspec.msgpack.Encoder().encode


async def call_each(
    transport: Transport,
    nodes: Iterable[str],
    method: str,
    request: object,
    timeout_ms: int = CALL_TIMEOUT_MS,
) -> tuple[dict[str, bytes], list[str]]:
    """Call `method` on all `nodes` at once. Return the responses by node, and who refused the call.

    A node of an older release refuses a method that it lacks. A node that times out is in neither
    result, so that the caller does not wait for it again.
    """
    nodes, body = list(nodes), _encode(request)
    calls = [transport.call(node, method, body, timeout_ms) for node in nodes]
    results = await asyncio.gather(*calls, return_exceptions=True)
    responses, refused = {}, []
    for node, result in zip(nodes, results, strict=True):
        if isinstance(result, bytes):
            responses[node] = result
        elif not isinstance(result, DssError):
            raise result
        elif result.status == 503:
            refused.append(node)
    return responses, refused


def serve(
    transport: Transport, method: str, schema: Any, handle: Callable[[Any], Awaitable[object]]
) -> None:
    """Serve `method` with a coroutine function, which gets the request decoded as `schema`."""
    decode = msgspec.msgpack.Decoder(schema).decode
    tasks: set[asyncio.Task[None]] = set()

    async def respond(request: Any, reply: Callable[[int, bytes], None]) -> None:
        try:
            reply(200, _encode(await handle(request)))
        except DssError as error:
            reply(error.status, _encode(error.body()))
        except Exception as bug:
            log_unexpected(log, f"call {method}", bug)
            reply(500, _encode(DssError("see the node's log").body()))

    def on_call(peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
        task = asyncio.get_running_loop().create_task(respond(decode(body), reply))
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    transport.on_call(method, on_call)
