"""The task worker: it receives messages from a queue and calls the registered functions.

Start reading at `worker.py`, which has the asyncio `Worker` and `Task`. Then read `runner.py`, the
main loop, which receives messages, runs their tasks, settles them and shuts down.

Defining a worker and its tasks:

* `base.py`: what the asyncio and the blocking worker share.
* `options.py`: the worker's options, and their validation.
* `declared_settings.py`: checks `queue_settings`, and keeps dead letters from running again.
* `tasks.py`: a task's function, message format and retry policy.
* `task_arguments.py`: converts JSON arguments and results to their annotated types.
* `hooks.py`: the user's hooks around tasks and processes.
* `lifespan.py`: connects a worker while an ASGI application runs, and may run it there.
* `default_client.py`: finds a client for a worker that has none.
* `errors.py`: the exceptions that control a task's retries or report its failure.

Sending tasks:

* `sending.py`: the base class of `Task`, which sends a call.
* `task_owner.py`: what these modules need from a worker and its tasks.
* `prepared_calls.py`: encodes a call for a later send, and sends many calls in batches.
* `lookups.py`: follows, cancels and awaits a call by its id.
* `bulk_cancellations.py`: cancels all calls of a task, in its queue and in the outboxes.
* `cached_results.py`: reads the outcomes that workers of 0.4.0 store in the cache.
* `thread_sends.py`: lets `def` tasks use the asyncio `Task.send` and `Task.result`.
* `outbox/`: sends calls in database transactions, and relays them after the commit.
* `schedules.py`: enqueues each run of a periodic task once, however many workers there are.
* `stored_schedules.py`: manages the schedules that the cluster stores and runs.

Running tasks:

* `executor.py`: runs an attempt, and returns one of the values in `verdicts.py`.
* `settler.py`: reports that value to the queue.
* `task_leases.py`: the leases of tasks, and the interface to a parent process that can kill them.
* `attempts.py`: one attempt, and the threads and subprocesses that can outlive it.
* `branches.py`: tells an attempt's own asyncio tasks and threads from those that tasks share.
* `workflows/`: runs the tasks whose steps are recorded.
* `capacity.py`: counts the free task slots, and decides when to recycle the process.
* `forced_stops.py`: the reasons for which a stopping worker cuts off its tasks.
* `threads.py`: the thread pool for blocking tasks.
* `django_connections.py`: closes Django's database connections around tasks.

Reporting:

* `results.py`: the format of a task's result.
* `progress.py`: publishes a running task's progress.
* `activity.py`: describes the attempts in heartbeats, and interrupts a cancelled one.
* `reports.py`: describes where an attempt has failed.
* `tracebacks.py`: formats a traceback within a size limit.
* `health.py`: decides whether the worker is live and ready.
* `health_server.py`: serves that to HTTP probes.
* `undeclared_queues.py`: warns about a queue whose name is probably misspelt.

Processes:

* `processes.py`: the supervising parent and its forked children.
* `reaper.py`: the process between the parent and each child, which leaves no work running.
* `inherited_state.py`: repairs what a fork changes for a task, such as module-level pools.
* `shared_leases.py`: lets the parent extend and settle its children's leases.
* `child_schedules.py`: hands a schedule that a child adds to the parent.
* `program_exit.py`: keeps the calls of pools from blocking the exit.
* `stop_signals.py`: routes SIGTERM and SIGINT to the workers of this process.
"""
