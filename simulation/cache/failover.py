"""Models failure detection, for scenarios that kill or partition the cache key's home node.

Every node checks every other node three times per lease. To keep the state space small, these
checks take no time: each gets its reply immediately, or never if the link is cut. Lease renewals
and the first messages on a link take no time either. Everything else is interleaved as usual,
including the HomeFailed message, the takeover of the failed node's keys, and client requests.
"""

from __future__ import annotations

from typing import Final, get_args

import msgspec

from dss.core.mesi import effects as fx
from dss.core.mesi.messages import (
    AuditMessage,
    HandoverAck,
    Hello,
    LeaseGrant,
    OwnershipAck,
    OwnershipCheck,
    Renew,
    Serving,
)
from dss.memory.ledger import Stamp
from simulation.cache.memory import BackingStore, Rows

DEAD: Final = -1
"""Used in place of a node's snapshot id (see frozen.py) once its process has been killed."""
IMMEDIATE: Final = (
    OwnershipCheck,
    OwnershipAck,
    Renew,
    LeaseGrant,
    Hello,
    Serving,
    HandoverAck,
    *get_args(AuditMessage),
)


class Rejoin(msgspec.Struct, frozen=True):
    """Tells the model to restart a cache node, because another node has taken over its keys."""


def apply_heartbeat(
    memory: BackingStore, rows: Rows, stamp: Stamp, effect: fx.Heartbeat
) -> tuple[Rows, fx.HeartbeatResult, int]:
    """Write a cache node's heartbeat to the backing store, which shows that the node is alive.

    Returns:
        The store's new rows, the result to deliver to the node, and the version number that the
        store acknowledged for this write.
    """
    done = memory.apply(rows, stamp, fx.FenceMemory("", 0, effect.slot, effect.version))
    lost = type(done.result) is fx.MemoryFailed
    return done.rows, fx.HeartbeatResult(effect.sent_ms, lost), done.acknowledged


def probe(rows: Rows, effect: fx.ProbeSlot, slot: int, boot: str) -> fx.ProbeResult:
    """Read who owns the hash slot `slot` in the backing store, to detect a failed cache node.

    `boot` is the boot id of the process that sends the probe.
    """
    owner, sequence = next((row[2:] for row in rows[0] if row[0] == slot), ("", 0))
    number = sequence if owner == effect.home_boot else 0
    own_sequence = sequence if owner == boot else 0
    return fx.ProbeResult(effect.home, effect.home_boot, slot, number, effect.sent_ms, own_sequence)
