"""The replicated state machine of one queue partition, with at-least-once delivery.

The files, in reading order:

* `commands.py`: the commands that a partition accepts, and their results.
* `receipts.py`: the text form of message ids and receipts.
* `records.py`: the in-memory form of a message, a dead letter and a queue.
* `machine.py`: `QueueMachine`, which dispatches commands and serves reads.
* `partition.py`: the shared state, timers and message state transitions.
* `batches.py`: record batches, which store many body-only messages in one record.
* `sends.py`: send, deduplication, withdraw and purge.
* `receives.py`: leasing messages to consumers.
* `settlements.py`: ack, nack, reject, release, extend and timeouts.
* `dead_letters.py`: dead-lettering and redrive.
* `sizes.py`: memory estimates for admission control.
* `snapshots.py`: the snapshot format of each feature level.
* `views.py`: statistics, and the text of "queue full" errors.
* `invariants.py`: consistency checks for tests and the simulation.
"""
