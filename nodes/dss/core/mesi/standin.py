"""A directory for the keys of a home that is away.

It is uncached (directory.py): every read and write goes to main memory, which checks the owner of
the slot in the same step. So a stand-in needs no lease and no word from anybody to be right:

* the home's stopped process asked for it only when no copy from it was readable any more, or the
  node has waited for their end (takeover.py); and the stand-in makes none;
* once the home's next process has claimed the slots, the next operation here is refused, and
  whoever asked is sent there. Nothing old is served, however late this node hears of it.

The requests that it takes are told apart by the same window as those for the node's own keys:
their ids come from one sequence. What must not live here: who asks for a stand-in, and who hears
of it (handover.py).
"""

from __future__ import annotations

from dss.core.mesi.directory import Directory
from dss.core.mesi.effects import Claimed
from dss.core.mesi.states import State


class StandIn(Directory):
    """For one home that is away, each time it is.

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
            story=own.story,
            windows=own.windows,
        )
        self.uncached = True
        self.serving_from_ms = 0
        self.home_boot = ""
        """The home's process that has left; empty: the home serves again."""
        self._slots: frozenset[int] = frozenset()

    def begin(self, home_boot: str, claimed: Claimed) -> None:
        """Serve the keys of the slots that main memory has given to this node."""
        if claimed.sequences:
            self.withdrawn = ""
        self.claims.end_all()  # those from before: another node may have written since
        self.claims.closed = False
        self.home_boot = home_boot
        self._slots = frozenset(claimed.sequences)
        self.on_claimed(claimed)

    def end(self) -> None:
        """Begin nothing more; what has begun is still answered."""
        self.home_boot = ""
        self._slots = frozenset()
        self.claims.close()

    def suspend(self) -> None:
        """End, and also turn away the requests that wait for their key."""
        self.end()
        self.withdrawn = "copies from its home may still be read"

    def check_invariants(self) -> None:
        super().check_invariants()
        assert all(entry.state is State.I for entry in self._entries.values())
