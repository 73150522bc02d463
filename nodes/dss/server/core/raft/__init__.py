"""The Raft core: consensus for one group, as a pure state machine.

Start reading at `raft.py`.
"""
