"""The Raft core's timeouts and limits, and the interface of its random source."""

from typing import Final, Protocol

import msgspec

from dss.base import limits
from dss.base.limits import KIB, MIB
from dss.server.common import internal_limits

APPEND_BYTES_MAX: Final = 4 * MIB
"""The size of the entries in one append message. A larger message would delay heartbeats."""
LAZY_BYTES_MAX: Final = 512 * KIB
"""The leader batches entries for followers that the quorum does not need. It sends a batch once it
reaches this size, even if LAZY_MS has not passed.
"""
INFLIGHT_APPENDS_MAX: Final = 64
"""Unacknowledged append messages per follower: enough to cover a round trip at full throughput."""
INFLIGHT_BYTES_MAX: Final = 16 * MIB
"""Unacknowledged log entry bytes per follower. This is a quarter of the send buffer for one peer,
which all Raft groups share.
"""
APPLY_ENTRIES_MAX: Final = 4_096
"""Committed entries that may be queued for the state machine. The limit makes log replay after a
restart yield to the event loop.
"""
READS_PENDING_MAX: Final = 65_536
"""Reads that may wait for a ReadIndex round in one group. Further reads fail immediately."""
LOG_TAIL_ENTRIES: Final = 1_000
LOG_TAIL_BYTES: Final = INFLIGHT_BYTES_MAX
"""How much log is retained after a snapshot, so that a slightly lagging follower can catch up
without a snapshot transfer.
"""
SNAPSHOT_ALIGN_ENTRIES: Final = 1_024
"""Snapshots are normally taken at log indexes that are multiples of this number.

All replicas then produce identical snapshots, so a new leader can resume a transfer that the
previous leader started. Each batch of applied entries stops at such an index.
"""


class RandomSource(Protocol):
    """A seeded random number generator, such as `random.Random`."""

    def randrange(self, start: int, stop: int, /) -> int: ...


class RaftSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Raft timeouts, in milliseconds of monotonic time, and size limits."""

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
    lazy_bytes: int = LAZY_BYTES_MAX
    max_inflight: int = INFLIGHT_APPENDS_MAX
    max_inflight_bytes: int = INFLIGHT_BYTES_MAX
    max_append_bytes: int = APPEND_BYTES_MAX
    max_uncommitted_bytes: int = limits.UNCOMMITTED_BYTES_MAX
    max_apply_entries: int = APPLY_ENTRIES_MAX
    max_pending_reads: int = READS_PENDING_MAX
    log_tail_entries: int = LOG_TAIL_ENTRIES
    log_tail_bytes: int = LOG_TAIL_BYTES
    apply_align_entries: int = SNAPSHOT_ALIGN_ENTRIES
    """A batch of applied entries never continues past a log index that is a multiple of this.

    All replicas can then take their snapshots at the same indexes.
    """
    snapshot_keep_ms: int = internal_limits.SNAPSHOT_KEEP_MS
    transfer_log_bytes_max: int = internal_limits.TRANSFER_LOG_BYTES_MAX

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
