"""A node's persistent state: the write-ahead log (WAL), snapshots and the data directory.

Start reading at `wal.py`.
"""
