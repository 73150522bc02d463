"""The exceptions with which a task controls its retries, and those that report its end.

An exception group counts as its members, however deeply they are nested. One `Reject` makes the
task a dead letter. A group of only `Snooze`s uses no attempt. Any other group is a failed attempt,
whose retry waits for the longest delay that a member would have caused alone.
"""

from dss.base.errors import Invalid
from dss.base.limits import DELAY_MS_MAX
from dss.base.task_states import TaskState
from dss.client.checks import Duration, check_seconds
from dss.client.queues.error_groups import ORDINARY, leaves_of
from dss.client.queues.snooze import Snooze
from dss.client.queues.task_status import TaskStatus


class Retry(Exception):
    """Raise this in a task to retry it after `delay`, instead of after the usual backoff.

    The attempt counts towards the task's `retries`.

    Example:
        @Worker(client).task("export")
        def export() -> None:
            raise Retry("the API's rate limit is reached", delay=30)
    """

    _precedence = ORDINARY + 1

    def __init__(self, reason: str = "", *, delay: Duration) -> None:
        delay_ms = check_seconds("delay", delay)
        if delay_ms > DELAY_MS_MAX:
            raise Invalid(f"a retry's delay is at most {DELAY_MS_MAX // 1_000:,} s, not {delay}")
        super().__init__(reason)
        self._delay_s = delay_ms / 1_000

    @property
    def delay(self) -> float:
        """Seconds until the retry."""
        return self._delay_s


class Reject(Exception):
    """Raise this in a task to make its message a dead letter now, without further retries.

    Example:
        @Worker(client).task("charge")
        def charge(order: int) -> None:
            raise Reject(f"order {order} does not exist")
    """

    _precedence = ORDINARY - 1


def is_rejection(error: BaseException) -> bool:
    """Return True for a `Reject`, and for a group that has one."""
    return any(isinstance(member, Reject) for member in (error, *leaves_of(error)))


def is_retry_request(error: BaseException) -> bool:
    """Return True if all members of `error` state their own delay, so that none is unexpected."""
    return all(isinstance(leaf, Retry | Snooze) for leaf in leaves_of(error))


def retry_delay_s(error: BaseException, backoff_s: float) -> float:
    """Return the seconds until the retry of an attempt that has failed with `error`."""
    return max(
        leaf.delay if isinstance(leaf, Retry | Snooze) else backoff_s for leaf in leaves_of(error)
    )


class TaskFailed(Exception):
    """`Task.result` raises this if the task has failed or was cancelled. The text has the reason.

    In a workflow, a step that has failed for good raises it, and so does a failed child. `step` is
    then the step's name, `error` the type and text of the exception, and `task_id` the child's id.

    Example:
        async def total_or_none(task: Task, message_id: str) -> int | None:
            try:
                return await task.result(message_id)
            except TaskFailed:
                return None
    """

    def __init__(
        self,
        *args: object,
        step: str | None = None,
        error: str | None = None,
        task_id: str | None = None,
    ) -> None:
        super().__init__(*args)
        self.step = step
        """In a workflow, the name of the step or the gather."""
        self.error = error
        """In a workflow, the type and text of the exception that the step or child has raised."""
        self.task_id = task_id
        """In a workflow, the id of the child."""

    @property
    def error_type(self) -> str | None:
        """The name of the exception class in `error`, if it has one."""
        name = (self.error or "").partition(":")[0]
        return name if name.isidentifier() else None


class TaskGone(TimeoutError):
    """`Task.result` raises this instead of waiting for a result that will never come.

    The task has expired or was deleted, its result has expired, or its id is unknown.

    Example:
        async def describe(task: Task, message_id: str) -> str:
            try:
                return str(await task.result(message_id))
            except TaskGone as gone:
                return gone.status.state
    """

    def __init__(self, message: str, status: TaskStatus | None = None) -> None:
        super().__init__(message)
        self.status = status or TaskStatus(state=TaskState.UNKNOWN)
        """The task's last known state."""
