"""Models how cache nodes detect that a peer has crashed or is partitioned from them.

The peer that fails is the home node, which coordinates all access to the model's only key.

Each cache node sends periodic liveness checks to every other node. To keep the state space small,
the model delivers a check and its reply in a single step, or drops the check if the link is cut. It
also delivers lease renewals and the first messages on a new link immediately. All other events are
explored in every order, including the announcement that a node has failed, the takeover of its
keys, and client requests.
"""

from typing import Final, get_args

import msgspec

from dss.server.backing_store.ledger import Stamp
from dss.server.core.mesi import effects as fx
from dss.server.core.mesi.messages import (
    AuditMessage,
    HandoverAck,
    Hello,
    LeaseGrant,
    OwnershipAck,
    OwnershipCheck,
    Renew,
    Serving,
)
from dss.server.core.mesi.owners import SlotOwner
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
    """Tells the model to restart a cache node that has stopped serving after a failover."""


def apply_heartbeat(
    memory: BackingStore, rows: Rows, stamp: Stamp, effect: fx.Heartbeat
) -> tuple[Rows, fx.HeartbeatResult, int]:
    """Execute the periodic backing store write with which a cache node shows that it is alive.

    Return the store's new rows, the result to deliver to the node, and the version number of the
    write if the store acknowledged it.
    """
    done = memory.apply(rows, stamp, fx.FenceStore("", 0, effect.slot, effect.version))
    lost = type(done.result) is fx.StoreFailed
    return done.rows, fx.HeartbeatResult(effect.sent_ms, lost), done.acknowledged


def probe(rows: Rows, effect: fx.ProbeSlot, slot: int) -> fx.ProbeResult:
    """Read the owner of the hash slot `slot`, and the heartbeat in that owner's own slot."""
    owner = next((row[2] for row in rows[0] if row[0] == slot), "")
    process = str(SlotOwner(*SlotOwner.parse(owner)[:2]))
    heartbeat = next((row[3] for row in rows[0] if row[2] == process), 0)
    return fx.ProbeResult(effect.home, owner, heartbeat, effect.sent_ms)
