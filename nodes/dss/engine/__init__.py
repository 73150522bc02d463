"""Runs all Raft groups of a process and executes their effects, in production and in simulation.

Apart from storage, the package is pure: it uses no asyncio, clock or randomness of its own
(tests/unit/core/test_core_purity.py).

* `engine.py`: the cycle: step, write, sync, apply, respond
* `group.py`: the engine's state for one group, and the hooks that its host must provide
* `applier.py`: applies committed entries and delivers the results
* `waits.py`: tracks requests that are blocked inside a state machine
* `ticker.py`: Raft timers, state machine timers and node-level heartbeats
* `snapshotter.py`: takes, sends and receives snapshots
* `snapshot_installer.py`: prepares a received snapshot in a thread and swaps it in
* `copy_slot.py`: allows one in-memory copy of a large state at a time
* `log_budget.py`: one memory limit for the logs of all groups
* `levels.py`: feature level checks for stored data, commands and upgrades
* `ports.py`: the interfaces through which services use consensus
"""
