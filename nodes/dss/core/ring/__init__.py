"""Consistent hashing and partition placement, as pure functions.

* `ring.py`: the hash ring, which assigns slots of the key space to nodes.
* `placement.py`: the partition table, which assigns replicas to nodes.
* `moves.py`: the membership changes that move a partition to its assigned nodes.
"""
