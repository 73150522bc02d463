"""Feature levels, which keep replicas of different releases consistent during a rolling upgrade.

A feature level is a version of the state machines' behaviour. A state machine changes its feature
level only when it applies a LEVEL entry from its Raft log, so all replicas switch at the same index
(docs/internals/decisions.md#feature-levels). A Raft group starts at BASE_LEVEL. Any change to the
behaviour of `apply`, the fields of a command or the bytes of a snapshot requires a new feature
level. The meaning of a released feature level never changes.

This module must keep its path. A released operator imports it in the image of a newer release,
to read that release's level before an upgrade (deploy/kube/trial.py).
"""

from typing import Final

BASE_LEVEL: Final = 1
"""The initial feature level of a Raft group, also assumed for a node that announces none."""
FEATURE_LEVEL: Final = 8
"""The highest feature level that this release supports."""
SERVED_LEVEL_MIN: Final = 7
"""The lowest feature level at which a Raft group serves, and which every peer must support.

A log of a lower level is replayed with the rules of that level, and the group then raises it.
"""

# The levels up to SERVED_LEVEL_MIN select the rules with which a state machine replays an old log.
QUEUES_LEVEL: Final = 3
"""The feature level that adds attempt counts, fencing tokens, and the time and cause of
dead-lettering. Snapshots below this level cannot store them.
"""

PAYLOAD_FILES_LEVEL: Final = 4
"""The feature level from which payloads are stored in files. It also changes these rules:

* A partition has no fixed limits. Admission control checks the nodes' memory and disk instead.
* A message whose TTL expires after a failed attempt becomes a dead letter.
* A log entry fires at most DUE_ITEMS_MAX timers, even if more are due in the same millisecond,
  with at most DUE_TIMES_MAX different deadlines. Its receives expire at most DUE_ITEMS_MAX further
  messages.
* A purge, redrive or drop proceeds in sequence order, instead of in order of arrival.
* A new lease's receipt number is the secret of its receive command, instead of the delivery count.
"""

TIMERS_LEVEL: Final = 5
"""The lowest feature level at which delays follow the wall clock, and a leader change does not
restart the TTLs of lock sessions.
"""
PROVISIONAL_LEVEL: Final = 5
"""The lowest feature level at which a message's lease can be provisional, and its release can have
a delay.
"""
RETRY_REASONS_LEVEL: Final = 5
"""The lowest feature level at which a message that is retried keeps the reason of its last failure,
and failures keep their reports.
"""
HOLDERS_LEVEL: Final = 5
"""The lowest feature level at which a force-release can name its holders, a keepalive reports
force-released locks, a session records its client's process, and a wait can be a campaign.
"""

INSTALLATION_LEVEL: Final = 6
"""The lowest feature level at which the metadata has an installation id and records deleted queues,
a queue's messages are deleted only with such a record, and an unused partition takes its first
sequence number from the clock.
"""

KEY_CONTROL_LEVEL: Final = 6
"""The lowest feature level with refunds of tokens, equal shares of a rate, timed pauses, settings
for single keys, and changes of a queue's `fair` setting.
"""

UNIQUE_IDS_LEVEL: Final = 7
"""The lowest feature level at which each leader of a partition moves its message ids up to the
clock, so that data that has returned to an older copy issues no id again.
"""
HISTORY_LEVEL: Final = 7
"""The lowest feature level at which a queue can keep a history, an ack states its outcome, and a
leased message can be cancelled.
"""
ENFORCED_LEVEL: Final = 7
"""The lowest feature level at which a queue that a DSSQueue declares can change its `ordered` and
`partitions`, and is created again as soon as it is deleted.
"""

UNNAMED_HOLDS_LEVEL: Final = 8
"""The lowest feature level at which lock requests without an `owner` never share a hold."""
BACKUP_MARKS_LEVEL: Final = 8
"""The lowest feature level at which a backup can mark a partition (core/queues/marks.py)."""
SCHEDULES_LEVEL: Final = 8
"""The lowest feature level at which a partition stores schedules."""
TASK_RECORDS_LEVEL: Final = 8
"""The lowest feature level at which a partition indexes task ids, and keeps ended records."""
WORKFLOWS_LEVEL: Final = 8
"""The lowest feature level at which a partition stores the journals of runs."""
PENDING_DROPS_LEVEL: Final = 8
"""The lowest feature level at which the name of a deleted queue is reserved until every partition
has dropped that queue.
"""

LEVELS: Final[dict[int, str]] = {
    8: "locks: an acquire without an `owner` is not re-entrant; queues: a backup keeps the work "
    "that moves between partitions while it runs, and stored schedules; "
    "tasks: ids, results, at-most-once leases and workflows",
}
"""The features that each level adds. Every level above SERVED_LEVEL_MIN must have an entry."""
