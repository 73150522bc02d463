"""The life of single tasks, from their send to their end.

* `lookups.py`: finds a message, and the attempts that workers report for it.
* `situations.py`: derives a task's one state from both.
* `actions.py`: cancels a task, or runs it again.
* `upkeep.py`: trims the histories, and keeps announcing the cancellations of leased messages.
"""
