"""Finds a client for an asyncio worker whose `client` is not set."""

import asyncio
from typing import Final

from dss.base.errors import Invalid
from dss.client import open_clients
from dss.client.client import Client

NO_CLIENT: Final = (
    "this worker has no client yet, and none is connected on this event loop. In a web "
    "application, use FastAPI(lifespan=worker.lifespan()). In a test, run that lifespan: use "
    "`with TestClient(app)`, or `async with worker.lifespan()` around httpx.AsyncClient. "
    "Elsewhere, set worker.client to a connected client"
)


def default_client(loop: asyncio.AbstractEventLoop | None) -> Client:
    """Return the oldest open client of `loop`, or raise Invalid if there is no clear choice.

    A thread without a loop, such as that of a `def` handler, passes None. It gets the client of the
    only event loop that has one. Blocking clients do not count, because a library such as Django's
    cache backend may have connected them with other settings.
    """
    loops = open_clients.application_loops() if loop is None else [loop]
    if len(loops) > 1:
        raise Invalid(
            "this worker has no client yet, and several event loops have one: set worker.client, "
            "or use worker.lifespan()"
        )
    entries = open_clients.of_loop(loops[0]) if loops else []
    if len({entry.endpoints for entry in entries}) > 1:
        raise Invalid(
            "this worker has no client yet, and the open clients have different endpoints, so a "
            "task could reach the wrong cluster: set worker.client, or use worker.lifespan()"
        )
    for entry in entries:
        client: Client | None = entry.client()
        if client is not None:
            return client
    raise Invalid(NO_CLIENT)
