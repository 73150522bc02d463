"""The problems that a node detects in itself, and reports to its peers and to administrators.

Cache nodes share one backing store, so a `store_` cause is no reason to avoid or restart a node.
"""

from collections.abc import Iterable
from typing import Final

DISK_STALLED: Final = "disk_stalled"
DISK_SLOW: Final = "disk_slow"
DISK_FULL: Final = "disk_full"
MEMORY_FULL: Final = "memory_full"
LOCK_MEMORY_FULL: Final = "lock_memory_full"
CATCH_UP_STUCK: Final = "catch_up_stuck"
PROCESS_SLOW: Final = "process_slow"
NETWORK_SLOW: Final = "network_slow"
CLOCK_SKEW: Final = "clock_skew"
NO_TOKENS: Final = "no_tokens"
STORE_UNREACHABLE: Final = "store_unreachable"
STORE_FULL: Final = "store_full"
STORE_DATA_LOST: Final = "store_data_lost"
STORE_ALONE: Final = "store_alone"
STORE_FAILOVER_BLOCKED: Final = "store_failover_blocked"

MESSAGES: Final = {
    DISK_STALLED: "its disk is stalled: a sync does not finish. Check the volume of DATA_DIR",
    DISK_SLOW: "its disk is much slower than its peers' disks. Check the volume of DATA_DIR",
    DISK_FULL: "its disk is full. Free some space, or enlarge the volume",
    MEMORY_FULL: "its memory for messages is full. Drain the largest queues, or add memory",
    LOCK_MEMORY_FULL: "its memory for locks is full. Release locks, end sessions, or add memory",
    CATCH_UP_STUCK: "a replica cannot catch up with its leader. The node's log has the reason",
    PROCESS_SLOW: "its process keeps stalling. Check its CPU limit, the load and swapping",
    NETWORK_SLOW: "it is much farther from its peers than they are from each other. Check its "
    "network, or move it closer",
    CLOCK_SKEW: "its clock differs from most other nodes' clocks. Synchronize it with NTP",
    NO_TOKENS: "it has no valid tokens. Restore its token file, or add a token",
    STORE_UNREACHABLE: "its backing store does not respond. Run `dss store status` for the cause",
    STORE_FULL: "its backing store is full or nearly full. Raise the store's limit, or delete keys",
    STORE_DATA_LOST: "its backing store has recently lost data. Sessions, task results and "
    "revocations may be missing: check why the store restarted, failed over or was flushed",
    STORE_ALONE: "its backing store runs without a standby. Run `dss store status` for the cause",
    STORE_FAILOVER_BLOCKED: "it could not fail its backing store over. Run `dss store status` for "
    "the cause",
}
"""The text for each cause. None contains a measurement, because the operator writes a DSSCluster's
status whenever the text changes.
"""


def describe(causes: Iterable[str]) -> dict[str, str]:
    """Return the message for each cause. Omit the causes that only a newer release knows."""
    return {cause: MESSAGES[cause] for cause in causes if cause in MESSAGES}
