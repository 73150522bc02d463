"""`dss queue`, `dss task`, `dss schedule` and `dss worker`.

`parser.py` defines the arguments of each `dss queue` command, and names the function that runs it.
`task_parser.py` and `worker_parser.py` do the same for `dss task` and `dss worker`.

`dss queue`:

* `commands.py`: configures queues, and sends, receives and settles messages.
* `input.py`, `stdin.py`, `documents.py`: turn arguments and standard input into message bodies.
* `admin.py`, `peek.py`: inspect, search and clean up queues.
* `keys.py`: pauses a queue, and controls one of its keys.
* `tasks.py`, `activity.py`: delayed tasks and schedules; workers and their tasks.

`dss task` and `dss worker`:

* `task_commands.py`, `task_history.py`: the commands for one task, and the search of a history.
* `task_signal.py`: sends a signal to a workflow's run.
* `task_status.py`, `timelines.py`: read and format a task's status, and a run's steps.
* `worker.py`: imports a `Worker`, and runs it.
* `reloader.py`, `source_changes.py`: restart that worker when its code changes.
* `worker_health.py`: `dss worker-health`, which probes a running worker.

`dss schedule`:

* `schedule_parser.py`, `schedules.py`: the commands for stored schedules.

Shared:

* `nodes.py`: the HTTP client.
* `moved_letters.py`: leads to the letters in a dead-letter queue.
* `previews.py`: confirms a bulk operation with the nodes' counts.
* `task_cancel.py`: `dss task cancel`, `dss queue cancel` and `dss queue interrupt`.
* `states.py`, `rates.py`, `times.py`: the text forms of states, rate limits and times.
"""
