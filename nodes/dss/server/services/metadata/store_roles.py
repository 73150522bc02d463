"""A cache node's access to the roles of its Redis pair, which the lock nodes record."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from dss.base.errors import DssError, Unavailable
from dss.server.config.nodes import NodeSpec
from dss.server.core.metadata.commands import StoreRoles
from dss.server.services.metadata.calls import STORE_ROLES
from dss.server.transport.ports import Transport

_NO_QUORUM: Final = "a quorum of lock nodes must be reachable"


class StoreRolesClient:
    """Implements `backing_store.ports.RoleRecord`.

    Each request goes to all lock nodes at once, so that a hung one delays no failover.
    """

    def __init__(self, transport: Transport, lock_nodes: Callable[[], Sequence[NodeSpec]]) -> None:
        self.known: StoreRoles | None = None
        self._transport = transport
        self._lock_nodes = lock_nodes
        self._reading: set[str] = set()

    @property
    def problem(self) -> str:
        return _NO_QUORUM if self.known is None else ""

    def refresh(self) -> None:
        for node_id in {node.id for node in self._lock_nodes()} - self._reading:
            self._reading.add(node_id)
            call = STORE_ROLES.send(self._transport, node_id, b"")
            call.add_done_callback(partial(self._on_read, node_id))

    async def read(self) -> StoreRoles:
        return await self._propose(StoreRoles())  # No swap to term 0 can succeed.

    async def swap(self, roles: StoreRoles) -> bool:
        return await self._propose(roles) == roles

    def _on_read(self, node_id: str, call: asyncio.Future[bytes]) -> None:
        self._reading.discard(node_id)
        roles = _roles_in(call)
        if roles is not None and (self.known is None or roles.term > self.known.term):
            self.known = roles

    async def _propose(self, roles: StoreRoles) -> StoreRoles:
        body = msgspec.msgpack.encode(roles)
        calls = {STORE_ROLES.send(self._transport, node.id, body) for node in self._lock_nodes()}
        for call in calls:
            call.add_done_callback(_roles_in)  # retrieves the errors of the slower calls
        failures_left = len(calls) // 2
        while calls and failures_left >= 0:
            done, calls = await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
            for call in done:
                if (found := _roles_in(call)) is not None:
                    self.known = found  # even with a lower term, as after a restore
                    return found
                # Once most nodes have refused, as during an election, a retry is quicker than
                # waiting for the rest. An unreachable node says nothing about the others.
                failures_left -= call.cancelled() or call.exception() is None
        raise Unavailable(_NO_QUORUM)


def _roles_in(call: asyncio.Future[bytes]) -> StoreRoles | None:
    """Return the record in a finished call's response, or None if the call has failed."""
    try:
        response = STORE_ROLES.response.decode(call.result())
    except DssError, asyncio.CancelledError:
        return None
    return msgspec.convert(response.body["roles"], StoreRoles) if response.status == 200 else None
