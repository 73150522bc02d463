"""Cluster metadata (Raft group 0): registered nodes, partition assignments and queue definitions.

* `commands.py`: the commands, and the values that the state consists of.
* `machine.py`: the state machine that applies the commands.
"""
