"""Queues: sending, receiving and acking messages, and consumers that keep messages leased.

Start reading at `queue.py`, the public `Queue`, and then `subscription.py`, every consumer's core.

Requests:

* `requests.py`: the requests that `Queue` and all consumers share.
* `batches.py`: batch requests, with one result for each message.
* `new_messages.py`, `messages.py`: encode outgoing messages, and decode received ones.
* `settings.py`: a queue's settings, and the option `queue_settings`.

Consuming:

* `consumer.py`: the iterator of `consume()`.
* `leases.py`: extends the leases of the messages in progress.
* `slots.py`: shares a worker's task slots among its queues.
* `poison.py`: runs a message alone if it may have crashed a worker.
* `deferrals.py`: leaves an unknown task to other workers.
* `snooze.py`: a task's request to run again later.
* `error_groups.py`: finds the errors inside exception groups.
* `heartbeat.py`, `blocked_loops.py`: report a worker's state, even if its event loop is blocked.

Tasks:

* `task_headers.py`: the headers that give a message its task's id and kind.
* `task_waiting.py`: waits for a task's end, for all four task APIs.
* `task_status.py`, `task_lookups.py`: a task's state, and the requests that read or change it.
* `task_options.py`: the send options `key` and `unique_id` of Celery and Dramatiq.
* `signals.py`: encodes and sends a signal to a workflow's run.
* `task_logs.py`: log records that name their task.
"""
