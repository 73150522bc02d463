"""Consistent hashing and partition placement, as pure functions.

* `ring.py`: the hash ring, which assigns the hash slots of cache keys to nodes.
* `placement.py`: the partition table, which assigns the replicas of queue partitions to nodes.
* `moves.py`: the Raft membership changes that move a partition to its assigned nodes.
"""
