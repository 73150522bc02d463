"""The failover home: a directory that serves the keys of a home that is down.

It is always uncached (directory.py): every read and write goes to the backing store, which checks
the slot's owner in the same atomic step. It therefore needs no lease and no notification to stay
correct:

* No copies exist. The old home's copies were gone before the failover began (handover.py,
  takeover.py), and a failover home grants none.
* Once the home's next process has acquired the slots, the next operation here is refused and the
  requester is redirected. Nothing stale is served, however late this node learns of the change.

A failover home shares its deduplication windows with the node's own directory, because an agent
numbers all its requests from one sequence.
"""

from __future__ import annotations

from dss.core.mesi.directory import Directory
from dss.core.mesi.effects import SlotsAcquired
from dss.core.mesi.states import State


class FailoverHome(Directory):
    """Serves the keys of one other home while that home is down. It can be reused after `end`.

    Args:
        own: the directory of this node's own keys.
    """

    def __init__(self, own: Directory) -> None:
        super().__init__(
            own.me,
            own.boot,
            slot_of=own.slot_of,
            owns=lambda key: own.slot_of(key) in self._slots,
            lease_ms=0,
            started_ms=0,
            epoch=own.epoch,
            trace=own.trace,
            windows=own.windows,
        )
        self.uncached = True
        self.serving_from_ms = 0
        self.home_boot = ""
        """The boot id of the replaced process, or "" if this failover has ended."""
        self._slots: frozenset[int] = frozenset()

    def begin(self, home_boot: str, acquired: SlotsAcquired) -> None:
        """Start serving the slots that this node has taken over in the backing store."""
        if acquired.sequences:
            self.withdrawal_reason = ""
        # Leases from an earlier failover are void: another node may have written since.
        self.load_leases.revoke_all()
        self.load_leases.closed = False
        self.home_boot = home_boot
        self._slots = frozenset(acquired.sequences)
        self.on_slots_acquired(acquired)

    def end(self) -> None:
        """Stop accepting new requests. Those already accepted still complete."""
        self.home_boot = ""
        self._slots = frozenset()
        self.load_leases.close()

    def suspend(self) -> None:
        """Stop accepting new requests, and also refuse those that are already queued."""
        self.end()
        self.withdrawal_reason = "waiting for the copies granted by the failed home to expire"

    def check_invariants(self) -> None:
        super().check_invariants()
        assert all(entry.state is State.I for entry in self._entries.values())
