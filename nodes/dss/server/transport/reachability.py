"""Round-trip reachability probes. An established link may be stalled, or work only one way.

Every node responds to an echo immediately. A node can also probe others on request, which lets the
caller distinguish a dead node from one that only the caller cannot reach.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from dss.base.errors import Indeterminate, Unavailable
from dss.server.transport.ports import Peer, Transport
from dss.server.transport.rpc import Method

ECHO: Final = "link.echo"
"""The method name of the echo call. An "unknown method" error counts as a reply too."""
REACH: Final = Method[list[str], list[str]]("link.reach")
"""The indirect probe. The callee probes the given node ids and returns the reachable ones."""


async def probe_reachable(
    transport: Transport, nodes: Iterable[str], timeout_ms: int
) -> dict[str, None]:
    """Probe `nodes` concurrently, and return those that reply within `timeout_ms`."""
    calls = {node: transport.call(node, ECHO, b"", timeout_ms) for node in nodes}
    echoes = await asyncio.gather(*calls.values(), return_exceptions=True)
    return {
        node: None
        for node, echo in zip(calls, echoes, strict=True)
        if not isinstance(echo, Indeterminate | Unavailable)
    }


def probe_via(
    transport: Transport, node: str, others: Iterable[str], timeout_ms: int
) -> asyncio.Future[bytes]:
    """Ask `node` which of `others` it can reach. Decode the response with `decode_reachable`."""
    return REACH.send(transport, node, list(others), timeout_ms)


def decode_reachable(response: bytes) -> dict[str, None]:
    """Return the reachable node ids in the response to `probe_via`."""
    return dict.fromkeys(REACH.response.decode(response))


def serve_probes(transport: Transport, timeout_ms: int, can_lead: Callable[[], bool]) -> None:
    """Register the handler for `probe_via`, which gives each probed node `timeout_ms` to reply.

    Leaders use the probe to choose a successor. Unless `can_lead` returns True, this node reports
    that it reaches no node, which keeps leaders of every release from handing over to it.
    """

    async def probe(peer: Peer, others: list[str]) -> list[str]:
        return list(await probe_reachable(transport, others if can_lead() else [], timeout_ms))

    REACH.serve(transport, probe)
