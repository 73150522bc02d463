"""A node's persistent state: the write-ahead log (WAL), snapshots and the data directory.

* `wal.py`: the WAL that all Raft groups share, with group commit
* `records.py`: record framing and checksums
* `segments.py`: WAL segment files, and their preallocation and reuse
* `group_logs.py`: per-group WAL metadata, such as which segments hold a group's entries
* `synced_records.py`: records inside the WAL that state how much of it has been synced
* `durable_mark.py`: a side file that stores the same position outside the WAL
* `recovery.py`: replays the WAL, and distinguishes torn writes from corruption
* `snapshots.py`: state machine snapshots, one file each
* `payloads.py`: the payloads of waiting queue messages, in immutable files
* `identity.py`: locks the data directory and records which node owns it
* `manifest.py`: the manifest of a backup
* `seed.py`: a restored backup that waits in the data directory for bootstrap
* `cache_files.py`: a backup's cache values
* `files.py`: the file system interface, which the simulator replaces
"""
