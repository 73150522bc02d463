"""The replicated state machine of the lock group.

`LockMachine` is built as a chain of subclasses, one per file. From the base class up:

* `state.py`: sessions, locks, the expiry heap and the invariants
* `wait_queues.py`: granting locks, waiting for them and resolving deadlocks
* `deduplication.py`: exactly-once execution by sequence number or idempotency key
* `acquires.py`: the acquire, acquire-many and upgrade commands
* `revocations.py`: cancelling and timing out waits, and taking locks away from their holders
* `machine.py`: command dispatch, sessions, release and expiry proposals

Supporting modules:

* `commands.py`: the commands, which are validated as they are decoded
* `rejections.py`: error results and their messages
* `waiters.py`: waiters, their order in a wait queue, and reserved positions
* `wait_graph.py`: deadlock detection on the wait-for graph
* `idempotency_keys.py`: the stored results of requests with an `Idempotency-Key`
* `sizes.py`: deterministic size estimates for the memory limits
* `history.py`: the record of each grant, and the recent holders of each lock
* `journal.py`: recent events, for event streams and push notifications
* `views.py`: read-only queries
* `snapshots.py`: the snapshot format
"""
