"""Runs all Raft groups of a process and performs their I/O, in production and in simulation.

Apart from storage, the package is pure: it uses no asyncio, clock or randomness of its own
(tests/unit/core/test_core_purity.py).

* `engine.py`: the main loop: process Raft events, write and sync the WAL, apply entries, respond
* `group.py`: the state of one Raft group, and the I/O callbacks that the caller must provide
* `applier.py`: applies committed entries and delivers the results
* `waits.py`: tracks requests that are blocked inside a state machine
* `ticker.py`: Raft timers, state machine timers and node-level heartbeats
* `snapshotter.py`: takes, sends and receives snapshots
* `snapshot_installer.py`: prepares a received snapshot in a thread and swaps it in
* `payloads.py`: spills queue payloads to files, and deletes, compacts and repairs those files
* `payload_files.py`: the payload files of one group, and which of them need work
* `payload_builder.py`: builds one payload file from intact pages, local or remote
* `payload_catch_up.py`: frees and fetches payloads for a snapshot from the leader
* `payload_holds.py`: the payloads that running backups still have to copy
* `payload_reader.py`: reads payloads from the files, or from other replicas
* `mutex.py`: a mutex for jobs that run on callbacks
* `log_budget.py`: one memory limit for the logs of all groups
* `levels.py`: checks the state machine version (feature level) for data, commands and upgrades
* `ports.py`: the interfaces through which services use consensus
"""
