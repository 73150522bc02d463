"""Cluster metadata (Raft group 0): registered nodes, partition assignments and queue definitions.

* `commands.py`: the commands, and the values that the state consists of.
* `layout.py`: choosing the partitions of a new queue.
* `machine.py`: the state machine that applies the commands.
"""
