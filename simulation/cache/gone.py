"""A home that is gone without a word: how nodes watch each other.

They ask three times a lease, each of them all others. To keep the worlds few, that takes no time: a
question is answered at once, or never where the way is cut. So are renewals, and the first words on
a link. All else is under way as ever: who is told that the home is gone, the claim of its keys, and
requests. What must not live here: how the home goes and comes back (orders.py).
"""

from __future__ import annotations

from typing import Final, get_args

import msgspec

from dss.core.mesi import effects as fx
from dss.core.mesi.messages import (
    AuditMessage,
    Forgot,
    LeaseGrant,
    Noted,
    Renew,
    Serves,
    Vouch,
    Vouched,
)
from dss.memory.ledger import Stamp
from simulation.cache.memory import MainMemory, Rows

DEAD: Final = -1
"""In place of a node: its process has been killed."""
AT_ONCE: Final = (Vouch, Vouched, Renew, LeaseGrant, Forgot, Serves, Noted, *get_args(AuditMessage))


class BeginsAnew(msgspec.Struct, frozen=True):
    """The process has found its keys taken: a new one follows."""


def beat(
    memory: MainMemory, rows: Rows, stamp: Stamp, asked: fx.Beat
) -> tuple[Rows, fx.Beaten, int]:
    """Main memory then, its answer, and the version that it has acknowledged."""
    done = memory.apply(rows, stamp, fx.FenceMemory("", 0, asked.slot, asked.version))
    lost = type(done.answer) is fx.MemoryFailed
    return done.rows, fx.Beaten(asked.asked_ms, lost), done.acknowledged


def look(rows: Rows, asked: fx.Look, slot: int, boot: str) -> fx.Looked:
    """What main memory answers to the process `boot`."""
    owner, sequence = next((row[2:] for row in rows[0] if row[0] == slot), ("", 0))
    number = sequence if owner == asked.home_boot else 0
    mine = sequence if owner == boot else 0
    return fx.Looked(asked.home, asked.home_boot, slot, number, asked.asked_ms, mine)
