"""Detects data loss in the backing store, so that a flush or rollback never causes a stale read.

Theory of operation
-------------------

Keys are grouped into hash slots, and every write to a slot gets a higher version number. For each
slot, the store keeps a record with the owning process, the `sequence` (the newest version used) and
the `floor`. Values with a version up to the floor count as missing.

The sender of an operation attaches its name, its epoch (the version of its hash ring) and three
numbers for the slot. `acquired` is the slot's sequence when the sender acquired the slot.
`acknowledged` is the newest version that the store has acknowledged to the sender. `sent` is the
newest version that the sender has sent before. The store compares this data (a `Stamp`) with the
slot's record, in the same atomic step as the operation:

| the slot's record | meaning | action |
|---|---|---|
| same owner, sequence >= `acknowledged` | nothing was lost | execute |
| missing | flushed or evicted | renew, then execute |
| same owner, sequence < `acknowledged` | rolled back | repair or renew, then execute |
| other owner, sequence < `acquired` | rolled back to an earlier process | renew, then execute |
| other owner, sequence >= `acquired` or newer epoch | a later process took over | refuse |

To *renew* a slot is to make the sender its owner again, and to set both the sequence and the floor
to `sent`. All of the slot's stored values then count as missing, because any of them could be older
than an acknowledged write. Requests continue without a pause, and a value that some node still has
cached is served from that node's copy.

To *repair* a slot is to delete only the keys that the sender has written since the record's
sequence, and to set the sequence to `sent`. The sender's `Journal` names those keys. If the journal
does not reach back that far, the slot is renewed.

**The last two rows cannot be confused.** Acquiring a slot raises its sequence. If another process
acquired the slot after the sender, the sequence is therefore at least `acquired`. If the store was
rolled back to a time before the sender acquired the slot, the sequence is below `acquired`.

**Versions never repeat**, even if the store loses the sequence and the slot's owner restarts.
Acquiring a slot also raises its sequence to the current Unix time in microseconds. A slot gets far
less than one write per microsecond, so its versions stay behind the clock, and the next owner
starts above them all. A version could repeat only if the store lost data between two acquisitions,
and the clock was also set back into the narrow range of versions already used. Clock skew between
two successive owners has the same effect as a clock that is set back.

**Failover.** While the node that normally owns a slot (the *home*) is down, another node (the
*successor*) takes the slot over. The store allows this only if the home's first slot still has the
owner that the successor observed, so a delayed takeover cannot take slots from a restarted home.
Versions keep rising across a failover, because each acquisition raises the sequence.

**A successor never renews a slot.** A restarted home acquires its slots unconditionally, and may
then let nodes cache its keys. The successor may not know of the restart yet. If the store now lost
a slot's record, a renewal by the successor would take the slot from the running home. The store
therefore refuses a successor's operation wherever the table says "renew". The successor must
take the slots over again, with the wait of core/mesi/takeover.py. That raises the floor of each
slot that has lost its record or one of the successor's writes. For the same reason, a home stops
renewing its slots before it hands them over in a graceful shutdown.

**A `Stamp` is created when its operation is sent**, not when it is queued. Only one batch of
operations is in flight, and a connection never sees a rollback in the middle of a batch.
`acknowledged` therefore includes every write to the slot that was acknowledged earlier. If a
rollback loses any of those writes, the slot's sequence falls below `acknowledged`, and the loss is
detected.
"""

import sys
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from dss.base.limits import KIB

MEMORY_JOURNAL_SLOT_BYTES: Final = 16 * KIB
"""The memory in which a cache node remembers the latest written keys of one hash slot: about 100
keys, and 16 MiB for all slots. If the store loses more writes, the whole slot is discarded.
"""
NO_RENEWAL: Final = -1
_ENTRY_BYTES: Final = 80
"""The memory of a journal entry, without its key."""


class Journal(msgspec.Struct, gc=False):
    """The keys of one hash slot that this process has written or deleted most recently."""

    horizon: int
    """The journal has every key that was written with a higher version."""
    versions: dict[str, int] = {}
    """The newest version of each key, oldest first."""
    size: int = 0

    def add(self, key: str, version: int) -> None:
        versions = self.versions
        previous = versions.pop(key, 0)
        versions[key] = max(previous, version)
        if not previous:
            self.size += _ENTRY_BYTES + sys.getsizeof(key)
        while self.size > MEMORY_JOURNAL_SLOT_BYTES:
            oldest = next(iter(versions))
            self.horizon = max(self.horizon, versions.pop(oldest))
            self.size -= _ENTRY_BYTES + sys.getsizeof(oldest)


