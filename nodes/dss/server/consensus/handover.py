"""Hands a node's leaderships to its peers while it is slow, distant or out of disk space.

The node keeps serving as a follower. handover_policy.py has the rules.
"""

import asyncio
import logging
import random
import time
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from dss.base.errors import Indeterminate, Unavailable
from dss.base.tasks import supervised
from dss.server.common import internal_limits, node_problems
from dss.server.consensus.delay_meter import DelayMeter
from dss.server.consensus.disk_monitor import DiskMonitor
from dss.server.consensus.disk_policy import Peers
from dss.server.consensus.handover_policy import THRESHOLDS_MS, HandoverPolicy, Situation
from dss.server.consensus.monitor import Monitor
from dss.server.transport.heartbeats import Heartbeats, Vitals
from dss.server.transport.reachability import ECHO

if TYPE_CHECKING:
    from dss.server.consensus.host import Host

log = logging.getLogger("dss.raft")

LAG_MAX: Final = 16
"""The most entries that a successor may lack. Writes wait until the successor has caught up."""
TRANSFER_BACKOFF_ELECTIONS: Final = 3
"""The time between transfers, in election timeouts. A failed transfer blocks writes for one."""
PING_EVERY_MS: Final = 800
PING_ITERATIONS: Final = 4
"""The most iterations of this node's event loop that a ping takes. They are not network time."""


class HandoverMonitor(Monitor):
    """Measures this node's delays, compares them with its peers', and acts on the verdict."""

    def __init__(self, host: Host, disk: DiskMonitor, heartbeats: Heartbeats) -> None:
        super().__init__(host)
        self._disk = disk
        self._heartbeats = heartbeats
        self._meter = DelayMeter()
        self._policy = HandoverPolicy()
        self._ping_at_ms = 0
        self._transfers: dict[int, tuple[int, int]] = {}
        """For each group, the number of leader transfers so far, and the time for the next."""
        heartbeats.own_vitals = self._vitals
        host.links.on_link(lambda node_id, up, reason: self._meter.forget(node_id))

    def problems(self) -> list[str]:
        """Return the cause for which this node gives way, unless a stalled disk explains it."""
        is_stalled = self._disk.verdict == node_problems.DISK_STALLED
        return [self._policy.cause] if self._policy.cause and not is_stalled else []

    def can_lead(self) -> bool:
        """Return False while no leader should hand over to this node."""
        return not self._disk.verdict and self._policy.can_lead(self._situation())

    def _connected(self) -> list[str]:
        return [peer for peer in self._disk.peers if self._host.links.peer(peer) is not None]

    def _vitals(self) -> Vitals:
        return Vitals(
            is_full=self._host.engine.space.is_full,
            gives_way=bool(self._policy.cause or self._disk.verdict),
            stall_ms=self._meter.stall_ms(),
            round_trips_ms=self._meter.round_trips_ms(self._connected()),
            probation=self._policy.probation,
        )

    def _situation(self) -> Situation:
        own, local_ms = self._vitals(), PING_ITERATIONS * self._meter.lag_ms()
        network_ms = self._meter.round_trips_ms(own.round_trips_ms, local_ms)
        return Situation(
            node_id=self._host.node_id,
            groups=self._disk.groups,
            sync_ms=self._disk.meter.sync_ms()[0],
            own=replace(own, round_trips_ms=network_ms),
            disks=self._heartbeats.disks(),
            vitals=self._heartbeats.vitals(),
        )

    @supervised
    async def _run(self) -> None:
        host = self._host
        while not host.stopped:
            self._check()
            # A fixed interval could fall into step with the period of a CPU limit.
            sleep_ms = int(internal_limits.DISK_CHECK_MS * random.uniform(0.75, 1.25))  # noqa: S311
            due_ms, cpu_s = host.now_ms() + sleep_ms, time.process_time()
            await asyncio.sleep(sleep_ms / 1_000)
            cpu_ms = int(1_000 * (time.process_time() - cpu_s))
            now_ms = host.now_ms()
            self._meter.record_timer(now_ms, now_ms - due_ms, cpu_ms)

    def _check(self) -> None:
        host, policy, before = self._host, self._policy, self._policy.cause
        self._ping()
        if policy.is_clear and not self._disk.verdict and not self._may_be_slow():
            return
        situation = self._situation()
        policy.update(host.now_ms(), situation)
        if policy.cause or self._disk.verdict:
            for gid, peers in self._disk.peers_by_group.items():
                if host.is_leader(gid):
                    self._hand_over(gid, self._successors(gid, peers, situation))
        if policy.cause and policy.cause != before:
            delay_ms = max(
                (situation.delay_ms(policy.cause, p) for p in situation.groups), default=0
            )
            message = node_problems.MESSAGES[policy.cause]
            log.warning("this node gives way to its peers (delays of %d ms): %s", delay_ms, message)
        elif before and not policy.cause:
            log.info("this node is no longer slower than its peers")

    def _may_be_slow(self) -> bool:
        """Return False if this node is too fast to give way, however fast its peers are."""
        return (
            self._disk.meter.sync_ms()[0] >= THRESHOLDS_MS[node_problems.DISK_SLOW]
            or self._meter.stall_ms() >= THRESHOLDS_MS[node_problems.PROCESS_SLOW]
            or self._meter.longest_round_trip_ms() >= THRESHOLDS_MS[node_problems.NETWORK_SLOW]
        )

    def _successors(self, gid: int, peers: Peers, situation: Situation) -> list[str]:
        if self._disk.meter.running_ms() >= internal_limits.DISK_STALL_MS:
            return []  # The transfer would start only after the sync.
        if gid in self._host.engine.space.dispensable:
            return [peer for peer in peers if peer in self._disk.peers_with_space]
        return self._policy.successors(situation, peers)

    def _hand_over(self, gid: int, successors: list[str]) -> None:
        host, now_ms = self._host, self._host.now_ms()
        attempts, retry_at_ms = self._transfers.get(gid, (0, now_ms))
        lags = host.engine.groups[gid].raft.follower_lags()
        targets = [peer for peer in successors if peer in lags and lags[peer] <= LAG_MAX]
        if targets and now_ms >= retry_at_ms:
            backoff_ms = TRANSFER_BACKOFF_ELECTIONS * host.settings.election_max_ms
            self._transfers[gid] = attempts + 1, now_ms + backoff_ms
            host.transfer(gid, targets[(gid + attempts) % len(targets)])

    def _ping(self) -> None:
        now_ms = self._host.now_ms()
        if now_ms >= self._ping_at_ms:
            self._ping_at_ms = now_ms + PING_EVERY_MS
            for peer in self._connected():
                echo = self._host.links.call(peer, ECHO, b"", internal_limits.PEER_SILENCE_MS)
                echo.add_done_callback(partial(self._on_echo, peer, now_ms))

    def _on_echo(self, peer: str, sent_ms: int, echo: asyncio.Future[bytes]) -> None:
        if not (echo.cancelled() or isinstance(echo.exception(), Indeterminate | Unavailable)):
            self._meter.record_round_trip(peer, self._host.now_ms() - sent_ms)
