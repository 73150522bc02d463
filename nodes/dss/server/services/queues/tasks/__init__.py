"""The life of single tasks, from their send to their end.

* `lookups.py`: finds a message, and the attempts that workers report for it.
* `situations.py`: derives a task's one state from both.
* `actions.py`: cancels a task, or runs it again.
* `retry_holds.py`: delays the retries of a task while it is being cancelled.
* `upkeep.py`: trims the histories, and keeps announcing the cancellations of leased messages.
"""
