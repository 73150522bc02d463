"""What lock and queue nodes share: the write-ahead log, the Raft host and their monitors."""

import logging
from functools import partial
from typing import Final

from dss.base.errors import DssError
from dss.server.api.cluster import backup
from dss.server.api.common.stream import ISOLATED_REASON
from dss.server.common import internal_limits
from dss.server.consensus import metrics
from dss.server.consensus.bridge import BridgeMonitor
from dss.server.consensus.disk_monitor import DiskMonitor
from dss.server.consensus.handover import HandoverMonitor
from dss.server.consensus.host import Host
from dss.server.consensus.isolation import IsolationMonitor
from dss.server.consensus.seeding import Seeding, check_restorable, recover_interrupted_restore
from dss.server.consensus.split_vote import SplitVote, split_vote_settings
from dss.server.core.raft.settings import RaftSettings
from dss.server.engine.levels import rollback_warning
from dss.server.node.role import Role, RoleContext
from dss.server.observe import resources
from dss.server.services.rollback.check import RollbackCheck
from dss.server.storage import copies
from dss.server.storage.disk_meter import DiskMeter
from dss.server.storage.lineage import check_log
from dss.server.storage.presence import Presence
from dss.server.storage.seed import Seed
from dss.server.storage.snapshots import SnapshotStore
from dss.server.storage.wal import Wal

log = logging.getLogger("dss.node")

LAZY_MS: Final = 10
"""How long the leader batches entries for a follower that the quorum does not need.

If a follower that the quorum does need is silent for this long, the leader sends to all followers
immediately. With many requests in flight, 5 ms gave half the benefit and 20 ms gave no more. With
one request at a time, a batch may span several such periods (core/raft/thrift.py).
"""
QUIESCE_AFTER: Final = 20
"""A queue partition's Raft group suspends its heartbeats after this many idle heartbeats in a row.

That many heartbeats take 1 s, or 2 s on Kubernetes.
"""


class RaftRole(Role):
    """A role that stores its state in Raft groups. A subclass creates `_rollback`."""

    host: Host
    disk: DiskMonitor
    _rollback: RollbackCheck

    def __init__(self, context: RoleContext) -> None:
        # The base class records this start in the data directory, so the checks must come first.
        host, wal, seed = _open_host(context)
        self.host = host
        meter = DiskMeter(wal, context.config.data_dir, on_space=context.resources.record_disk)
        self.disk = DiskMonitor(host, meter, context.heartbeats, on_refusing=context.evict_streams)
        self._handover = HandoverMonitor(host, self.disk, context.heartbeats)
        presence = Presence(context.data_path, wal, on_missing=host.on_fatal_error)
        self._seeding = Seeding(host, seed, context.stop_node) if seed is not None else None
        super().__init__(context)
        self.services = [self.disk, self._handover, presence, *self.services]
        self._isolation = IsolationMonitor(host, partial(context.evict_streams, ISOLATED_REASON))
        self.monitors += [self._isolation, BridgeMonitor(host, self._handover.can_lead)]
        self.routes += backup.routes(host, context.config.cluster_id)
        context.admission.send_heartbeats = host.send_overdue_heartbeats
        metrics.register(context.registry, host)

    def disk_problems(self) -> list[str]:
        return self.disk.problems() + self._handover.problems()

    def stream_refusal(self) -> DssError | None:
        return self._isolation.refusal()

    async def hand_over(self) -> None:
        # The witnesses may be shutting down too, so they get the latest tokens first.
        self._rollback.announce()
        await self.host.drain()

    def _has_data(self) -> bool:
        return bool(self.host.engine.groups or self.host.engine.recovered)

    def _stop_for(self, error: Exception) -> None:
        self.host.on_fatal_error(error)


def _open_host(context: RoleContext) -> tuple[Host, Wal, Seed | None]:
    """Check the data directory and read its log. Also return the backup to restore, if any."""
    config = context.config
    data_dir = context.data_dir
    copies.remove_leftovers(context.data_path)
    data_dir.check_usable()
    check_log(context.data_path)
    seed = Seed.open(context.data_path)
    wal, recovered = Wal.open(data_dir.files("wal"))
    snapshots = SnapshotStore(data_dir.files("snapshots"))
    if seed is not None:
        check_restorable(seed.manifest, config)
        recover_interrupted_restore(seed, wal, recovered, snapshots)
    if wal.torn_bytes:
        log.info("truncated a torn write of %d bytes at the end of the log", wal.torn_bytes)
    if warning := rollback_warning(recovered, config.feature_level_max):
        log.warning(warning)
    has_queues = config.role == "queue"
    settings = RaftSettings(
        heartbeat_ms=config.heartbeat_ms,
        election_min_ms=config.election_min_ms,
        election_max_ms=config.election_max_ms,
        # Queue nodes host one group per partition, and many of those are idle.
        quiesce_after=QUIESCE_AFTER if has_queues else 0,
        relax_after=QUIESCE_AFTER,
        lazy_ms=LAZY_MS,
        # The log that a leader keeps for a follower's catch-up must fit into a small node too.
        transfer_log_bytes_max=min(
            internal_limits.TRANSFER_LOG_BYTES_MAX, context.memory_limit // 4
        ),
    )
    split_vote = None
    if config.test_mode:
        log.warning("TEST_MODE=%s: elections are broken on purpose", config.test_mode)
        settings = split_vote_settings(settings)
        split_vote = SplitVote(config.election_max_ms)
    host = Host(
        node_id=config.node_id,
        incarnation=data_dir.incarnation,
        wal=wal,
        recovered=recovered,
        snapshots=snapshots,
        settings=settings,
        links=context.links,
        stop_node=context.stop_node,
        snapshot_every_entries=config.snapshot_every_entries,
        split_vote=split_vote,
        feature_level=config.feature_level_max,
        linger_on_call=has_queues,
        log_budget_bytes=resources.log_budget(context.memory_limit) if has_queues else None,
    )
    return host, wal, seed
