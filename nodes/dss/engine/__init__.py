"""Carries out what the Raft cores ask for, for all groups of a process; also in the simulator.

Pure but for its log: no asyncio, no clock, no randomness (tests/unit/core/test_core_purity.py).

* `engine.py`: the cycle: step, write, sync, apply, answer
* `group.py`: one Raft group as the engine keeps it
* `applier.py`: what is committed goes to the machines, and answers to who waits for them
* `waits.py`: requests that wait inside a machine
* `ticker.py`: time: ticks, what is due, silence between nodes
* `snapshotter.py`: snapshots: taking, sending, receiving
* `copy_slot.py`: one in-memory copy of a large state at a time
* `log_budget.py`: one memory limit for the logs of all groups
* `snapshot_installer.py`: one that comes from another node, until it is the machine's state
* `levels.py`: which feature level data and commands need, and when a group may be raised
* `ports.py`: what services use of consensus, as protocols
"""
