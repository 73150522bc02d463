"""Detects data loss in the backing store, so that a flush or rollback never causes a stale read.

Theory of operation
-------------------

Keys are grouped into hash slots. For each slot, the store keeps a record of its owner, its
`sequence` (the newest version used) and a `floor`. Values with a version up to the floor count as
missing. Every operation carries a Stamp with what the sending process knows about the slot. The
store compares the two atomically with the operation:

| the slot's record | meaning | action |
|---|---|---|
| same owner, sequence >= `acknowledged` | nothing was lost | execute |
| missing | flushed or evicted | renew, then execute |
| same owner, sequence < `acknowledged` | rolled back | renew, then execute |
| other owner, sequence < `acquired` | rolled back to an earlier process | renew, then execute |
| other owner, sequence >= `acquired` or newer epoch | a later process took over | refuse |

To *renew* a slot is to make the sender its owner again, and to set both the sequence and the floor
to `sent`. Any surviving value could be older than an acknowledged write, so all of the slot's
values count as missing. Nothing has to wait: values that nodes still hold copies of are served from
those copies.

**The last two rows cannot be confused.** Acquiring a slot raises its sequence. A later owner
therefore leaves a sequence of at least `acquired`, while any snapshot from before this process
acquired the slot has a smaller one.

**Versions never repeat**, even if the store loses the sequence and the home restarts. Acquiring a
slot also raises its sequence to the current Unix time in microseconds. A slot gets far less than
one write per microsecond, so its versions stay behind the clock, and the next owner starts above
them all. A repeat would need a data loss between two acquisitions, and a clock set back to exactly
the few microseconds that were used.

**Failover.** A *successor* is a node that serves the keys of a node that is down (their *home*). It
takes over a slot only if the home's old process still owns it, or if the successor itself does
after an attempt whose reply was lost. The check is atomic with the takeover, so a late takeover
cannot take a slot from the home's next process. That process acquires its slots unconditionally,
and the successor may find out only when an operation is refused. A successor is therefore refused
wherever the table says "renew". Otherwise it could take a freshly lost slot from the new process,
which may have granted copies. For the same reason, a successor cannot take over a slot that has no
record, and a home stops renewing before it requests a handover. Versions keep rising, because each
acquisition starts above the previous one. Clock skew between nodes has the same effect as a clock
that is set back.

**Stamps are made at send time.** Only one batch is in flight, and a connection never sees a
rollback in the middle of a batch. `acknowledged` therefore covers every earlier acknowledgement,
and a snapshot that lacks any of them in this slot has a smaller sequence.
"""

from __future__ import annotations

from typing import Final

import msgspec

NO_RENEWAL: Final = -1


class Stamp(msgspec.Struct, frozen=True, gc=False):
    """The sender of a backing store operation, and the versions it knows for the key's hash slot.

    The store compares them with its own record, to detect lost data or a takeover by another
    process.
    """

    slot: int
    owner: str
    epoch: int
    acquired: int
    """The hash slot's sequence number when this process acquired the slot. NO_RENEWAL instead
    forbids this process to restore the slot's ownership record if the store has lost it.
    """
    acknowledged: int
    """The newest version in the hash slot that the backing store has acknowledged to this
    process.
    """
    sent: int
    """The newest version in the hash slot that this process sent before this operation."""


class Ledger:
    """Tracks the versions that this process has sent and had acknowledged in each hash slot.

    Each backing store operation carries them in a Stamp, so that the store can detect that it has
    lost data.
    """

    def __init__(self) -> None:
        self._owner = ""
        self._epoch = 0
        self._acquired: dict[int, int] = {}
        self._acknowledged: dict[int, int] = {}
        self._sent: dict[int, int] = {}

    def on_acquired(
        self, owner: str, epoch: int, numbers: dict[int, int], *, is_failover: bool = False
    ) -> None:
        """Record that `owner` has acquired hash slots. `numbers` has each one's sequence number."""
        self._owner, self._epoch = owner, epoch
        self._acquired.update(dict.fromkeys(numbers, NO_RENEWAL) if is_failover else numbers)
        self._acknowledged.update(numbers)
        self._sent.update(numbers)

    def renounce(self) -> None:
        """Stop restoring the hash slots' ownership records when the backing store loses them.

        Another node is about to take over the slots, and a restore could take them back from it.
        """
        self._acquired = dict.fromkeys(self._acquired, NO_RENEWAL)

    def stamp(self, slot: int, version: int = 0) -> Stamp:
        """Return the owner and versions that the store must check for an operation on `slot`.

        Call this when the operation is sent. It also records `version` as sent.
        """
        sent = self._sent[slot]
        if version > sent:
            self._sent[slot] = version
        return Stamp(
            slot,
            self._owner,
            self._epoch,
            self._acquired[slot],
            self._acknowledged[slot],
            sent,
        )

    def acknowledge(self, slot: int, version: int) -> None:
        """Record that the backing store has acknowledged `version` in this hash slot."""
        if version > self._acknowledged[slot]:
            self._acknowledged[slot] = version
