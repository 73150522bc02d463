"""The ids of the metadata, lock and partition Raft groups."""

from typing import Final, NewType

GroupId = NewType("GroupId", int)
"""The id of a Raft group. A process hosts many groups, so every Raft message carries this id."""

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
