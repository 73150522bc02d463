"""Cluster metadata (Raft group 0): registered nodes, partition assignments and queue definitions.

Start reading at `machine.py`.
"""
