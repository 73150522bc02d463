"""Feature level checks for queue definitions.

Every queue node reads every queue's definition, so all of them must support it. The metadata group
cannot enforce that, because it and each partition raise their feature levels separately.
"""

import asyncio
from contextlib import suppress
from typing import Final

from dss.base.errors import Conflict, DssError, RemoteError, Unavailable
from dss.base.ids import partition_group
from dss.base.levels import BASE_LEVEL
from dss.server.config.nodes import NodeConfig
from dss.server.core.queues.commands import Configure, QueueSettings, queue_codec
from dss.server.engine.levels import refusal
from dss.server.services.metadata.calls import LED
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Transport

LAYOUT_LEVEL: Final = QueueSettings.field_levels["partitions"]
LED_TIMEOUT_MS: Final = 1_000
RISE_CHECKS: Final = 20
RISE_CHECK_INTERVAL_S: Final = 0.1
"""The partitions of a new cluster reach their feature level shortly after the nodes are ready. The
creation of a queue waits for that, because the queue would otherwise use all partitions for good.
"""

_codec = queue_codec()


def level_error(feature: str, level: int) -> Conflict:
    return Conflict(
        "feature_level",
        f"{feature} needs feature level {level} in all partitions: it rises by itself once every "
        "queue node supports it (dss members list)",
    )


class Levels:
    """Determines which queue settings all queue nodes support."""

    def __init__(
        self, transport: Transport, view: MetadataView, partitions: Partitions, config: NodeConfig
    ) -> None:
        self._transport = transport
        self._view = view
        self._partitions = partitions
        self._config = config
        self._reported: dict[int, int] = {}
        """The levels that other leaders have reported, by partition. A level never falls."""

    def check(self, settings: QueueSettings) -> None:
        """Refuse queue settings that some queue node's release is too old to support.

        Raises:
            RemoteError: 409 `feature_level`, if a partition's feature level is too low.
            Unavailable: the feature level of a queue node cannot be confirmed.
        """
        need = _codec.level_of(Configure("", 0, 0, settings))
        if need == BASE_LEVEL:
            return
        confirmed: set[str] = set()
        for partition, machine in self._partitions.machines.items():
            if machine.level < need:
                raise RemoteError(409, refusal(partition_group(partition), machine.level, need))
            confirmed.update(self._view.table[partition].nodes)
        for node, level in self._peer_levels().items():
            if node not in confirmed and (level or 0) < need:
                raise Unavailable(
                    f"{node} is unreachable or runs an older release, and may not support these "
                    "settings: retry when it is back and upgraded",
                    retry_after_ms=1_000,
                )

    async def supports_layouts(self) -> bool:
        """Return True if a new queue may have a layout, which is a subset of the partitions.

        All partitions must have reached LAYOUT_LEVEL. No node that stores one can then return to a
        release that ignores layouts, and no partition has a size limit of its own.

        Raises:
            Unavailable: the feature level of a partition cannot be determined.
        """
        supported = [self._config.feature_level_max, *self._peer_levels().values()]
        if any(level is not None and level < LAYOUT_LEVEL for level in supported):
            return False
        if any(entry.layout for entry in self._view.queues.values()):
            return True
        for check in range(1 if None in supported else RISE_CHECKS):
            if check:
                await asyncio.sleep(RISE_CHECK_INTERVAL_S)
            if self._lagging():
                await asyncio.gather(*map(self._request_levels, self._view.queue_nodes))
            if not self._lagging():
                return True
        if any(self._lagging().values()):
            return False
        raise Unavailable(
            "a partition has no leader, so its feature level is unknown; no queue was created",
            retry_after_ms=1_000,
        )

    async def has_reached(self, level: int) -> bool:
        """Return True if all partitions are known to have a feature level."""
        if self._lagging(level):
            await asyncio.gather(*map(self._request_levels, self._view.queue_nodes))
        return not self._lagging(level)

    def _peer_levels(self) -> dict[str, int | None]:
        """Return the level that each other queue node supports, or None if it is not connected."""
        peers = {node: self._transport.peer(node) for node in self._view.queue_nodes}
        return {node: peer.feature_level if peer else None for node, peer in peers.items()}

    def _lagging(self, need: int = LAYOUT_LEVEL) -> dict[int, int]:
        """Return the level of each partition that may be below `need`, or 0 if unknown."""
        levels = {p: self._reported.get(p, 0) for p in range(self._partitions.count)}
        for partition, machine in self._partitions.machines.items():
            levels[partition] = max(levels[partition], machine.level)
        return {partition: level for partition, level in levels.items() if level < need}

    async def _request_levels(self, node: str) -> None:
        with suppress(DssError):
            self._reported.update(await LED.call(self._transport, node, b"", LED_TIMEOUT_MS))
