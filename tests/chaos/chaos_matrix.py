"""The failure matrix: its faults, where they strike, and what the application may experience.

The limits are promises of docs/guides/guarantees.md and docs/operations/failure-modes.md. If a
cell fails, fix the product or change the promise, not only the limit.
"""

from dataclasses import dataclass, replace
from signal import SIGKILL, SIGTERM

import chaos_faults as inject
import chaos_pair as pair
from chaos_judge import Expectation, Limits
from chaos_workloads import LEASE_S

PAUSE_S = 4
LATE_S = 2 * PAUSE_S
"""Work passes through a producer and a consumer, and each of them may pause."""
REDELIVERY_S = LEASE_S + 5 + PAUSE_S
"""A message that was leased through a failed node returns when its lease expires. After a leader
change, that may be 5 seconds late, plus the time without a leader.
"""
RESTART_S = 20
"""The time for a service to start, and for nginx to try its nodes again after `fail_timeout`."""
UNAVAILABLE = frozenset(
    {"Unavailable", "NoQuorum", "Indeterminate", "TimeoutError", "OperationalError", "BackendError"}
)

UNDISTURBED = Limits(pause_s=PAUSE_S, late_s=LATE_S)
FAILOVER = replace(UNDISTURBED, unknown_outcomes=True)
HANDOVER = replace(FAILOVER, throughput=0.6)
SLOW_COMMITS = Limits(pause_s=PAUSE_S, late_s=REDELIVERY_S)
OUTAGE = Limits(RESTART_S, RESTART_S, errors=UNAVAILABLE, unknown_outcomes=True, outage=True)
PAIR_FAILOVER = replace(FAILOVER, pause_s=8, late_s=16)
PAIR_HANDOVER = replace(FAILOVER, pause_s=3)

LEADERS = ("lock-leader", "queue-leader")
EACH_NODE = ("lock-leader", "lock-follower", "queue-leader", "queue-follower", "cache-node")
SERVICES = ("lock-service", "queue-service", "cache-service")
CLUSTER = ("cluster",)
EACH_SERVER = ("pair-primary", "pair-standby")
MACHINE = ("pair-machine",)
"""The primary, a cache node and the leader of the metadata group."""


@dataclass(frozen=True)
class Fault:
    title: str
    injector: inject.Injector
    targets: tuple[str, ...]
    seconds: float
    """The least duration. A fault that makes a node silent outlasts a lock's default TTL."""
    limits: Limits
    """The limits of the workloads that use the faulty service. The others are UNDISTURBED."""
    cause: str | None = ""
    """See `Expectation.cause`."""
    setting: inject.Injector = inject.nothing
    """A condition of the whole cluster that begins before the fault."""


