"""Models failure detection, for the scenarios in which the home is killed or partitioned.

Every node checks every other node three times per lease. To keep the state space small, these
checks take no time: each gets its reply immediately, or never if the link is cut. The same holds
for lease renewals and the first messages on a link. Everything else is interleaved as usual,
including HomeFailed, the takeover of the slots, and client requests.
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
from simulation.cache.memory import MainMemory, Rows

DEAD: Final = -1
"""The snapshot id that stands for a node whose process has been killed."""
AT_ONCE: Final = (
    OwnershipCheck,
    OwnershipAck,
    Renew,
    LeaseGrant,
    Hello,
    Serving,
    HandoverAck,
    *get_args(AuditMessage),
)


class BeginsAnew(msgspec.Struct, frozen=True):
    """The effect of a process that found its slots taken over, and restarts with a new boot id."""


def beat(
    memory: MainMemory, rows: Rows, stamp: Stamp, asked: fx.Heartbeat
) -> tuple[Rows, fx.HeartbeatResult, int]:
    """Apply a heartbeat. Return the new rows, the result event and the acknowledged version."""
    done = memory.apply(rows, stamp, fx.FenceMemory("", 0, asked.slot, asked.version))
    lost = type(done.answer) is fx.MemoryFailed
    return done.rows, fx.HeartbeatResult(asked.sent_ms, lost), done.acknowledged


def look(rows: Rows, asked: fx.ProbeSlot, slot: int, boot: str) -> fx.ProbeResult:
    """Return the result of a probe of `slot` by the process `boot`."""
    owner, sequence = next((row[2:] for row in rows[0] if row[0] == slot), ("", 0))
    number = sequence if owner == asked.home_boot else 0
    mine = sequence if owner == boot else 0
    return fx.ProbeResult(asked.home, asked.home_boot, slot, number, asked.sent_ms, mine)
