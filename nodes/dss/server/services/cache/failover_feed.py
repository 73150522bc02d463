"""Supplies cache failover with what other nodes know: store outages, and recorded lease lengths."""

import asyncio
from collections.abc import Callable, Collection, Iterable
from typing import Final

from dss.base.errors import DssError
from dss.base.tasks import BackgroundService, supervised
from dss.server.common.node_problems import STORE_UNREACHABLE
from dss.server.common.periodic import aligned_delay_s
from dss.server.core.mesi.effects import LeasesRecorded, StoreOutage
from dss.server.services.cache.process import CacheProcess
from dss.server.services.metadata.calls import CACHE_LEASES
from dss.server.transport.ports import Transport

POLL_INTERVAL_S: Final = 0.25


class FailoverFeed(BackgroundService):
    """Records this node's lease length with the lock nodes, and passes events to the core.

    Args:
        problems_of: returns the causes of the problems of this node or of a connected peer.
        installation: returns the installation id. Metadata without one has no recorded leases.
    """

    def __init__(
        self,
        cache: CacheProcess,
        transport: Transport,
        lock_nodes: Callable[[], Iterable[str]],
        problems_of: Callable[[str], Collection[str]],
        installation: Callable[[], str],
    ) -> None:
        super().__init__()
        self._cache, self._transport, self._lock_nodes = cache, transport, lock_nodes
        self._problems_of, self._installation = problems_of, installation
        self._recorded_for = ""

    @supervised
    async def _run(self) -> None:
        cache, reported = self._cache, ("", StoreOutage(()))
        while True:
            nodes = (node for node in cache.peers if STORE_UNREACHABLE in self._problems_of(node))
            outage = StoreOutage(tuple(nodes))
            if cache.is_running and reported != (cache.core.boot, outage):
                cache.notify(outage)
                reported = (cache.core.boot, outage)
            is_needed = cache.is_running and cache.core.needs_leases
            if is_needed or self._recorded_for != self._installation():
                # Every lock node gets the request, so that a hung one delays no failover.
                for node in self._lock_nodes():
                    if not self._tasks.is_running(node):
                        self._tasks.spawn(self._record_lease(node), node)
            await asyncio.sleep(aligned_delay_s(POLL_INTERVAL_S))

    async def _record_lease(self, lock_node: str) -> None:
        cache, installation = self._cache, self._installation()
        sent_ms, lease_ms = cache.now_ms(), cache.core.agent.lease_ms
        try:
            response = await CACHE_LEASES.call(self._transport, lock_node, lease_ms)
        except DssError:
            return
        # A lock node of 0.4.0 omits the leases while it replays the start of its log.
        if response.status == 200 and (leases := response.body.get("leases")) is not None:
            self._recorded_for = installation
            cache.notify(LeasesRecorded(tuple(leases.items()), sent_ms))
