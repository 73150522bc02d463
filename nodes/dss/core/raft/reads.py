"""Batches ReadIndex requests: all reads of one step share a round of heartbeats (thesis §6.4).

Each round has a context number that is unique within the leader's term. A response to one context
also confirms all earlier rounds, because its heartbeat was sent after they began.
"""

from __future__ import annotations

from collections import deque


class ReadRounds:
    """The leader's pending reads.

    `waiting` holds the refs of reads that are not in a round yet. `rounds` holds a tuple (context,
    commit index, refs) for each unconfirmed round.
    """

    __slots__ = ("context", "count", "rounds", "waiting")

    def __init__(self) -> None:
        self.context = 0
        self.count = 0  # The number of reads that are waiting or in a round.
        self.waiting: list[int] = []
        self.rounds: deque[tuple[int, int, list[int]]] = deque()

    def add(self, ref: int) -> None:
        """Queue a read for the next round."""
        self.count += 1
        self.waiting.append(ref)

    def begin(self, commit_index: int) -> int:
        """Start a round for all waiting reads, and return its context."""
        # Only heartbeats sent from now on may confirm these reads. A response to an earlier
        # heartbeat could predate the election of another leader, whose writes the reads must see.
        self.context += 1
        self.rounds.append((self.context, commit_index, self.waiting))
        self.waiting = []
        return self.context

    def confirmed(self, context: int) -> list[tuple[int, list[int]]]:
        """Remove the rounds up to `context` and return (commit index, refs) for each of them."""
        done: list[tuple[int, list[int]]] = []
        rounds = self.rounds
        while rounds and rounds[0][0] <= context:
            _, index, refs = rounds.popleft()
            self.count -= len(refs)
            done.append((index, refs))
        return done

    def pending_context(self) -> int:
        """Return the context for the next heartbeat: the newest unconfirmed round, or 0."""
        return self.context if self.rounds else 0

    def drain(self) -> list[int]:
        """Remove all pending reads and return their refs."""
        refs = [ref for _, _, round_refs in self.rounds for ref in round_refs]
        refs.extend(self.waiting)
        self.count = 0
        self.rounds.clear()
        self.waiting = []
        return refs
