"""Thrifty replication: the leader sends entries immediately only to the voters that a quorum needs.

Those voters are called *eager*. For the other, *lazy* voters the leader defers entries and sends
them in one batch, after `lazy_ms` or once `lazy_bytes` have accumulated. The commit rule does not
change.

* If all earlier entries are committed, no commit waits for the batch. A new entry then restarts the
  `lazy_ms` period, up to LAZY_PERIODS_MAX periods in all. A client that writes one entry at a time
  thus shares the CPUs and disks with fewer batches.
* The eager voters are the first ones to acknowledge an entry, as many as a quorum needs. They stay
  eager until the selection is reset.
* After a reset, all voters get every entry immediately, and the next commit selects the eager
  voters again.
* An election, a membership change or the start of a leader transfer resets the selection.
* So does trouble with an eager voter: its link breaks, its log does not match the leader's, or it
  is slow. It is slow if it has not acknowledged the entry that began the period within `lazy_ms`.
* The selection is also reset every RESELECT_MS, because another voter may have become faster.
* Entries for learners are never deferred, because learners need to catch up.

Source: the thrifty variant of Moraru et al., "There is more consensus in egalitarian parliaments".
"""

from typing import TYPE_CHECKING, Final

from dss.server.core.raft.progress import REPLICATE, Progress

if TYPE_CHECKING:
    from dss.server.core.raft.base import RaftBase
    from dss.server.core.raft.log import RaftLog
    from dss.server.core.raft.settings import RaftSettings

NEVER_MS: Final = 2**62
RESELECT_MS: Final = 2_000
"""How often the leader sends entries to all voters without delay, to find the fastest again."""
LAZY_PERIODS_MAX: Final = 5
"""The longest time that an entry is deferred, as a multiple of `lazy_ms`."""


class ThriftyPolicy:
    """Decides to which voters the leader sends new log entries immediately.

    A commit needs only a quorum, so the other voters get their entries later, in batches.

    Attributes:
        eager: the voters that get entries immediately. Empty means that all voters do.
        due_ms: when the next batch must be sent to the other voters, or NEVER_MS if none is
            waiting.
        reselect_ms: when to choose `eager` again.
    """

    __slots__ = (
        "_deferred_from",
        "_latest_ms",
        "_lazy",
        "_seen_index",
        "_settings",
        "_slow_ms",
        "_watched_index",
        "due_ms",
        "eager",
        "reselect_ms",
    )

    def __init__(self, settings: RaftSettings) -> None:
        self._settings = settings
        self.eager: tuple[str, ...] = ()
        self._lazy: tuple[str, ...] = ()
        self._deferred_from = 0  # Entries before this index are no longer deferred.
        self._seen_index = 0  # The log's last index at the previous call of `deferred_peers`.
        self._watched_index = 0  # An eager voter is slow if it lacks this entry at `_slow_ms`.
        self._slow_ms = self._latest_ms = self.due_ms = self.reselect_ms = NEVER_MS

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
        self, peers: dict[str, Progress], log: RaftLog, commit_index: int, now_ms: int
    ) -> tuple[str, ...]:
        """Return the voters whose entries the leader holds back for now, to send in a batch."""
        last_index = log.last_index
        seen_index, self._seen_index = self._seen_index, last_index
        if not self.eager:
            return self._release_deferred(last_index)
        first = self._deferred_from
        for peer in self.eager:
            progress = peers[peer]
            is_slow = now_ms >= self._slow_ms and progress.match < self._watched_index
            if is_slow or progress.state != REPLICATE:
                self.reset()  # Other voters may be faster.
                return self._release_deferred(last_index)
        due = now_ms >= self.due_ms
        if due or log.bytes_between(first - 1, last_index) >= self._settings.lazy_bytes:
            return self._release_deferred(last_index)
        # Entries that were released earlier, but did not fit in the in-flight window, are not
        # deferred a second time.
        deferred: tuple[str, ...] = ()
        for peer in self._lazy:
            progress = peers[peer]
            if progress.state == REPLICATE and progress.next >= first:
                deferred += (peer,)
        if deferred and last_index >= first and self.due_ms == NEVER_MS:
            self._latest_ms = now_ms + LAZY_PERIODS_MAX * self._settings.lazy_ms
            self._begin_period(first, now_ms)
        elif commit_index >= seen_index and last_index > seen_index and self.due_ms != NEVER_MS:
            self._begin_period(seen_index + 1, now_ms)
        return deferred

    def _begin_period(self, index: int, now_ms: int) -> None:
        """Give the eager voters `lazy_ms` to acknowledge `index`, and send the batch by then."""
        self._watched_index, self._slow_ms = index, now_ms + self._settings.lazy_ms
        self.due_ms = self._slow_ms if self._slow_ms < self._latest_ms else self._latest_ms

    def _release_deferred(self, last_index: int) -> tuple[str, ...]:
        """Let the leader send the held-back log entries, up to `last_index`, to all voters.

        Always return an empty tuple, which `deferred_peers` uses as its result.
        """
        self._deferred_from = last_index + 1
        self._slow_ms = self.due_ms = NEVER_MS
        return ()
