"""Types for DSS's ids and counters, and the ids of the metadata, lock and partition Raft groups."""

from typing import Final, NewType

NodeId = NewType("NodeId", str)
"""A node's name, unique in its cluster: `lock-1`, `queue-2`, `cache-1`."""

GroupId = NewType("GroupId", int)
"""The id of a Raft group. A process hosts many groups, so every Raft message carries this id."""

Term = NewType("Term", int)
LogIndex = NewType("LogIndex", int)
"""A position in a group's log. The first entry is 1; 0 means "before the first entry"."""

LogMs = NewType("LogMs", int)
"""Log time in ms: the clock whose readings leaders store in Raft log entries.

It advances only while the group has a leader, and is unrelated to wall-clock time
(core/raft/leadership.py).
"""

Token = NewType("Token", int)
"""A fencing token: the lock group's grant counter, below 2**53."""

META_GROUP: Final = GroupId(0)
"""The Raft group for cluster metadata. It runs on the lock nodes.

It stores the cluster's nodes, the assignment of partitions to queue nodes, and the queue
definitions.
"""
LOCK_GROUP: Final = GroupId(1)
"""The Raft group for sessions and locks. It runs on the lock nodes."""
FIRST_PARTITION_GROUP: Final = GroupId(16)
"""The Raft group of queue partition 0. Partition p is the group FIRST_PARTITION_GROUP + p."""


def partition_group(partition: int) -> GroupId:
    """Return the Raft group of a queue partition. Partitions are numbered from 0."""
    return GroupId(FIRST_PARTITION_GROUP + partition)


def group_partition(group: GroupId) -> int:
    """Return the queue partition that a Raft group stores. Partitions are numbered from 0."""
    return group - FIRST_PARTITION_GROUP
