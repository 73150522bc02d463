"""Definitions that both the SDK and the server need. This package imports nothing else from DSS.

What clients and nodes must agree on, which includes every limit that the manual lists:

* `errors.py`, `error_text.py`: the exceptions, and the phrases in them that clients match.
* `limits.py`, `names.py`: the limits, and the rules for the names of locks, queues and keys.
* `ids.py`, `session_ids.py`, `slots.py`: Raft group ids, short session ids, and cache hash slots.
* `levels.py`: the feature levels.
* `sizes.py`: parses sizes such as `64MiB`.
* `task_ids.py` and `task_states.py`: the id, the headers and the states of a task.
* `journals.py`: the entries of a workflow run's journal.
* `bearer.py`, `client_identity.py`, `installation.py`: the HTTP headers that identify each side.
* `compact_encoding.py`, `heartbeats.py`, `overload.py`: parts of the stream protocol.
* `large_references.py`: the reference to a value that is stored in chunks.
* `control_keys.py`: the cache keys that hold the control state of tasks.
* `task_state.py`: the cache keys that a deletion by prefix spares.
* `health_address.py`: the address and the paths of a worker's health endpoint.
* `task_formats.py`: the headers and results of tasks, and what notifies a cancelled task's callers.

Tools that both sides use:

* `websocket.py`, `sockets.py`, `trust.py`: WebSocket framing, socket progress, and TLS trust rules.
* `backoff.py`, `clock.py`, `tasks.py`: retry delays, the lease clock, and background tasks.
* `init_process.py`: the duties of a container's process 1.
* `cron.py`, `cron_steps.py`: the run times of a cron expression, and its steps that cannot work.
* `escapes.py`, `redaction.py`: keep control characters and secrets out of logs and errors.
"""
