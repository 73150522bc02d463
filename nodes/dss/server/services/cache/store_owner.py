"""Tells a cache node's backing store which installation the node belongs to (see tenancy.py)."""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from dss.base.errors import Conflict, DssError, Unavailable
from dss.base.tasks import BackgroundService, supervised
from dss.server.backing_store.challenge import check_stopped
from dss.server.backing_store.tenancy import EMPTY, OLDER, UNMARKED
from dss.server.common.periodic import aligned_delay_s
from dss.server.config.nodes import NodeConfig
from dss.server.core.metadata.commands import InstallationId
from dss.server.services.cache.process import CacheProcess
from dss.server.services.installation import Installation
from dss.server.services.metadata.calls import INSTALLATION
from dss.server.transport.ports import Peer, Transport

log = logging.getLogger("dss.cache")

POLL_INTERVAL_S: Final = 0.5
BOOTSTRAP_POLL_S: Final = 0.025
BOOTSTRAP_S: Final = 3.0
"""For this long after a link changes, a node without an id polls often, so that a new cluster has
marked its store by the time that it is ready.
"""
ADOPTION_TIMEOUT_S: Final = 10.0
"""A pair may first have to choose a primary."""


class StoreOwner(BackgroundService):
    """Follows the lock nodes' installation id, and empties the cache if the store becomes foreign.

    Args:
        was_upgraded: True if the last process on this data directory marked no backing store.
    """

    def __init__(
        self,
        cache: CacheProcess,
        installation: Installation,
        transport: Transport,
        nodes: Callable[[], NodeConfig],
        *,
        was_upgraded: bool,
    ) -> None:
        super().__init__()
        self._cache, self._tenancy = cache, cache.memory.tenancy
        self._installation, self._transport, self._nodes = installation, transport, nodes
        self._was_upgraded = was_upgraded
        self._reports: dict[Peer, InstallationId] = {}
        self._losses = 0
        self._previous_id = installation.id
        self._link_changed = asyncio.Event()
        self._on_link()
        transport.on_link(self._on_link)

    async def confirm(self, lock_node: str) -> None:
        """Raise Unavailable unless this node and the store are part of a lock node's restore."""
        await self._refresh()
        peer, own = self._transport.peer(lock_node), self._tenancy.own
        if peer is None or own is None or self._reports.get(peer, InstallationId()) != own:
            raise Unavailable("this node does not know the restored installation yet")
        await self._cache.memory.slot_owner(0)

    async def adopt(self, mark: str) -> None:
        """Take over a store that has this mark, or raise Conflict. This is idempotent.

        The mark's installation must have stopped. OLDER accepts an older SQLite file instead.
        """
        if mark == OLDER:
            self._tenancy.accepts_older = True
        elif self._tenancy.allows(mark) or await self._is_abandoned(mark):
            self._tenancy.adopted = mark
        try:
            await self._wait_for_store()
        finally:
            self._tenancy.accepts_older = False

    async def _is_abandoned(self, mark: str) -> bool:
        """Return False if the store has another mark. Raise Conflict if its owner may run."""
        return await check_stopped(self._cache.memory.mark_holders(), mark)

    async def _wait_for_store(self) -> None:
        reason = "the store does not respond"
        with suppress(TimeoutError):
            async with asyncio.timeout(ADOPTION_TIMEOUT_S):
                # Each request makes the store check its mark, so there is no event to wait for.
                while reason := await self._store_problem():  # noqa: ASYNC110
                    await asyncio.sleep(POLL_INTERVAL_S)
        if reason := reason or await self._store_problem():
            raise Conflict("not_adopted", f"the store is not adopted yet: {reason}")

    async def _store_problem(self) -> str:
        self._tenancy.check_at = 0.0
        try:
            await self._cache.memory.slot_owner(0)
        except DssError as error:
            return error.message
        return ""

    def _on_link(self, *_: object) -> None:
        peers = [peer for node in self._nodes().peers if (peer := self._transport.peer(node.id))]
        hints = {self._installation.id, *(peer.lineage.installation for peer in peers)}
        if self._was_upgraded:
            hints.add(UNMARKED)
        self._tenancy.hints = hints
        self._eager_until_s = time.monotonic() + BOOTSTRAP_S
        self._link_changed.set()

    @supervised
    async def _run(self) -> None:
        while True:
            self._link_changed.clear()
            await self._refresh()
            is_eager = not self._installation.id and time.monotonic() < self._eager_until_s
            delay_s = BOOTSTRAP_POLL_S if is_eager else aligned_delay_s(POLL_INTERVAL_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await self._link_changed.wait()

    def _report_empty_store(self) -> None:
        """Report a loss once, if the store is empty although this installation has run before."""
        own = self._tenancy.own
        if own and own.id and own.id == self._previous_id and self._tenancy.first_mark == EMPTY:
            self._previous_id = ""
            self._cache.memory.losses_detected += 1
            log.warning(
                "the backing store is empty, although this cluster has run before. If its data was "
                "moved, or MEMORY_URL is wrong, stop the cache nodes and correct that"
            )

    async def _refresh(self) -> None:
        """Request the id from each lock node whose current process has not reported one."""
        found = (self._transport.peer(node.id) for node in self._nodes().raft_peers)
        peers = {peer.node_id: peer for peer in found if peer is not None}
        reports = {p: one for p, one in self._reports.items() if one.id and p in peers.values()}
        pending = [node for node, peer in peers.items() if peer not in reports]
        if pending:
            responses, _ = await INSTALLATION.call_each(self._transport, pending, b"")
            reports |= {peers[node]: one for node, one in responses.items()}
        self._reports = reports
        votes, known = list(self._reports.values()), self._installation.id
        if votes:
            own = max(votes, key=lambda one: (bool(one.id), votes.count(one), one.id == known))
            self._tenancy.set_own(own)
            self._installation.adopt(own.id or known)
        self._report_empty_store()
        if self._losses != self._tenancy.losses:
            self._losses = self._tenancy.losses
            self._cache.reset(
                "the backing store or this node now belongs to another installation, or the store "
                "is an older copy"
            )
