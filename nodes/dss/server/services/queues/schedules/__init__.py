"""Stored schedules, which applications change at run time. See docs/internals/tasks.md.

* `management.py`: creates, changes, pauses and deletes them.
* `reads.py`: finds and lists them on the leaders of their partitions.
* `runner.py`: sends their runs, on each partition's leader.
* `run_times.py`: evaluates cron expressions without blocking the event loop.
"""
