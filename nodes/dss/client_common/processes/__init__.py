"""Finds and stops the processes of a command or task, for `dss lock run` and for all workers.

This package imports no third-party packages, because helper processes that must start quickly run
it too. "Process supervision" in docs/internals/architecture.md has the overview.

* `trees.py`: stops a tree of processes. Start reading here.
* `table.py`: lists the machine's processes.
* `linux.py`: subreapers and marks, which keep track of orphans.
* `tasks.py`: decides which processes belong to a task that shares its process.
* `starts.py`: wraps the standard library, so that a task's `Subprocesses` learns what it starts.
* `command_reaper.py`: supervises the command of `dss lock run`.
* `group_signals.py`: tells that reaper whether a signal was sent to the whole process group.
* `janitor.py`: cleans up after a Celery worker that was killed.
* `helpers.py`: starts those two as programs.
"""
