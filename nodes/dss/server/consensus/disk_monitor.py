"""Takes a node with a stalled or full disk out of the way of the other nodes and of its clients.

A node with a stalled disk has already lost its leaderships (`Engine.overlap_ms`), and refuses all
work. A node with a full disk suspends its replicas (engine/disk_space.py). This monitor needs a
running event loop. api/http_server/disk_watchdog.py covers a loop that is blocked on the disk.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from statistics import median_high
from typing import TYPE_CHECKING, Final

from dss.base.errors import Unavailable
from dss.base.tasks import essential
from dss.server.common import internal_limits, node_problems
from dss.server.common.periodic import aligned_delay_s
from dss.server.consensus.disk_policy import (
    STALLED_CHECKS,
    Hysteresis,
    Peers,
    has_quorum,
    is_stalled,
)
from dss.server.consensus.monitor import Monitor
from dss.server.core.raft.messages import Configuration
from dss.server.storage.disk_meter import DiskMeter
from dss.server.transport.heartbeats import DiskSample, Heartbeats

if TYPE_CHECKING:
    from dss.server.consensus.host import Host

log = logging.getLogger("dss.raft")

SYNC_MS_MAX: Final = 5_000
"""A sync that takes this long is reported as a stall, even if no peer can do better. Heartbeats
stop by then too, because the responses to them accumulate during a sync.
"""


class DiskMonitor(Monitor):
    """Compares this node's disk with its peers' disks, and acts on the verdict.

    Args:
        on_refusing: called with the reason each time the node begins to refuse its clients.

    Attributes:
        bypass: called after each check with the groups whose local replica is stale for lack of
            space, and the nodes that lack space. Without it, such a replica makes the node refuse.
        peers_by_group: the other voters of this node's groups, at the last check.
        groups: the distinct values of `peers_by_group`.
        peers: the nodes in `groups`.
        peers_with_space: those of `peers` that respond and can store entries, while this node
            is full.
        checked_s: the monotonic time of the last check.
    """

    def __init__(
        self,
        host: Host,
        meter: DiskMeter,
        heartbeats: Heartbeats,
        *,
        on_refusing: Callable[[str], None],
    ) -> None:
        super().__init__(host)
        self.meter = meter
        self._on_refusing = on_refusing
        self.bypass: Callable[[set[int], set[str]], None] | None = None
        self.peers_by_group: dict[int, Peers] = {}
        self.peers: set[str] = set()
        self.peers_with_space: set[str] = set()
        self.groups: frozenset[Peers] = frozenset()
        self.checked_s = time.monotonic()
        self._heartbeats = heartbeats
        self._stalled = Hysteresis(STALLED_CHECKS)
        self._is_suspended = self._refuses_peers = False
        self._stale: set[int] = set()
        self._peers_as_of: tuple[int, list[Configuration]] = 0, []
        host.engine.space.update(*meter.space)

    async def start(self) -> None:
        self.meter.start()
        await super().start()

    async def stop(self) -> None:
        await super().stop()
        self.meter.stop()

    @property
    def verdict(self) -> str:
        """The cause for which this node steps aside, or "" if it does not."""
        if self._stalled.is_set:
            return node_problems.DISK_STALLED
        return node_problems.DISK_FULL if self._is_suspended else ""

    def problems(self) -> list[str]:
        """Return the causes of the disk's problems, including those that the node must endure."""
        is_stuck = self._stalled.is_set or self.meter.running_ms() >= SYNC_MS_MAX
        is_full = (
            self._host.engine.space.is_full
            or self.meter.space[1] < internal_limits.WAL_SEGMENT_BYTES
        )
        found = {node_problems.DISK_STALLED: is_stuck, node_problems.DISK_FULL: is_full}
        return [cause for cause, applies in found.items() if applies]

    def readiness(self) -> str | None:
        return None if self.refusal() is None else node_problems.MESSAGES[self.verdict]

    def refusal(self) -> Unavailable | None:
        """Return the error for a new request if the disk keeps this node from serving it."""
        if self._stalled.is_set:
            return self.stall_error()
        if self._is_suspended and self.bypass is None:
            return self._error("full", node_problems.DISK_FULL)
        return None

    def stall_error(self) -> Unavailable:
        return self._error("stalled", node_problems.DISK_STALLED)

    def _error(self, state: str, cause: str) -> Unavailable:
        node_id = self._host.node_id
        message = f"{node_id} has a {state} disk; nothing was done: retry on another node"
        return Unavailable(message, node_id=node_id, cause=cause)

    def sample(self) -> DiskSample:
        """Return the speed of this node's disk, for its peers."""
        meter = self.meter
        return DiskSample(max(meter.sync_ms()[1], meter.running_ms()), meter.age_ms())

    @essential
    async def _run(self) -> None:
        while not self._host.stopped:
            try:
                self._check()
            except Exception as error:  # The check runs engine code, which uses the disk.
                self._host.on_fatal_error(error)
            await asyncio.sleep(aligned_delay_s(internal_limits.DISK_CHECK_MS / 1_000))

    def _check(self) -> None:
        host, before = self._host, self.verdict
        self.checked_s = time.monotonic()
        self._update_peers()
        peers = self.peers
        disks = {peer: disk for peer, disk in self._heartbeats.disks().items() if peer in peers}
        usual_ms, latest_ms = self.meter.sync_ms()
        running_ms = self.meter.running_ms()
        self._stalled.update(is_stalled(max(usual_ms, running_ms), self.groups, disks))
        self._follow_peers(disks, max(latest_ms, running_ms))
        self._check_space()
        if self._stalled.is_set and running_ms >= internal_limits.DISK_STALL_MS:
            host.engine.applier.fail_writes("has a stalled disk")
        elif self._is_suspended:
            for gid, group in host.engine.groups.items():
                if gid in self._stale and not host.is_leader(gid):
                    host.engine.applier.fail_in_flight(group)  # It will not see their outcomes.
        # Refusing peers closes their links, after which a merely full node would seem needed again.
        is_unusable = self._stalled.is_set or host.engine.space.is_exhausted
        refusal = self.refusal() if is_unusable else None
        if self._refuses_peers != (refusal is not None):
            self._refuses_peers = refusal is not None
            host.links.refuse_calls(refusal)
        if self.verdict != before:
            self._on_new_verdict()

    def _update_peers(self) -> None:
        """Find the other voters of each group, unless no configuration can have changed."""
        host, idle = self._host, self._host.engine.ticker.idle_groups()
        configurations = [group.raft.membership.configuration for group in idle.active.values()]
        if self._peers_as_of == (idle.version, configurations):
            return
        self._peers_as_of = idle.version, configurations
        self.peers_by_group = {
            gid: tuple(voter for voter in group.raft.membership.voters if voter != host.node_id)
            for gid, group in host.engine.groups.items()
            if group.raft.membership.is_voter
        }
        self.groups = frozenset(self.peers_by_group.values())
        self.peers = {peer for peers in self.groups for peer in peers}

    def _check_space(self) -> None:
        """Tell the engine which groups can do without this node, and which peers lack space."""
        engine, space, heartbeats = self._host.engine, self._host.engine.space, self._heartbeats
        space.update(*self.meter.space)
        full = {peer for peer, vitals in heartbeats.vitals().items() if vitals.is_full}
        stuck = {p for p in self.peers if node_problems.CATCH_UP_STUCK in heartbeats.problems_of(p)}
        dispensable: set[int] = set()
        if space.is_full:
            candidates = self.peers - full - stuck
            self.peers_with_space = {peer for peer in candidates if not heartbeats.is_silent(peer)}
            dispensable = set(filter(self._is_dispensable, engine.groups))
        space.dispensable = dispensable
        self._is_suspended = space.is_exhausted or bool(dispensable)
        if full or stuck:
            engine.log_budget.leave_behind(full, stuck)
        self._stale = dispensable | set(filter(self._is_catching_up, self._stale))
        if self.bypass is not None:
            self.bypass(self._stale, full | stuck)

    def _is_dispensable(self, gid: int) -> bool:
        peers = self.peers_by_group.get(gid)
        return peers is not None and has_quorum(peers, self.peers_with_space)

    def _is_catching_up(self, gid: int) -> bool:
        group = self._host.engine.groups[gid]
        return any(step is not None for step in (group.receiver, group.incoming, group.stall))

    def _follow_peers(self, disks: dict[str, DiskSample], own_ms: int) -> None:
        """Adapt to the peers' sync times, and exchange fresh samples while the disks differ."""
        times_ms = [disk.sync_ms for disk in disks.values()]
        # A leader must not fall silent during a sync that would take its successor as long.
        tolerated_ms = min(2 * median_high(times_ms or [0]), SYNC_MS_MAX)
        self._host.engine.overlap_ms = self._host.settings.election_min_ms + tolerated_ms
        times_ms.append(own_ms)
        if max(times_ms) >= max(internal_limits.DISK_SLOW_MS, 2 * min(times_ms)):
            self.meter.keep_fresh()
            self._heartbeats.send(disks)

    def _on_new_verdict(self) -> None:
        if self.refusal() is not None:
            self._on_refusing(
                f"this node has a {'stalled' if self._stalled.is_set else 'full'} disk"
            )
        if self.verdict:
            log.warning(
                "this node gives way to its peers: %s", node_problems.MESSAGES[self.verdict]
            )
        else:
            log.info("this node uses its disk again")
