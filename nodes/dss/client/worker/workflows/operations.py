"""The rules that all methods of a `Run` share: names, the replay, and cancellations."""

import asyncio
from abc import ABC, abstractmethod
from typing import Any, ClassVar, Final, NoReturn

from dss.base.journals import RunState, Step, StepState, StepType
from dss.base.limits import REASON_CHARS_MAX, RUN_STEPS_MAX
from dss.client.queues.signals import check_name
from dss.client.worker.workflows.errors import InvalidStep, RunCancelled, Suspended, Unreadable
from dss.client.worker.workflows.execution import Execution
from dss.client.worker.workflows.journal import ABANDONED, RUN_CANCELLED
from dss.client.worker.workflows.scheduler import Call, Condition, Wake
from dss.client.worker.workflows.task_branches import scope

REPLAYS_PER_ITERATION: Final = 100
"""How many recorded steps a replay returns before it lets the event loop do other work."""
_REMEDY: Final = (
    "Start a worker with the code that has recorded it, or rename the step so that it runs again"
)


class _Cancellation(Exception):
    """The run's cancellation has reached a parked call."""


def check_outside_step() -> None:
    if scope.get() == "step":
        raise InvalidStep(
            "a step's function cannot use the run, because a replay skips that function: make the "
            "call in the workflow's own code"
        )


def error_text(reason: str) -> str:
    """Return a reason in a form that an entry can have."""
    return reason.encode(errors="backslashreplace").decode()[:REASON_CHARS_MAX]


class Operation(ABC):
    """One call of a `Run` method. It runs on the event loop."""

    step_type: ClassVar[StepType]
    _call: Call

    def __init__(self, execution: Execution, name: str) -> None:
        self.name = name
        self._execution = execution
        self._journal = execution.journal
        self._scheduler = execution.scheduler
        self._has_begun = False
        """True once a cancellation by the workflow's code must be recorded."""

    @abstractmethod
    async def _execute(self, waiting: Step | None) -> Step:
        """Run or continue the operation, record its end, and return that entry."""

    @abstractmethod
    async def _result(self, entry: Step) -> Any:
        """Return or raise the outcome of an entry that has ended the operation."""

    async def _await_stop(self) -> None:  # noqa: B027 (most operations start no work elsewhere)
        """Wait until the work that the run's cancellation has stopped has ended."""

    def _abandon(self, entry: Step | None) -> None:
        """Record that the workflow's code has cancelled the call, whose latest entry is given."""
        if entry is None or entry.state == "waiting":
            self._execution.client.record([self._entry("cancelled", error=ABANDONED)])

    async def perform(self) -> Any:
        """Return the recorded result, after executing the operation if there is none yet."""
        execution = self._execution
        self._call = self._scheduler.begin()
        try:
            await self._halt_if_stopping()
            self._claim_name()
            if len(execution.names) % REPLAYS_PER_ITERATION == 0:
                await asyncio.sleep(0)
            return await self._deliver(await self._conclude())
        except Unreadable as problem:
            execution.fail(problem)
            await execution.halt(self._call)
        except asyncio.CancelledError:
            if self._has_begun and not (self._scheduler.is_stopped or execution.is_interrupted):
                self._abandon(self._journal.steps.get(self.name))
            raise
        finally:
            self._scheduler.end(self._call)

    def _claim_name(self) -> None:
        names = self._execution.names
        check_name(self.name, "step", InvalidStep)
        if self.name in names:
            raise InvalidStep(
                f"two steps of this run are called {self.name!r}: give each its own name, as in "
                'f"page {number}". To wait for a signal again, pass `step`'
            )
        if len(names) >= RUN_STEPS_MAX:
            raise InvalidStep(
                f"a run has at most {RUN_STEPS_MAX:,} steps: use `gather` for many tasks, or send "
                "a new run that continues the work"
            )
        names.add(self.name)

    async def _conclude(self) -> Step:
        """Return the entry that ends the operation."""
        entry = self._journal.steps.get(self.name)
        if entry is not None and entry.type != self.step_type:
            raise self._unreadable(f"it was recorded as a {entry.type}, not a {self.step_type}")
        is_abandoned = entry is not None and entry.state == "cancelled" and entry.error == ABANDONED
        if entry is not None and entry.state != "waiting" and not is_abandoned:
            self._has_begun = True
            if entry.state == "cancelled":
                self._scheduler.must_cancel = False
            return entry
        try:
            is_spared = self.name in self._execution.handler_steps
            if is_abandoned or (self._scheduler.must_cancel and not is_spared):
                self._has_begun = entry is not None
                self._call.is_abandoned = is_abandoned
                self._check(await self._scheduler.park(self._call))
                entry = None
            if not is_spared and self._has_missed_cancellation():
                raise _Cancellation
            self._has_begun = True
            self._call.is_abandoned = False
            return await self._execute(entry)
        except _Cancellation:
            self._call.is_abandoned = False
            return await self._record("cancelled", error=RUN_CANCELLED)

    def _has_missed_cancellation(self) -> bool:
        """Return True if the run is cancelled, and only other branches have noticed that."""
        return self._execution.attempt.is_cleanup and not (
            self._scheduler.must_cancel or self._scheduler.branches.knows_cancellation()
        )

    async def _deliver(self, entry: Step) -> Any:
        execution = self._execution
        position = self._journal.positions[self.name]
        if entry.state == "cancelled":
            execution.cancelled_at = execution.cancelled_at or position
            self._scheduler.branches.note_cancellation()
            await self._await_stop()
        elif entry.state != "succeeded":
            execution.unseen_failures.add(self.name)
        if not self._scheduler.has_turn():
            self._check(await self._scheduler.await_turn(self._call, position))
        if entry.state == "cancelled":
            raise RunCancelled(f"the run was cancelled at its step {self.name!r}")
        execution.unseen_failures.discard(self.name)
        return await self._result(entry)

    # --- for the subclasses -------------------------------------------------------------------

    async def _halt_if_stopping(self) -> None:
        self._execution.check_interruption()
        if self._scheduler.is_stopping:
            await self._halt()

    async def _halt(self) -> NoReturn:
        await self._execution.halt(self._call)

    async def _wait(self, condition: Condition) -> None:
        self._check(await self._scheduler.await_condition(self._call, condition))

    def _check(self, wake: Wake) -> None:
        if wake is Wake.STOPPED:
            raise Suspended
        if wake is Wake.CANCELLED:
            raise _Cancellation
        if wake is Wake.REFUSED:
            raise InvalidStep(
                f"step {self.name!r} waits inside asyncio.timeout or wait_for, which cannot "
                "outlast a suspension: pass `timeout` to run.signal, or race it against run.sleep"
            )

    def _entry(self, state: StepState, **fields: Any) -> Step:
        return Step(self.name, self.step_type, state, **fields)

    async def _record(self, state: StepState, **fields: Any) -> Step:
        entry = self._entry(state, **fields)
        await self._write([entry])
        return entry

    async def _write(self, steps: list[Step], more: dict[str, Any] | None = None) -> RunState:
        return await self._execution.record(self._call, steps, more)

    def _unreadable(self, problem: str) -> Unreadable:
        return Unreadable(
            f"step {self.name!r} does not match this worker's code: {problem}", _REMEDY
        )
