"""Workflows: tasks whose steps are recorded. See "The worker" in docs/internals/workflows.md.

Start reading at `run.py`, the public API, and then `execution.py`.

* `run.py`, `blocking_run.py`: the `Run` of an `async def` workflow, and that of a `def` workflow.
* `workflow.py`: what the asyncio and the blocking `Workflow` share.
* `executor.py`: runs an execution as an attempt, and returns its verdict.
* `execution.py`: one call of a workflow's function, and the reasons for which it stops early.
* `operations.py`: the rules that all methods of a `Run` share, such as the replay.
* `steps.py`, `waits.py`, `gathers.py`: the operations.
* `step_arguments.py`: notices that a replay has moved an argument to another step.
* `scheduler.py`: orders the results of concurrent operations, and decides when to suspend.
* `task_branches.py`, `thread_branches.py`: find out whether the workflow's own code can continue.
* `journal.py`: the worker's copy of a run's journal.
* `journal_client.py`: reads and writes that journal.
* `errors.py`: the exceptions that a workflow's code can get.
"""
