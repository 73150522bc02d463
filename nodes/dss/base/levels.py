"""Feature levels, which keep replicas of different releases consistent during a rolling upgrade.

A feature level is a version of the state machines' behaviour. A state machine changes its feature
level only when it applies a LEVEL entry from its Raft log, so all replicas switch at the same index
(docs/internals/decisions.md#feature-levels). A Raft group starts at BASE_LEVEL. Any change to the
behaviour of `apply`, the fields of a command or the bytes of a snapshot requires a new feature
level. The meaning of a released feature level never changes.
"""

from __future__ import annotations

from typing import Final

BASE_LEVEL: Final = 1
"""The initial feature level of a Raft group, also assumed for a node that announces none."""
FEATURE_LEVEL: Final = 5
"""The highest feature level that this release supports. It supports all lower ones too."""

CACHE_HAND_OVER_LEVEL: Final = 3
"""The lowest feature level at which a stopping cache node passes its keys to another node."""
CACHE_WATCH_LEVEL: Final = 4
"""The lowest feature level at which a cache node supports watches on keys, and request ids."""
TIMERS_LEVEL: Final = 5
"""The lowest feature level at which delays follow the wall clock, and a leader change does not
restart the TTLs of lock sessions.
"""
PROVISIONAL_LEVEL: Final = 5
"""The lowest feature level at which a message's lease can be provisional, and its release can have
a delay.
"""

LEVELS: Final[dict[int, str]] = {
    1: "the basic behaviour of locks, queues and the cache",
    2: "snapshots record their feature level; locks: saved wait queue positions expire, "
    "retries of a waiting request share its result, cluster-wide limits on waiters and holders",
    3: "queues: ordering by key, priorities, message TTLs, deduplication, reading and redriving "
    "dead letters, release without counting an attempt, partial updates of settings, record "
    "batches; cache: another node serves a node's keys during its graceful shutdown",
    4: "queues: payloads on disk, a number of partitions per queue, max_bytes, receipts that "
    "cannot be guessed, and a message whose TTL expires after a failed attempt becomes a dead "
    "letter; cache: waiting for a key without polling, deduplication of retried writes",
    5: "queues: delays count downtime, and a task that never started uses no attempt; locks: a "
    "leader change does not restart session TTLs; cache: the Redis pair",
}
"""The features that each level adds. Every level up to FEATURE_LEVEL must have an entry."""
