"""Runs an execution of a workflow as an attempt, and returns how it has ended."""

import logging
import math
from collections.abc import Iterator
from typing import Any, Final

from dss.base.journals import Step
from dss.client.queues import deferrals
from dss.client.queues.consumer import reason_of
from dss.client.queues.task_logs import label_of, log_task
from dss.client.worker.attempts import Attempt
from dss.client.worker.errors import TaskFailed
from dss.client.worker.hooks import TaskCall
from dss.client.worker.tasks import TaskBase
from dss.client.worker.verdicts import (
    Cancelled,
    Deferred,
    Failed,
    Requeued,
    Retried,
    Succeeded,
    Suspended,
    Verdict,
)
from dss.client.worker.workflows.errors import LeaseLost, SignalTimeout, Unreadable
from dss.client.worker.workflows.execution import (
    AT_ONCE,
    Environment,
    Execution,
    current_execution,
)
from dss.client.worker.workflows.journal import ABANDONED, DeferralNote, FailureNote
from dss.client.worker.workflows.scheduler import Suspension

NOTE_STEPS_MAX: Final = 1_000
"""How many steps one redrive runs again, so that their names fit into an entry."""

_log = logging.getLogger("dss.worker")


class RunExecutor:
    """Runs the workflows of one queue.

    Args:
        unknown_retries: how often a run that this worker cannot read is left to others.
    """

    def __init__(self, environment: Environment, unknown_retries: int) -> None:
        self._environment = environment
        self._unknown_retries = unknown_retries

    async def run(self, task: TaskBase[..., Any], call: TaskCall, attempt: Attempt) -> Verdict:
        """Call a workflow's function as `Executor.run` does, and record how it has ended."""
        execution = Execution(self._environment, attempt, task.retry_policy)
        attempt.keep_run = execution.keep_run
        token = current_execution.set(execution)
        try:
            verdict = await self._environment.executor.run(task, call, attempt)
        finally:
            current_execution.reset(token)
        attempt.has_returned = True
        if attempt.is_left_running:
            execution.suspend_at_once()
            return verdict
        try:
            await execution.flush()
            return await self._verdict_of(execution, verdict)
        finally:
            # A library's background task may have inherited a context with the execution.
            execution.journal.drop_values()
            execution.ended = None

    async def _verdict_of(self, execution: Execution, verdict: Verdict) -> Verdict:
        """Correct the verdict that an ordinary task would have."""
        problem = execution.problem
        if isinstance(problem, LeaseLost):
            attempt = execution.attempt
            text = "%s has lost its lease, so this worker runs no further step of it"
            log_task(_log, logging.WARNING, label_of(attempt.queue, attempt.message), text)
            return Suspended()
        if isinstance(verdict, Cancelled):  # The next execution cleans up.
            return await self._suspend(execution, AT_ONCE)
        if isinstance(problem, Unreadable):
            return await self._defer(execution, problem)
        if problem is not None or execution.step_errors:
            if isinstance(verdict, Succeeded):  # A hook has caught the error.
                error = problem or execution.step_errors[0]
                return Failed(reason_of(error), error)
            return verdict
        if execution.ended is None:
            suspension = execution.scheduler.suspension
            if suspension is None or not isinstance(verdict, Succeeded):
                return verdict
            return await self._suspend(execution, suspension)
        return await self._on_end(execution, verdict)

    async def _on_end(self, execution: Execution, verdict: Verdict) -> Verdict:
        """Return the verdict of a function that has returned or raised by itself."""
        journal = execution.journal
        # A run that has done all its work before the cancellation reached it keeps its success.
        is_cleanup = execution.cancelled_at is not None or (
            execution.attempt.is_cleanup and not isinstance(verdict, Succeeded)
        )
        if isinstance(verdict, Retried | Failed) and verdict.error is not None:
            causes = _failed_steps(execution, verdict.error)
            if is_cleanup:  # Only the failure of a cleanup step outweighs the cancellation.
                start = execution.cancelled_at or math.inf
                causes = [
                    name
                    for name in causes
                    if journal.positions[name] > start or name in execution.handler_steps
                ]
            if causes and (
                is_cleanup or isinstance(verdict, Failed) or _is_recorded(verdict.error)
            ):
                await self._note_failure(execution, causes)
                return (
                    verdict
                    if isinstance(verdict, Failed)
                    else Failed(verdict.reason, verdict.error)
                )
        if not (is_cleanup or isinstance(verdict, Succeeded)):
            return verdict
        for entry in list(journal.steps.values()):
            if entry.state == "waiting":  # The timeline must not show it as pending.
                execution.client.record(
                    [Step(entry.name, entry.type, "cancelled", error=ABANDONED)]
                )
        await execution.flush()
        return Cancelled() if is_cleanup else verdict

    async def _note_failure(self, execution: Execution, causes: list[str]) -> None:
        """Record which steps a redrive runs again: the causes, and later unhandled ends."""
        journal = execution.journal
        first = min(journal.positions[name] for name in causes)
        unhandled = set(execution.unseen_failures)
        for error in execution.branch_errors:
            unhandled.update(_failed_steps(execution, error))
        later = [
            name
            for name, entry in journal.steps.items()
            if journal.positions[name] > first and (name in unhandled or entry.error == ABANDONED)
        ]
        steps = list(dict.fromkeys(causes + later))[:NOTE_STEPS_MAX]
        await _record(execution, FailureNote(journal.redrives, steps).as_step())

    async def _suspend(self, execution: Execution, suspension: Suspension) -> Verdict:
        client = execution.client
        if client.is_loaded:
            request = {"events": client.events, **suspension._asdict()}
            response = client.record([], {"suspend": request})
            await execution.flush()
            if response.done():
                error = response.result()
                # A retry of the request is stale if the first one has ended the lease.
                if isinstance(error, LeaseLost) or not isinstance(error, Exception):
                    return Suspended()
                return Deferred(f"it could not be suspended: {error}", deferrals.BACKOFF.max_s)
        return Requeued("it was interrupted")

    async def _defer(self, execution: Execution, problem: Unreadable) -> Verdict:
        """Leave the run to other workers, unless they have had their turn."""
        journal = execution.journal
        deliveries = execution.attempt.message.deliveries
        # The message's own counters cannot tell deferrals from suspensions.
        offers = 0 if journal.deferral is None else deliveries - journal.deferral.deliveries
        reason = f"{problem!s:.600}"
        if offers < self._unknown_retries:
            if journal.deferral is None:
                await _record(execution, DeferralNote(journal.redrives, deliveries).as_step())
            return Deferred(reason, deferrals.BACKOFF.delay_s(offers), is_first=not offers)
        if problem.signal is not None:
            await _record(execution, FailureNote(journal.redrives, [], problem.signal).as_step())
        queue = execution.attempt.queue
        return Failed(f"{reason}. {problem.remedy}, then: dss queue redrive {queue}")


async def _record(execution: Execution, note: Step) -> None:
    execution.client.record([note])
    await execution.flush()


def _is_recorded(error: BaseException) -> bool:
    """Return True if a replay would raise the same error, because it is a step's outcome."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(_is_recorded, error.exceptions))
    return isinstance(error, TaskFailed | SignalTimeout) and error.step is not None


def _failed_steps(execution: Execution, error: BaseException) -> list[str]:
    """Return the steps whose failures have led to an error."""
    names = [one.step for one in _chain_of(error) if isinstance(one, TaskFailed | SignalTimeout)]
    return [name for name in dict.fromkeys(names) if name and name in execution.journal.steps]


def _chain_of(error: BaseException) -> Iterator[BaseException]:
    """Yield an error, its causes and contexts, and the members of each group among them."""
    seen: set[int] = set()
    pending: list[BaseException | None] = [error]
    while pending:
        if (member := pending.pop()) is not None and id(member) not in seen:
            seen.add(id(member))
            yield member
            pending += [member.__cause__, member.__context__]
            if isinstance(member, BaseExceptionGroup):
                pending += member.exceptions
