"""Thrifty replication: the leader sends entries immediately only to the voters that a quorum needs.

Those voters are called *eager*. For the other, *lazy* voters the leader defers entries and sends
them in one batch, after `lazy_ms` or once `lazy_bytes` have accumulated. The commit rule does not
change.

* The eager voters are those whose acknowledgements first formed a quorum. They stay eager as long
  as they respond.
* The selection is reset, so that all voters get every entry immediately, after an election, a
  membership change or the start of a leader transfer. It is also reset when an eager voter's link
  breaks or its log does not match the leader's. The same happens if, when a deferred batch is due,
  an eager voter has not yet acknowledged that batch's first entry. After a reset, the next commit
  selects the eager voters again.
* The selection is also reset every RESELECT_MS, because another voter may have become faster.
* Entries for learners are never deferred, because learners need to catch up.

Source: the thrifty variant of Moraru et al., "There is more consensus in egalitarian parliaments".
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dss.core.raft.progress import REPLICATE, Progress

if TYPE_CHECKING:
    from dss.core.raft.base import RaftBase
    from dss.core.raft.log import RaftLog
    from dss.core.raft.settings import RaftSettings

NEVER_MS: Final = 2**62
RESELECT_MS: Final = 2_000
"""How often the leader sends entries to all voters without delay, to find the fastest again."""


class ThriftyPolicy:
    """Decides which voters get entries immediately and which get them in deferred batches.

    Attributes:
        eager: the voters that get every entry immediately. If it is empty, all voters do.
        due_ms: when the deferred entries must be sent, or NEVER_MS if there are none.
        reselect_ms: when to select the eager voters again.
    """

    __slots__ = ("_deferred_from", "_lazy", "_settings", "due_ms", "eager", "reselect_ms")

    def __init__(self, settings: RaftSettings) -> None:
        self._settings = settings
        self.eager: tuple[str, ...] = ()
        self._lazy: tuple[str, ...] = ()
        self._deferred_from = 0  # Entries before this index are no longer deferred.
        self.due_ms = self.reselect_ms = NEVER_MS

    def is_lazy(self, peer: str) -> bool:
        return peer in self._lazy

    def reset(self) -> None:
        """Send entries to all voters without delay, until a commit shows which are the fastest."""
        self.eager = self._lazy = ()
        self.reselect_ms = NEVER_MS

    def choose(self, raft: RaftBase, peers: dict[str, Progress]) -> None:
        """Select the voters that get new entries immediately: those that just formed a quorum."""
        needed = raft.membership.quorum - 1
        voters = raft.membership.voters
        if not self._settings.lazy_ms or needed == len(voters) - 1:
            return
        others = [peers[voter] for voter in voters if voter != raft.node_id]
        caught_up = [p for p in others if p.match >= raft.commit_index and p.state == REPLICATE]
        if len(caught_up) < needed:
            return
        caught_up.sort(key=lambda p: p.match, reverse=True)
        self.eager = tuple(p.node_id for p in caught_up[:needed])
        self._lazy = tuple(p.node_id for p in others if p.node_id not in self.eager)
        self.reselect_ms = raft.now_ms + RESELECT_MS

    def deferred_peers(
        self, peers: dict[str, Progress], log: RaftLog, now_ms: int
    ) -> tuple[str, ...]:
        """Return the voters whose entries the leader holds back for now, to send in a batch."""
        if not self.eager:
            return self._release_deferred(log.last_index)
        first, due = self._deferred_from, now_ms >= self.due_ms
        for peer in self.eager:
            progress = peers[peer]
            if progress.state != REPLICATE or (due and progress.match < first):
                self.reset()  # Other voters may be faster.
                return self._release_deferred(log.last_index)
        last_index = log.last_index
        if due or log.bytes_between(first - 1, last_index) >= self._settings.lazy_bytes:
            return self._release_deferred(last_index)
        # Entries that were released earlier, but did not fit in the in-flight window, are not
        # deferred a second time.
        deferred = tuple(
            peer
            for peer in self._lazy
            if peers[peer].state == REPLICATE and peers[peer].next >= first
        )
        if deferred and last_index >= first and self.due_ms == NEVER_MS:
            self.due_ms = now_ms + self._settings.lazy_ms
        return deferred

    def _release_deferred(self, last_index: int) -> tuple[str, ...]:
        """Stop holding back the entries up to `last_index` from any voter.

        Return the voters whose entries are still held back, which is always an empty tuple.
        """
        self._deferred_from = last_index + 1
        self.due_ms = NEVER_MS
        return ()
