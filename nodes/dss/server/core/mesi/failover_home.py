"""The failover home: a coherence directory that serves the keys of another node that is down.

Each key has a home node, which normally serves it. A failover home lets no node cache the values.
Every read and write goes to the backing store, which checks in the same atomic step that this
process owns the key's hash slot. A failover home therefore stays correct without a lease, and
without being notified when the home node returns:

* No cached copies exist. The copies that the home node granted had been dropped or had expired
  before the failover began (handover.py, takeover.py), and a failover home grants none.
* Once the home node has restarted and acquired its slots again, the next operation here is refused
  and the requester is redirected. Nothing stale is served, however late this node learns of the
  restart.

A failover home and this node's own directory share their record of the request ids seen, because a
peer numbers all its requests from one sequence.
"""

from dss.server.core.mesi.directory import Directory
from dss.server.core.mesi.effects import SlotsAcquired, StoreFailed, StoreRead, StoreWritten
from dss.server.core.mesi.states import State


class FailoverHome(Directory):
    """Serves the keys of another cache node while that node is down.

    After `end`, the same object can serve a later failover of that node.

    Args:
        own: the coherence directory of the keys whose home is this node.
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
        """The boot id of the process whose keys are served here, or "" if the failover is over."""
        self.owner = ""
        """The name under which this process owns all the slots, or "" once it has lost one."""
        self._slots: frozenset[int] = frozenset()

    def begin(self, home_boot: str, owner: str, acquired: SlotsAcquired) -> None:
        """Start serving the hash slots that this node has taken over in the backing store."""
        self.withdrawal_reason, self.owner = "", owner
        self.distrust_entries()  # Another node may have written since an earlier failover.
        self.load_leases.closed = False
        self.home_boot = home_boot
        self._slots = frozenset(acquired.sequences)
        self.on_slots_acquired(acquired)

    def on_memory(self, event: StoreRead | StoreWritten | StoreFailed, now_ms: int) -> None:
        if type(event) is StoreFailed and event.lost and event.txn >= self._first_trusted_txn:
            self.owner = ""
        super().on_memory(event, now_ms)

    def end(self) -> None:
        """Stop accepting requests for the keys that this node serves in place of a down node.

        Requests that were already accepted still complete.
        """
        self.home_boot = self.owner = ""
        self._slots = frozenset()
        self.load_leases.close()

    def suspend(self) -> None:
        """Stop serving keys in place of a down node. Refuse both new and queued requests."""
        self.end()
        self.distrust_entries()
        self.withdrawal_reason = "waiting for the copies granted by the failed home to expire"

    def check_invariants(self) -> None:
        super().check_invariants()
        assert all(entry.state is State.I for entry in self._entries.values())
