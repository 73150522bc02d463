"""The replicated state machine of one queue partition, with at-least-once delivery.

`QueueMachine` combines these classes over one state:

* `Partition` (`partition.py`): the state, and the transitions that all commands share.
* `Sends` (`sends.py`): adds, withdraws and purges messages. `Restores` (`restores.py`) extends it,
  to add the messages of a backup.
* `DeadLetters` (`dead_letters.py`): stores, redrives and drops failed messages. `Receives`
  (`receives.py`) extends it to lease messages, and `Settlements` (`settlements.py`) to end leases.
* `Cancellations` (`cancellations.py`): cancels messages, and holds a queue meanwhile.
* `Retention` (`retention.py`): trims the ended records.
* `Controls` (`controls.py`): pauses a queue or a key, and gives a key its own settings.
* `Schedules` (`schedules.py`): stores schedules in `schedule_store.py`, and sends their runs. Its
  commands are in `schedule_commands.py`, which `codec.py` combines with the others.
* `Backups` (`backups.py`): keeps the marks of running backups.
* `QueueMachine` (`machine.py`): dispatches the commands of `commands.py`. Start reading here.

The other modules hold and read the state:

* One queue: `queue.py`, with its timers in `timers.py`, and the ids that prevent duplicates in
  `dedup.py` and `unique.py`. `invariants.py` checks it.
* Messages: `index.py` stores the rows of `records.py` in the blocks of `blocks.py`. `failures.py`
  stores the failure details of `reports.py`, to which `retries.py` adds earlier attempts.
  `receipts.py` formats message ids and receipts.
* Ended messages: `endings.py` names the outcomes, and remembers the latest ones. `history.py` keeps
  the messages, with the times of `unix_clock.py`.
* Tasks (docs/internals/tasks.md): `task_rows.py` indexes their rows, and `task_tables.py` has their
  aliases and tombstones. `record_store.py` keeps the ended records of `task_records.py` in pages,
  which `page_groups.py` indexes. `task_lookup.py` and `task_selection.py` read them.
* Workflows (docs/internals/workflows.md): the package `workflows`, with further handlers.
* Order: `keys.py` for ordered queues; `fairness.py`, `turns.py` and `fair_index.py` for fair ones.
* Limits: `flow.py`, with the token buckets of `buckets.py`, the refunds of `refunds.py`, and the
  settings of single keys in `overrides.py`.
* Reads: `views.py`, `search.py`, `whereabouts.py`, `ready_clock.py` and `sizes.py`.
* Backups: `marks.py` pins the messages that end during one, and `cut.py` requeues them in its copy.
* Snapshots: `snapshots.py`, `task_snapshots.py`, and `legacy_snapshots.py` for older formats.
"""
