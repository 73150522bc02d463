"""Takes a node with a slow or stalled disk out of the way of the other nodes and of its clients.

A node with a slow disk hands over its leaderships, and keeps serving as a follower. A node with a
stalled disk has already lost them (`Engine.overlap_ms`), and refuses all work. This monitor needs a
running event loop. api/server/disk_watchdog.py covers a loop that is blocked on the disk.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from statistics import median_high
from typing import TYPE_CHECKING, Final

from dss.base import limits, node_problems
from dss.base.errors import Unavailable
from dss.consensus.disk_policy import DiskPolicy, Peers, faster_peers, has_quorum
from dss.consensus.monitor import Monitor
from dss.storage.disk_meter import DiskMeter
from dss.transport.heartbeats import DiskSample, Heartbeats

if TYPE_CHECKING:
    from dss.consensus.host import Host

log = logging.getLogger("dss.raft")

SYNC_MS_MAX: Final = 5_000
"""A sync that takes this long is reported as a stall, even if no peer can do better. Heartbeats
stop by then too, because the responses to them accumulate during a sync.
"""
LAG_MAX: Final = 16
"""The most entries that a successor may lack. Writes wait until the successor has caught up."""
TRANSFER_BACKOFF_ELECTIONS: Final = 3
"""The time between transfers, in election timeouts. A failed transfer blocks writes for one."""


class DiskMonitor(Monitor):
    """Compares this node's disk with its peers' disks, and acts on the verdict.

    Attributes:
        on_stalled: called each time the disk becomes stalled.
        groups: the other voters of this node's groups, at the last check.
        checked_s: the monotonic time of the last check.
    """

    def __init__(self, host: Host, meter: DiskMeter, heartbeats: Heartbeats) -> None:
        super().__init__(host)
        self.meter = meter
        self.on_stalled: Callable[[], None] = lambda: None
        self.groups: frozenset[Peers] = frozenset()
        self.checked_s = time.monotonic()
        self._heartbeats = heartbeats
        self._policy = DiskPolicy()
        self._transfers: dict[int, tuple[int, int]] = {}
        """For each group, the number of leader transfers so far, and the time for the next."""

    async def start(self) -> None:
        self.meter.start()
        await super().start()

    async def stop(self) -> None:
        await super().stop()
        self.meter.stop()

    @property
    def verdict(self) -> str:
        """The cause for which this node steps aside, or "" if it does not."""
        if self._policy.stalled.is_set:
            return node_problems.DISK_STALLED
        return node_problems.DISK_SLOW if self._policy.slow.is_set else ""

    def problems(self) -> list[str]:
        """Return the causes of the disk's problems, including those that the node must endure."""
        is_stuck = self.meter.running_ms() >= SYNC_MS_MAX
        speed = node_problems.DISK_STALLED if is_stuck else self.verdict
        free_bytes = self.meter.free_bytes
        is_full = free_bytes is not None and free_bytes < limits.WAL_SEGMENT_BYTES
        return [cause for cause in (speed, node_problems.DISK_FULL if is_full else "") if cause]

    def readiness(self) -> str | None:
        return node_problems.MESSAGES[self.verdict] if self._policy.stalled.is_set else None

    def refusal(self) -> Unavailable | None:
        """Return the error for a new request while the disk is stalled, and otherwise None."""
        return self.stall_error() if self._policy.stalled.is_set else None

    def stall_error(self) -> Unavailable:
        node_id = self._host.node_id
        message = f"{node_id} has a stalled disk; nothing was done: retry on another node"
        return Unavailable(message, node_id=node_id, cause=node_problems.DISK_STALLED)

    def sample(self) -> DiskSample:
        """Return the speed of this node's disk, for its peers."""
        meter = self.meter
        return DiskSample(max(meter.sync_ms()[1], meter.running_ms()), meter.age_ms())

    async def _run(self) -> None:
        while not self._host.stopped:
            self._check()
            await asyncio.sleep(limits.DISK_CHECK_MS / 1_000)

    def _check(self) -> None:
        host, before = self._host, self.verdict
        self.checked_s = time.monotonic()
        peers_by_group = {
            gid: tuple(voter for voter in group.raft.membership.voters if voter != host.node_id)
            for gid, group in host.engine.groups.items()
            if group.raft.membership.is_voter
        }
        self.groups = frozenset(peers_by_group.values())
        peers = {peer for each in self.groups for peer in each}
        disks = {peer: disk for peer, disk in self._heartbeats.disks().items() if peer in peers}
        usual_ms, running_ms = self.meter.sync_ms()[0], self.meter.running_ms()
        self._policy.update(usual_ms, running_ms, self.groups, disks)
        self._follow_peers(disks)
        if self._policy.stalled.is_set and running_ms >= limits.DISK_STALL_MS:
            host.engine.applier.fail_writes("has a stalled disk")
        elif self.verdict:
            self._hand_over(peers_by_group, faster_peers(usual_ms, disks))
        if self.verdict != before:
            self._on_new_verdict(max(usual_ms, running_ms))

    def _follow_peers(self, disks: dict[str, DiskSample]) -> None:
        """Adapt to the peers' sync times, and exchange fresh samples while the disks differ."""
        times_ms = [disk.sync_ms for disk in disks.values()]
        # A leader must not fall silent during a sync that would take its successor as long.
        tolerated_ms = min(2 * median_high(times_ms or [0]), SYNC_MS_MAX)
        self._host.engine.overlap_ms = self._host.settings.election_min_ms + tolerated_ms
        times_ms.append(self.sample().sync_ms)
        if max(times_ms) >= max(limits.DISK_SLOW_MS, 2 * min(times_ms)):
            self.meter.keep_fresh()
            self._heartbeats.send(disks)

    def _hand_over(self, peers_by_group: dict[int, Peers], faster: list[str]) -> None:
        host, now_ms = self._host, self._host.now_ms()
        for gid, peers in peers_by_group.items():
            attempts, retry_at_ms = self._transfers.get(gid, (0, now_ms))
            if now_ms < retry_at_ms or not (host.is_leader(gid) and has_quorum(peers, faster)):
                continue
            lags = host.engine.groups[gid].raft.follower_lags()
            if targets := [peer for peer in peers if peer in faster and lags[peer] <= LAG_MAX]:
                backoff_ms = TRANSFER_BACKOFF_ELECTIONS * host.settings.election_max_ms
                self._transfers[gid] = attempts + 1, now_ms + backoff_ms
                host.transfer(gid, targets[(gid + attempts) % len(targets)])

    def _on_new_verdict(self, sync_ms: int) -> None:
        refusal = self.refusal()
        self._host.links.refuse_calls(refusal)
        if refusal is not None:
            self.on_stalled()
        if self.verdict:
            message = node_problems.MESSAGES[self.verdict]
            log.warning("this node gives way to its peers (%d ms per sync): %s", sync_ms, message)
        else:
            log.info("the disk is no longer slower than the peers' disks")
