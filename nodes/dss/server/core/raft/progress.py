"""The leader's view of one follower, and flow control for the messages sent to it.

A follower is in one of three states, as in the tracker package of etcd-io/raft:

* PROBE: the leader sends one request at a time until it finds where the logs match.
* REPLICATE: the leader pipelines requests within an in-flight window.
* SNAPSHOT: the leader sends a snapshot, one chunk at a time.

Source: Raft thesis §5.1, §10.2.1.
"""

from collections import deque
from typing import Final

PROBE: Final = "probe"
REPLICATE: Final = "replicate"
SNAPSHOT: Final = "snapshot"


class Progress:
    """The replication state of one follower or learner during the leader's term.

    Attributes:
        match: the highest index known to be durable on the follower.
        next: the index of the next entry to send.
        probe_sent: True if the leader awaits the response to a probe, an append request that tests
            where the two logs match.
        has_probed: True if a probe has been sent since `next` was chosen.
        contact_ms: when the follower last responded; initially when tracking began.
        has_responded: True if the follower has responded at all in this term.
        read_context: the last ReadIndex round that the follower confirmed.
        match_at_heartbeat: `match` at the previous heartbeat response, to detect a stall.
        round_target: the index that a learner must reach in its current catch-up round (§4.2.1).
        round_began_ms: when that round began.
        snapshot_progress_ms: when a snapshot chunk was last acknowledged, or the transfer began.
    """

    __slots__ = (
        "contact_ms",
        "has_probed",
        "has_responded",
        "inflight",
        "inflight_bytes",
        "match",
        "match_at_heartbeat",
        "next",
        "node_id",
        "probe_sent",
        "read_context",
        "round_began_ms",
        "round_target",
        "snapshot_index",
        "snapshot_offset",
        "snapshot_progress_ms",
        "snapshot_sent_ms",
        "snapshot_size",
        "state",
    )

    def __init__(self, node_id: str, next_index: int, now_ms: int) -> None:
        self.node_id = node_id
        self.match = 0
        self.next = next_index
        self.state = PROBE
        self.probe_sent = self.has_probed = False
        self.contact_ms = now_ms
        self.has_responded = False
        self.read_context = 0
        self.begin_round(next_index - 1, now_ms)
        self.match_at_heartbeat = -1
        self.inflight: deque[tuple[int, int]] = deque()
        self.inflight_bytes = 0
        self.snapshot_index = self.snapshot_size = 0
        self.snapshot_offset = 0
        self.snapshot_sent_ms = self.snapshot_progress_ms = 0

    def begin_round(self, target: int, now_ms: int) -> None:
        """Start timing how long a learner takes to replicate the log up to index `target`.

        If it takes at most one election timeout, the leader promotes the learner to voter.
        """
        self.round_target = target
        self.round_began_ms = now_ms

    def _clear_window(self) -> None:
        self.inflight.clear()
        self.inflight_bytes = 0

    def become_probe(self, next_index: int) -> None:
        """Enter the PROBE state, in which the leader searches for where the follower's log matches.

        The search starts at `next_index`, and sends one append request at a time.
        """
        self.state = PROBE
        self.probe_sent = self.has_probed = False
        self.next = max(next_index, self.match + 1)
        self._clear_window()

    def become_replicate(self) -> None:
        """Enter the REPLICATE state, in which the leader sends entries without awaiting responses.

        Sending resumes after `match`, the last index that the follower has acknowledged.
        """
        self.state = REPLICATE
        self.probe_sent = False
        self.next = self.match + 1
        self._clear_window()

    def become_snapshot(self, index: int, size: int, now_ms: int) -> None:
        """Start sending the follower a snapshot, because the entries it needs were compacted."""
        self.state = SNAPSHOT
        self.probe_sent = False
        self._clear_window()
        self.snapshot_index, self.snapshot_size = index, size
        self.snapshot_progress_ms = now_ms
        self.snapshot_sent(0, now_ms)

    def snapshot_sent(self, offset: int, now_ms: int) -> None:
        self.snapshot_offset = offset
        self.snapshot_sent_ms = now_ms

    def sent(self, last_index: int, size: int) -> None:
        """Record an unacknowledged append request of `size` bytes that ends at `last_index`."""
        self.next = last_index + 1
        self.inflight.append((last_index, size))
        self.inflight_bytes += size

    def acknowledged(self, index: int) -> bool:
        """Record that the follower has the log up to `index`.

        Return True if `index` is higher than any that the follower has acknowledged before.
        """
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:
            self.next = index + 1
        inflight = self.inflight
        while inflight and inflight[0][0] <= index:
            self.inflight_bytes -= inflight.popleft()[1]
        return True

    def is_stale_rejection(self, rejected: int) -> bool:
        """Return True if the follower's rejection of an append is outdated and must be ignored.

        `rejected` is the `prev_index` of that append request.
        """
        # If the first of eight pipelined requests does not match, the follower rejects all eight.
        # The first rejection makes the leader backtrack; the other seven must not make it start
        # over.
        if self.state == PROBE:
            return rejected != self.next - 1
        return rejected <= self.match

    def check_invariants(self) -> None:
        assert self.match < self.next, (self.node_id, self.match, self.next)
        assert self.inflight_bytes == sum(size for _, size in self.inflight)
        assert self.state == REPLICATE or not self.inflight
        last = self.match
        for index, _ in self.inflight:
            assert index > last, f"window of {self.node_id} not ascending"
            last = index
        assert last < self.next
