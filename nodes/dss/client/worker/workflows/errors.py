"""The exceptions that the methods of a `Run` raise, besides `TaskFailed`."""

import asyncio

from dss.base.errors import Invalid
from dss.client.worker.errors import Reject


class RunCancelled(BaseException):
    """A step or a wait raises this in a workflow whose run has been cancelled.

    The steps that follow run normally, so `finally` and `except RunCancelled` can clean up. The run
    then ends as `cancelled`. This is not an `Exception`, so that error handlers do not swallow it.
    Code that has overlooked it in another asyncio task or thread gets it at its next step.

    Example:
        @Worker(client).workflow("rent")
        async def rent(run: Run, car: int) -> None:
            try:
                await run.sleep("rental", 86_400)
            except RunCancelled:
                await run.step("refund", print, "refunding", car)
    """


def is_cancellation(error: BaseException | None) -> bool:
    """Return True if an error is a cancellation, or has occurred while one was handled."""
    while isinstance(error, Exception):
        error = error.__context__
    return error is not None


class Suspended(asyncio.CancelledError):
    """Unwinds the function of a run that continues later. No step runs after it.

    As a cancellation, it is no failure for asyncio, for task groups and for error reporters.
    """


class SignalTimeout(TimeoutError):
    """No signal has arrived before the deadline of the wait `step`."""

    step: str | None = None


class InvalidStep(Invalid, Reject):
    """A workflow's code has broken a rule, so that a retry would fail in the same way."""


class Unreadable(Exception):
    """This worker's code does not match the journal. The workflow's code never gets this error.

    Args:
        signal: the number of the signal that cannot be read, if that is the cause.
    """

    def __init__(self, problem: str, remedy: str, signal: int | None = None) -> None:
        super().__init__(problem)
        self.remedy = remedy
        self.signal = signal


class LeaseLost(Exception):
    """Another worker may have the run, so this one must neither run nor record a step."""
