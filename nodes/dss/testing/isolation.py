"""Points this process's clients with default endpoints at a test cluster, and back.

A client that connects later finds the test cluster through DSS_ENDPOINTS. An open client moves to
it as if its own cluster had been reset (see client/transport/installation.py).
"""

import asyncio
import os
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import wait
from typing import Any, Final, NamedTuple

from dss.base.errors import Invalid, Unavailable
from dss.client import Client, open_clients
from dss.client.queues import heartbeat
from dss.client.transport.discovery import Nodes
from dss.client.worker.base import running_workers

MOVE_S: Final = 30.0
"""How long the event loop of another thread gets to move its client."""
_POLL_S: Final = 0.05
_CLOSING_ITERATIONS: Final = 3
"""An aborted stream needs this many iterations of its loop to end its pool and its near cache."""
_SHARED_CLIENTS: Final = {"dss.django.cache": "_clients", "dss.django_tasks.backend": "_clients"}
"""The dictionaries in which integrations keep a client whatever DSS_ENDPOINTS is, by module."""


class _Previous(NamedTuple):
    """Where a client was connected before its move."""

    endpoints: Sequence[str]
    installation: str


class Isolation:
    """Keeps the process away from its default cluster, from now until `end`.

    Args:
        endpoints: the test cluster's URLs, separated by commas.
        installation: the test cluster's installation id.
    """

    def __init__(self, endpoints: str, installation: str) -> None:
        self.endpoints = endpoints.split(",")
        self.earlier = {nodes for weak in open_clients.origins.keyrefs() if (nodes := weak())}
        """The nodes of the clients that had connected before."""
        self._moved: dict[Nodes, _Previous] = {}
        self._shared_before = {module: set(_shared_clients(module)) for module in _SHARED_CLIENTS}
        self._variables = _set_variables(
            {"DSS_ENDPOINTS": endpoints, "DSS_TOKEN": None, "DSS_CA_FILE": None}
        )
        open_clients.isolations.append(self)
        try:
            for nodes in self.earlier:
                origin = open_clients.origins[nodes]
                is_elsewhere = nodes.endpoints != self.endpoints
                if origin.has_default_endpoints and is_elsewhere and origin.pid == os.getpid():
                    self._moved[nodes] = _Previous(nodes.endpoints, nodes.installation.id)
                    _move(nodes, self.endpoints, installation)
        except BaseException:
            self.end()
            raise

    def _has_consumers(self) -> bool:
        """Return True if a worker or consumer would receive real messages after a move back."""
        moved = self._moved
        return bool(running_workers) or any(nodes in moved for nodes in heartbeat.consumer_nodes())

    def end(self) -> None:
        """Restore the environment, and move the clients back unless a consumer still runs.

        A client that has connected meanwhile stays with the test cluster. It may belong to a
        fixture whose teardown deletes data.
        """
        open_clients.isolations.remove(self)
        _set_variables(self._variables)
        if self._has_consumers():
            return
        for nodes, previous in self._moved.items():
            _move(nodes, previous.endpoints, previous.installation)
        for module, before in self._shared_before.items():
            shared = _shared_clients(module)
            for key in shared.keys() - before:  # The integration connects again on its next use.
                kept = shared.pop(key)
                getattr(kept, "client", kept).close()


def check_isolated(client: Client) -> None:
    """Raise Invalid if a worker's client has connected to another cluster before the test cluster.

    An application may read DSS_ENDPOINTS itself at import, so its endpoints only look chosen.
    """
    nodes = client._queues.stream.nodes  # noqa: SLF001
    active: list[Isolation] = open_clients.isolations
    test_urls = {url for isolation in active for url in isolation.endpoints}
    if active and nodes in active[-1].earlier and test_urls.isdisjoint(nodes.endpoints):
        raise Invalid(
            "the worker would consume the tasks of another cluster, because its client has "
            "connected with explicit endpoints before the test cluster started: call connect() "
            "without endpoints, or set pytest's `dss_autouse = true` if they come from "
            "DSS_ENDPOINTS"
        )


def _shared_clients(module: str) -> dict[str, Any]:
    return getattr(sys.modules.get(module), _SHARED_CLIENTS[module], {})


def _move(nodes: Nodes, endpoints: Sequence[str], installation: str) -> None:
    """Move a client, so that none of its later requests reaches its previous cluster."""

    async def move() -> None:
        nodes.move_to(endpoints, installation)
        for _ in range(_CLOSING_ITERATIONS):
            await asyncio.sleep(0)

    loop = open_clients.origins[nodes].loop()
    if loop is None or loop.is_closed() or nodes.http.closed:
        return
    if loop is asyncio._get_running_loop() or not loop.is_running():  # noqa: SLF001
        nodes.move_to(endpoints, installation)
        return
    moving = asyncio.run_coroutine_threadsafe(move(), loop)
    for _ in range(round(MOVE_S / _POLL_S)):
        if wait([moving], _POLL_S).done or not loop.is_running():
            return
    raise Unavailable(
        f"a client cannot change its cluster, because its event loop was blocked for {MOVE_S:g} s. "
        "Start the test cluster before that client connects, as pytest's `dss_autouse = true` does"
    )


def _set_variables(values: Mapping[str, str | None]) -> dict[str, str | None]:
    """Set environment variables, or unset those that are None. Return their previous values."""
    previous = {name: os.environ.pop(name, None) for name in values}
    os.environ.update({name: value for name, value in values.items() if value is not None})
    return previous
