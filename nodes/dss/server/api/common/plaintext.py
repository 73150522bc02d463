"""Screens the HTTP requests that reach a TLS-enabled node in plaintext.

With TLS=require, they are refused. With TLS=allow, their senders are listed, so that an
administrator can tell when it is safe to switch to `require`.
"""

import time
from collections.abc import Awaitable, Callable
from itertools import islice
from typing import Final

import msgspec
from aiohttp import hdrs, web

from dss.base.client_identity import parse_identity
from dss.base.errors import DssError
from dss.base.limits import LABEL_CHARS_MAX
from dss.server.api.common.problem import problem_response
from dss.server.common.internal_limits import PLAINTEXT_CLIENT_MS
from dss.server.transport.tls import Tls

PLAINTEXT_CLIENTS_MAX: Final = 100
"""How many plaintext clients a node remembers and lists."""

_Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


class PlaintextClient(msgspec.Struct, frozen=True, order=True):
    """A client that has a plaintext connection to the node, or had one in the last minute."""

    address: str
    """The IP address from which the client connects."""
    name: str
    """The client's name from `connect(name=…)`, or else its `User-Agent` header."""


class _TlsRequired(DssError):
    code = "tls_required"
    status = 400


class PlaintextClients:
    """Refuses or records the plaintext requests to one node."""

    def __init__(self, tls: Tls) -> None:
        self.tls = tls
        self._connected: dict[object, PlaintextClient] = {}
        self._departed: dict[PlaintextClient, float] = {}
        """Maps each client to the time of its last disconnect, oldest first."""

    def screen(self, handler: _Handler) -> _Handler:
        """Wrap the server's request handler."""

        def handle(request: web.BaseRequest) -> Awaitable[web.StreamResponse]:
            if not request.secure:
                if self.tls.required:
                    return _refuse()
                if request.protocol not in self._connected and request.transport is not None:
                    self._connected[request.protocol] = _client_of(request)
            return handler(request)

        return handle

    def on_disconnect(self, connection: object) -> None:
        if (client := self._connected.pop(connection, None)) is not None:
            self._departed.pop(client, None)
            self._departed[client] = time.monotonic()
            if len(self._departed) > PLAINTEXT_CLIENTS_MAX:
                del self._departed[next(iter(self._departed))]

    def recent(self) -> list[PlaintextClient]:
        """Return up to PLAINTEXT_CLIENTS_MAX clients that use plaintext, or did so recently."""
        cutoff_s = time.monotonic() - PLAINTEXT_CLIENT_MS / 1_000
        clients = dict.fromkeys(self._connected.values())
        clients.update((client, None) for client, at_s in self._departed.items() if at_s > cutoff_s)
        return sorted(islice(clients, PLAINTEXT_CLIENTS_MAX))


def _client_of(request: web.BaseRequest) -> PlaintextClient:
    name = parse_identity(request.headers)[1] or request.headers.get(hdrs.USER_AGENT, "")
    printable = "".join(filter(str.isprintable, name[:LABEL_CHARS_MAX]))
    return PlaintextClient(request.remote or "unknown", printable)


async def _refuse() -> web.StreamResponse:
    response = problem_response(
        _TlsRequired(
            "this node requires TLS: use https://, with the cluster's CA in DSS_CA_FILE (for curl, "
            "--cacert)"
        )
    )
    response.force_close()
    return response
