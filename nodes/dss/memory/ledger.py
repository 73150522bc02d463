"""Detects data loss in the backing store, so that a flush or rollback never causes a stale read.

Theory of operation
-------------------

For each slot, the store keeps a record of its owner, its `sequence` (the newest version used) and a
`floor`. Values with a version up to the floor count as missing. Every operation carries a Stamp
with what the sending process knows about the slot. The store compares the two atomically with the
operation:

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

**Failover.** A successor takes over a slot only if the home's old process still owns it, or if the
successor itself does after an attempt whose reply was lost. The check is atomic with the takeover,
so a late takeover cannot take a slot from the home's next process. That process acquires its slots
unconditionally, and the successor may find out only when an operation is refused. A successor is
therefore refused wherever the table says "renew". Otherwise it could take a freshly lost slot from
the new process, which may have granted copies. For the same reason, a successor cannot take over a
slot that has no record, and a home stops renewing before it requests a handover. Versions keep
rising, because each acquisition starts above the previous one. Clock skew between nodes has the
same effect as a clock that is set back.

**Stamps are made at send time.** Only one batch is in flight, and a connection never sees a
rollback in the middle of a batch. `acknowledged` therefore covers every earlier acknowledgement,
and a snapshot that lacks any of them in this slot has a smaller sequence.
"""

from __future__ import annotations

from typing import Final

import msgspec

NO_RENEWAL: Final = -1


class Stamp(msgspec.Struct, frozen=True, gc=False):
    """Identifies an operation's sender and what it knows about the slot, for the store to check."""

    slot: int
    owner: str
    epoch: int
    acquired: int
    """The slot's sequence when this process acquired it, or NO_RENEWAL if it must not renew it."""
    acknowledged: int
    """The newest version that the backing store has acknowledged to this process."""
    sent: int
    """The newest version that this process sent before this operation."""


class Ledger:
    """Tracks one process's versions in each slot, and creates the Stamp for each operation."""

    def __init__(self) -> None:
        self._owner = ""
        self._epoch = 0
        self._acquired: dict[int, int] = {}
        self._acknowledged: dict[int, int] = {}
        self._sent: dict[int, int] = {}

    def on_acquired(
        self, owner: str, epoch: int, numbers: dict[int, int], *, is_failover: bool = False
    ) -> None:
        """Record that `owner` has acquired the slots in `numbers`, with these sequence numbers."""
        self._owner, self._epoch = owner, epoch
        self._acquired.update(dict.fromkeys(numbers, NO_RENEWAL) if is_failover else numbers)
        self._acknowledged.update(numbers)
        self._sent.update(numbers)

    def renounce(self) -> None:
        """Stop renewing lost slots, because a successor may take them over."""
        self._acquired = dict.fromkeys(self._acquired, NO_RENEWAL)

    def stamp(self, slot: int, version: int = 0) -> Stamp:
        """Return the Stamp for an operation that is being sent, and record `version` as used."""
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
        """Record that the slot's sequence in the backing store has reached `version`."""
        if version > self._acknowledged[slot]:
            self._acknowledged[slot] = version
