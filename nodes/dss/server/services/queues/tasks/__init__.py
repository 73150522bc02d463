"""The life of tasks, from their send to their end. See docs/internals/tasks.md.

* `lookups.py`: reads a task's message or record on the partitions' leaders.
* `situations.py`: resolves an id to one state, and waits for the task's end.
* `waiters.py`: the requests that a leader wakes when it applies that end.
* `result_reads.py`: the fast path of a wait for a result.
* `attempts.py`: adds what only the workers' heartbeats know.
* `cancellations.py`, `bulk_cancellations.py`, `reruns.py`: the operations that change tasks.
* `notifier.py`: completes those operations in the cache.
* `upkeep.py`: a leader's periodic work, and the notifications of late cancellations.
"""
