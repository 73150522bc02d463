"""The replicated state machine of the lock group.

`LockMachine` is a chain of six classes over one state. Each class extends the one above it:

* `LockState` (state.py): the sessions, locks, waiters and deadlines, and their invariants.
* `LockWaitQueues` (wait_queues.py): grants locks, starts and ends waits, and resolves deadlocks.
* `LockDeduplication` (deduplication.py): executes a retried command only once.
* `LockAcquires` (acquires.py): the commands that acquire or upgrade a lock.
* `LockRevocations` (revocations.py): the commands that end a wait or revoke a lock.
* `LockMachine` (machine.py): dispatches commands, and handles sessions and releases.

Start reading at machine.py, which states the rules. commands.py defines the commands, views.py
serves reads, and snapshots.py saves and restores the state. unnamed.py has the rules for requests
without an owner.
"""
