"""The replicated state machine of one queue partition, with at-least-once delivery.

The files, in reading order:

* `commands.py`: the commands that a partition accepts, and their results.
* `receipts.py`: message ids, and the receipts that only a message's consumer knows.
* `records.py`: what a partition knows about a message without reading its payload.
* `machine.py`: `QueueMachine`, which dispatches commands and serves reads.
* `partition.py`: the shared state and the message state transitions.
* `sends.py`: send, deduplication, withdraw and purge.
* `receives.py`: leasing messages to consumers.
* `settlements.py`: ack, nack, reject, release, extend and timeouts.
* `dead_letters.py`: dead-lettering and redrive.

The data structures:

* `queue.py`: one queue's state.
* `index.py`: the rows of a queue's messages or dead letters, in sequence order.
* `blocks.py`: a few hundred rows, stored in columns and compressed.
* `timers.py`: the earliest deadlines of all queues.
* `ready_clock.py`: how long the oldest ready message has waited.
* `keys.py`: the per-key order of an ordered queue.
* `dedup.py`: the remembered deduplication ids.
* `failures.py`: the failure details of dead letters, and their groups.

Support:

* `sizes.py`: message sizes, and memory estimates for admission control.
* `snapshots.py`, `legacy_snapshots.py`: the snapshot formats from and below feature level 4.
* `search.py`: finding the messages or dead letters that match a filter.
* `views.py`: statistics, and the text of "queue full" errors.
* `invariants.py`: consistency checks for tests, the simulation and backups.
"""
