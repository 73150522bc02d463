"""Thrifty replication: the leader sends entries immediately only to the voters that a quorum needs.

Those voters are called *eager*. For the other, *lazy* voters the leader defers entries and sends
them in one batch, after `lazy_ms` or once `lazy_bytes` have accumulated. The commit rule does not
change.

* The eager voters are the first ones to acknowledge an entry, as many as a quorum needs. They stay
  eager until the selection is reset.
* After a reset, all voters get every entry immediately, and the next commit selects the eager
  voters again.
* An election, a membership change or the start of a leader transfer resets the selection.
* So does trouble with an eager voter: its link breaks, its log does not match the leader's, or it
  is slow. It is slow if a deferred batch is due and it has not acknowledged the batch's first
  entry.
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
    """Decides to which voters the leader sends new log entries immediately.

    A commit needs only a quorum, so the other voters get their entries later, in batches.

    Attributes:
        eager: the voters that get entries immediately. Empty means that all voters do.
        due_ms: when the next batch must be sent to the other voters, or NEVER_MS if none is
            waiting.
        reselect_ms: when to choose `eager` again.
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
        """Stop holding back log entries from slower voters, until the next `choose` call."""
        self.eager = self._lazy = ()
        self.reselect_ms = NEVER_MS

    def choose(self, raft: RaftBase, peers: dict[str, Progress]) -> None:
        """Select the fastest voters that form a quorum. Only they get new entries immediately."""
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
        """Let the leader send the held-back log entries, up to `last_index`, to all voters.

        Always return an empty tuple, which `deferred_peers` uses as its result.
        """
        self._deferred_from = last_index + 1
        self.due_ms = NEVER_MS
        return ()
