"""Decides whether this node's disk is stalled. No I/O.

A disk is judged only against its peers' disks. Stepping aside helps only if a quorum can do better
without this node, so a single node, or one among equally slow nodes, keeps working as it can.
"""

from collections.abc import Collection, Mapping
from typing import Final

from dss.server.common.internal_limits import DISK_CHECK_MS, DISK_STALL_MS, HANDOVER_RATIO
from dss.server.transport.heartbeats import DiskSample

DISK_RECOVERY_MS: Final = 3_000
"""A slow or stalled disk must be normal for this long, so that the verdict does not flap."""
SAMPLE_AGE_MS_MAX: Final = 700
"""The oldest sample that shows a peer's disk to work. It is well below DISK_STALL_MS, so that the
peer's sync is more recent than the start of a stall, which a shared disk would cause everywhere.
"""
STALLED_CHECKS: Final = 2
"""One check is not enough, because a process that was paused during a sync looks stalled."""

Peers = tuple[str, ...]
"""The voters of one Raft group, without this node."""


def faster_peers(own_ms: int, disks: Mapping[str, DiskSample]) -> list[str]:
    """Return the peers whose disks are known to sync in much less than `own_ms`."""
    return [
        node_id
        for node_id, disk in disks.items()
        if disk.age_ms <= SAMPLE_AGE_MS_MAX and disk.sync_ms * HANDOVER_RATIO <= own_ms
    ]


def has_quorum(peers: Peers, among: Collection[str]) -> bool:
    """Return True if the nodes in `among` are a quorum of a group without this node."""
    return 2 * sum(peer in among for peer in peers) > len(peers) + 1


class Hysteresis:
    """A flag that is set after `checks` consecutive findings, and cleared after a time without."""

    def __init__(self, checks: int) -> None:
        self._checks = checks
        self._contrary = 0
        self.is_set = False

    @property
    def is_clear(self) -> bool:
        """True if the flag is not set, and the last check had no finding."""
        return not (self.is_set or self._contrary)

    def update(self, found: bool) -> None:
        self._contrary = 0 if found == self.is_set else self._contrary + 1
        if self._contrary >= (self._checks if found else DISK_RECOVERY_MS // DISK_CHECK_MS):
            self.is_set, self._contrary = found, 0


def is_stalled(sync_ms: int, groups: Collection[Peers], disks: Mapping[str, DiskSample]) -> bool:
    """Return True if a sync time is too long to work with, and any group can do much better."""
    faster = faster_peers(sync_ms, disks) if sync_ms >= DISK_STALL_MS else ()
    return any(has_quorum(peers, faster) for peers in groups)