class Stamp(msgspec.Struct, frozen=True, gc=False):
    """What this process knows about a key's hash slot, sent with each backing store operation.

    It holds this process's name and the version numbers of its writes to the slot. The store
    compares them with its own record, to detect that it has lost data or that another process now
    owns the slot.
    """

    slot: int
    owner: str
    epoch: int
    acquired: int
    """The hash slot's sequence number when this process acquired the slot. The special value
    NO_RENEWAL means that this process must not restore the slot's ownership record if the store has
    lost that record.
    """
    acknowledged: int
    """The newest version in the hash slot that the backing store has acknowledged to this
    process.
    """
    sent: int
    """The newest version in the hash slot that this process sent before this operation."""
    journal: Journal | None = None
    """Set only when the operation is retried because the store has reported a data loss."""


class Ledger:
    """Tracks the version numbers of this process's writes to the backing store, per hash slot.

    For each slot, it keeps the newest version sent and the newest version acknowledged. Every
    operation carries both numbers to the store. If the store's own record of the slot is older than
    the acknowledged version, the store has lost data.
    """

    def __init__(self) -> None:
        self._owners: dict[int, str] = {}
        self._epoch = 0
        self._acquired: dict[int, int] = {}
        self._acknowledged: dict[int, int] = {}
        self._sent: dict[int, int] = {}
        self._journals: dict[int, Journal] = {}

    def on_acquired(
        self, owner: str, epoch: int, numbers: dict[int, int], *, is_failover: bool = False
    ) -> None:
        """Record that this process, named `owner`, now owns some hash slots in the backing store.

        `numbers` maps each slot to its highest version number so far. New writes to the slot must
        use higher versions.
        """
        self._epoch = epoch
        self._owners.update(dict.fromkeys(numbers, owner))
        self._acquired.update(dict.fromkeys(numbers, NO_RENEWAL) if is_failover else numbers)
        self._acknowledged.update(numbers)
        self._sent.update(numbers)
        self._journals.update({slot: Journal(number) for slot, number in numbers.items()})

    def acknowledged(self, slots: Iterable[int]) -> dict[int, int]:
        """Return the newest acknowledged version of each slot that this process has written."""
        written = (slot for slot in slots if (j := self._journals.get(slot)) and j.versions)
        return {slot: self._acknowledged[slot] for slot in written}

    def renounce(self) -> None:
        """Prepare for another node to take over this process's hash slots.

        If the backing store loses a slot's ownership record, this process normally registers itself
        as the owner again. This call turns that off, so that the new owner cannot lose the slot to
        this process.
        """
        self._acquired = dict.fromkeys(self._acquired, NO_RENEWAL)

    def stamp(self, slot: int, version: int = 0) -> Stamp:
        """Return this process's name and write versions for a hash slot, to send with an operation.

        The backing store uses them to detect data loss or a new owner of the slot. Call this at the
        moment of sending. For a write, pass its `version`, which is then recorded as sent.
        """
        sent = self._sent[slot]
        if version > sent:
            self._sent[slot] = version
        return Stamp(
            slot,
            self._owners[slot],
            self._epoch,
            self._acquired[slot],
            self._acknowledged[slot],
            sent,
        )

    def expected(self, slots: Sequence[int]) -> tuple[str, list[int]]:
        """Return the first slot's owner, and the newest acknowledged version of each slot."""
        return self._owners[slots[0]], [self._acknowledged[slot] for slot in slots]

    def record_write(self, slot: int, key: str, version: int) -> None:
        """Remember a write or delete that the store has applied, or may apply."""
        self._journals[slot].add(key, version)

    def stamp_retry(self, first: Stamp) -> Stamp:
        """Return the stamp for a retry of an operation that the store has not applied.

        `sent` must not count the first attempt, or a repair would make the retry look overtaken.
        """
        stamp, journal = self.stamp(first.slot), self._journals[first.slot]
        copy = Journal(journal.horizon, dict(journal.versions))
        return msgspec.structs.replace(
            stamp, sent=max(first.sent, stamp.acknowledged), journal=copy
        )

    def acknowledge(self, slot: int, version: int) -> None:
        """Record that the backing store has acknowledged write `version` in this hash slot."""
        if version > self._acknowledged[slot]:
            self._acknowledged[slot] = version
