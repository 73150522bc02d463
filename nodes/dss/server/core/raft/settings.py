"""The Raft core's timeouts and limits, and the interface of its random source."""

from __future__ import annotations

from typing import Protocol

import msgspec

from dss.base import limits


class RandomSource(Protocol):
    """A seeded random number generator, such as `random.Random`."""

    def randrange(self, start: int, stop: int, /) -> int: ...


class RaftSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Raft timeouts, in milliseconds of monotonic time, and limits from base/limits.py."""

    heartbeat_ms: int = 50
    election_min_ms: int = 300
    election_max_ms: int = 900
    pre_vote: bool = True
    link_failover: bool = True
    """If True, a follower shortens its election timeout when its link to the leader breaks."""
    link_lost_min_ms: int = 20
    link_lost_max_ms: int = 100
    promote_learners: bool = True
    """If True, the leader automatically promotes learners to voters once they have caught up."""
    quiesce_after: int = 0
    """After this many idle heartbeats in a row, a group suspends its heartbeats. 0 means never.

    If it is not 0, the code that runs the Raft core must monitor the peer nodes, and send
    `effects.Unquiesce` when one of them goes silent.
    """
    relax_after: int = 0
    """After this many idle heartbeats in a row, a group sends only every second one. 0 means never.

    Otherwise the same applies to the node-level heartbeats while all groups are quiescent.
    """
    lazy_ms: int = 0
    """How long the leader may delay and batch entries for voters that it does not need for a
    quorum.

    0 sends every entry to every voter immediately. Each append request costs the receiver a
    wake-up, an fsync and a response, and batching amortizes that cost
    (docs/internals/decisions.md#thrifty-replication). While small entries keep arriving, a follower
    also applies them only once per this time.
    """
    lazy_bytes: int = limits.LAZY_BYTES_MAX
    max_inflight: int = limits.INFLIGHT_APPENDS_MAX
    max_inflight_bytes: int = limits.INFLIGHT_BYTES_MAX
    max_append_bytes: int = limits.APPEND_BYTES_MAX
    max_uncommitted_bytes: int = limits.UNCOMMITTED_BYTES_MAX
    max_apply_entries: int = limits.APPLY_ENTRIES_MAX
    max_pending_reads: int = limits.READS_PENDING_MAX
    log_tail_entries: int = limits.LOG_TAIL_ENTRIES
    log_tail_bytes: int = limits.LOG_TAIL_BYTES
    apply_align_entries: int = limits.SNAPSHOT_ALIGN_ENTRIES
    """A batch of applied entries never continues past a log index that is a multiple of this.

    All replicas can then take their snapshots at the same indexes.
    """
    snapshot_keep_ms: int = limits.SNAPSHOT_KEEP_MS
    transfer_log_bytes_max: int = limits.TRANSFER_LOG_BYTES_MAX

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_ms < self.election_min_ms < self.election_max_ms:
            raise ValueError("expected 0 < heartbeat_ms < election_min_ms < election_max_ms")

    def skips_idle_heartbeat(self, now_ms: int, sent_ms: int) -> bool:
        """Return True if an idle node omits a due heartbeat, given the time of the previous one.

        All groups omit the same heartbeats, so the others still share a packet. At least three
        remain per election timeout.
        """
        number = now_ms // self.heartbeat_ms
        is_enabled = self.relax_after > 0 and 6 * self.heartbeat_ms <= self.election_min_ms
        return is_enabled and number % 2 == 1 and sent_ms // self.heartbeat_ms == number - 1
