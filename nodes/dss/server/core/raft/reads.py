"""Batches ReadIndex requests: reads that arrive together share a heartbeat round (thesis §6.4).

Each round's heartbeats carry a number (`context`) that increases within the leader's term. A
follower's response to one round also counts for all earlier rounds, because it shows that the
follower still accepted this leader after those rounds began.
"""

from collections import deque


class ReadRounds:
    """The linearizable reads that wait until a quorum confirms that this node is still the leader.

    The leader gets that confirmation by sending a round of heartbeats (ReadIndex). `waiting` holds
    the ids of the reads for the next round. `rounds` holds (round number, commit index, read ids)
    for each round that has been sent but not yet confirmed.
    """

    __slots__ = ("context", "count", "rounds", "waiting")

    def __init__(self) -> None:
        self.context = 0
        self.count = 0  # The number of reads that are waiting or in a round.
        self.waiting: list[int] = []
        self.rounds: deque[tuple[int, int, list[int]]] = deque()

    def add(self, ref: int) -> None:
        """Queue the read with id `ref` for the next ReadIndex heartbeat round."""
        self.count += 1
        self.waiting.append(ref)

    def begin(self, commit_index: int) -> int:
        """Start a ReadIndex heartbeat round for all waiting reads, and return its number."""
        # Only heartbeats sent from now on may confirm these reads. A response to an earlier
        # heartbeat could predate the election of another leader, whose writes the reads must see.
        self.context += 1
        self.rounds.append((self.context, commit_index, self.waiting))
        self.waiting = []
        return self.context

    def confirmed(self, context: int) -> list[tuple[int, list[int]]]:
        """Record that a quorum has acknowledged the ReadIndex heartbeat round numbered `context`.

        Remove that round and all earlier ones, and return (commit index, read ids) for each.
        """
        done: list[tuple[int, list[int]]] = []
        rounds = self.rounds
        while rounds and rounds[0][0] <= context:
            _, index, refs = rounds.popleft()
            self.count -= len(refs)
            done.append((index, refs))
        return done

    def pending_context(self) -> int:
        """Return the number of the newest unconfirmed ReadIndex round, or 0 if there is none."""
        return self.context if self.rounds else 0

    def drain(self) -> list[int]:
        """Remove all pending reads and return their ids."""
        refs = [ref for _, _, round_refs in self.rounds for ref in round_refs]
        refs.extend(self.waiting)
        self.count = 0
        self.rounds.clear()
        self.waiting = []
        return refs