SLOW_DISK = inject.host(sync_delay_ms=200)
HUNG_DISK = inject.host(disk_hung=True)
FULL_DISK = inject.host(disk_full=True)
WRONG_CLOCK = inject.host(clock_offset_s=3_600)
LOST_SERVER = pair.stop(SIGKILL, lose_disk=True)
ALONE = "without a standby"
FAULTS = {
    "no_fault": Fault("No fault", inject.nothing, CLUSTER, 10, UNDISTURBED, None),
    "busy_cores": Fault("Two busy cores", inject.busy_cores, CLUSTER, 20, UNDISTURBED, None),
    "equal_disks": Fault("All syncs take 200 ms", SLOW_DISK, CLUSTER, 20, SLOW_COMMITS, None),
    "kill": Fault("Killed", inject.kill, EACH_NODE, 5, FAILOVER),
    "pause": Fault("Paused", inject.pause, EACH_NODE, 12, FAILOVER),
    "slow_disk": Fault("Syncs take 200 ms", SLOW_DISK, EACH_NODE, 20, HANDOVER, "disk"),
    "hung_disk": Fault("Hung disk", HUNG_DISK, EACH_NODE, 12, FAILOVER, "disk"),
    "hung_volume": Fault(
        "Hung 8 ms volume", HUNG_DISK, LEADERS, 12, FAILOVER, "disk", inject.network_volumes
    ),
    "full_disk": Fault("Full disk", FULL_DISK, EACH_NODE, 8, FAILOVER, "disk"),
    "dropped_packets": Fault("Dropped packets", inject.drop_packets, EACH_NODE, 12, FAILOVER),
    "token_file": Fault(
        "No token file", inject.remove_token_file, EACH_NODE, 12, FAILOVER, "token"
    ),
    "clock_step": Fault("Clock an hour ahead", WRONG_CLOCK, EACH_NODE, 8, UNDISTURBED, "clock"),
    "rolling_restart": Fault(
        "Rolling restart", inject.rolling_restart, SERVICES, 0, UNDISTURBED, None
    ),
    "outage": Fault("Down for a minute", inject.kill, SERVICES, 60, OUTAGE),
    "redis_down": Fault(
        "Redis down for a minute", inject.stop_redis, ("cache-service",), 60, OUTAGE, "redis|store"
    ),
    # These come last, because they need another cluster.
    "redis_kill": Fault("Killed", pair.stop(SIGKILL), EACH_SERVER, 12, PAIR_FAILOVER, ALONE),
    "redis_lost": Fault("Killed, disk lost", LOST_SERVER, EACH_SERVER, 12, PAIR_FAILOVER, ALONE),
    "redis_lag": Fault(
        "Killed, disk lost, standby lagging",
        pair.lose_primary_during_lag,
        ("pair-primary",),
        12,
        PAIR_FAILOVER,
        ALONE,
    ),
    "redis_pause": Fault("Paused", pair.pause, EACH_SERVER, 12, PAIR_FAILOVER, ALONE),
    "redis_stop": Fault(
        "Stopped gracefully", pair.stop(SIGTERM), EACH_SERVER, 6, PAIR_HANDOVER, ALONE
    ),
    "link_cut": Fault("Dropped packets", pair.cut, ("pair-link",), 12, PAIR_FAILOVER, ALONE),
    # The servers swap roles, after which every cache node reaches the primary.
    "client_cut": Fault(
        "Cut off from the primary", pair.cut, ("pair-client",), 12, PAIR_FAILOVER, None
    ),
    "machine_lost": Fault("Killed, disk lost", LOST_SERVER, MACHINE, 12, PAIR_FAILOVER),
    "machine_pause": Fault("Paused", pair.pause, MACHINE, 12, PAIR_FAILOVER),
}

NO_DISK = {"limits": UNDISTURBED, "cause": None, "seconds": 5}
EXCEPTIONS = {
    # A cache node keeps its data in Redis.
    ("slow_disk", "cache"): NO_DISK,
    ("hung_disk", "cache"): NO_DISK,
    ("full_disk", "cache"): NO_DISK,
    # A client that cannot renew its session must assume that its locks are lost.
    ("outage", "lock"): {
        "limits": replace(OUTAGE, errors=UNAVAILABLE | {"LockLost", "LockTimeout"})
    },
}
"""The fields of a fault that differ for one service."""

SMOKE = {
    "no_fault-cluster",
    "kill-cache-node",
    "pause-lock-leader",
    "hung_volume-queue-leader",
    "token_file-queue-leader",
}
"""The cells that CI runs."""


@dataclass(frozen=True)
class Cell:
    fault: Fault
    service: str
    position: str
    """`leader`, `follower`, `node`, `service` or a part of the pair. Empty if no node is faulty."""

    def expectation(self) -> Expectation:
        limits = self.fault.limits
        if not self.position:
            return Expectation("", limits, limits, healthy=True)
        if self.service == "queue" and limits.unknown_outcomes:  # delivery is at least once
            late_s = limits.late_s - LATE_S + REDELIVERY_S
            limits = replace(limits, redeliveries=True, late_s=late_s)
        service = "cache" if self.service == "pair" else self.service
        return Expectation(service, limits, UNDISTURBED, self.fault.cause)


def _cell(fault: str, target: str) -> Cell:
    service, _, position = target.partition("-")
    return Cell(replace(FAULTS[fault], **EXCEPTIONS.get((fault, service), {})), service, position)


CELLS = {
    f"{name}-{target}": _cell(name, target)
    for name, fault in FAULTS.items()
    for target in fault.targets
}
