"""Checks Raft's safety properties (Raft thesis, fig. 3.2) from outside the nodes.

* Election safety: a term has at most one leader. A node grants at most one vote per term, even
  across crashes.
* Log matching and state machine safety: two nodes never disagree about a committed entry.
* Leader completeness: a new leader's log contains every committed entry.
* A node's term never decreases.
* A state machine's feature level is that of the last LEVEL entry that it has applied.
"""

from dss.base.levels import BASE_LEVEL
from dss.server.core.raft.membership import level_in
from dss.server.core.raft.messages import LEVEL
from dss.server.core.raft.raft import Raft

COMPLETENESS_WINDOW = 200
"""How many of the latest committed entries are checked in a new leader's log."""


class Invariants:
    """Observes every step of every node in one Raft group. Its records survive node crashes."""

    def __init__(self) -> None:
        self._leaders: dict[int, str] = {}
        self._votes: dict[tuple[str, int], str] = {}
        self._committed: dict[int, int] = {}
        """The term of the committed entry at each index."""
        self._committed_in: dict[int, int] = {}
        """For each index, the current term of the first node that reported it as committed."""
        self._top = 0
        self._seen: dict[str, int] = {}
        """For each node, the commit index that has been checked since the node last started."""
        self._terms: dict[str, int] = {}
        self._levels: dict[int, int] = {}
        """The feature level (replicated format version) set by each committed entry, by index."""
        self.checks = 0

    def bootstrapping(self, node: str) -> None:
        assert self._terms.get(node, 0) == 0, f"{node} lost its group in a crash"

    def voted(self, node: str, term: int, candidate: str) -> None:
        """Record a vote that `node` sends, and check that it is the node's only one in `term`."""
        earlier = self._votes.setdefault((node, term), candidate)
        assert earlier == candidate, (
            f"{node} voted in term {term} for {earlier} and then for {candidate}"
        )

    def elected(self, node: str, term: int, raft: Raft) -> None:
        earlier = self._leaders.setdefault(term, node)
        assert earlier == node, f"term {term} has two leaders, {earlier} and {node}"
        for index in range(max(1, self._top - COMPLETENESS_WINDOW), self._top + 1):
            # Delayed votes can make a node win an election for a term that is already over. Leader
            # completeness covers only entries committed in *earlier* terms.
            if self._committed_in.get(index, term) < term:
                self._assert_has_entry(node, raft, index, "the new leader")

    def _assert_has_entry(self, node: str, raft: Raft, index: int, description: str) -> None:
        committed = self._committed.get(index)
        if committed is None or index <= raft.log.base_index:
            return
        assert index <= raft.last_index, f"{description} {node} lacks the committed entry {index}"
        term = raft.log.term_at(index)
        assert term == committed, (
            f"{description} {node} has term {term} at {index}, committed was term {committed}"
        )

    def forget(self, node: str, raft: Raft | None = None) -> None:
        """Forget a node's last seen term, and how much of its committed log has been checked.

        This is used only by one of the deliberate bugs that test the simulator (zoo/consensus.py).
        In that bug, a node loses its data but rejoins under its old identity.
        """
        self._terms.pop(node, None)
        self._seen[node] = 0

    def restarted(self, node: str, raft: Raft) -> None:
        known = self._terms.get(node, 0)
        assert raft.term >= known, f"{node} came back in term {raft.term}, it was in {known}"
        self._seen[node] = 0

    def crashed(self, node: str) -> None:
        self._seen[node] = 0

    def stepped(self, node: str, raft: Raft) -> None:
        """Check that a node's term has not decreased, and that its commits match other nodes'.

        Call this after each iteration of the node's Raft loop.
        """
        self.checks += 1
        raft.check_invariants()
        term = raft.term
        assert term >= self._terms.get(node, 0), f"the term of {node} went back"
        # The term is durable here, because the cycle that just ended synced everything.
        self._terms[node] = term
        seen = self._seen[node]
        if raft.commit_index == seen:
            return
        for index in range(max(seen, raft.log.base_index) + 1, raft.commit_index + 1):
            entry_term = raft.log.term_at(index)
            assert entry_term is not None
            self._committed_in.setdefault(index, term)
            committed = self._committed.setdefault(index, entry_term)
            assert committed == entry_term, (
                f"{node} has committed term {entry_term} at {index}, another node {committed}"
            )
            self._top = max(self._top, index)
        self._seen[node] = max(seen, raft.commit_index)

    def check_level(self, node: str, raft: Raft, applied_index: int, level: int) -> None:
        """Check that a state machine uses the behaviour version that its Raft log prescribes.

        That version is the feature level, and LEVEL entries in the log set it. `level` must match
        the last such entry up to `applied_index`. Call this after `stepped`.
        """
        if raft.membership.configuration.feature_level not in (BASE_LEVEL, *self._levels.values()):
            log = raft.log
            for entry in log.slice(log.base_index + 1, raft.commit_index):
                if entry.kind == LEVEL:
                    self._levels[entry.index] = level_in(entry)
        raised = [each for index, each in self._levels.items() if index <= applied_index]
        expected = max(raised, default=BASE_LEVEL)
        assert level == expected, (
            f"the machine of {node} at {applied_index} is at level {level}, the log at {expected}"
        )
