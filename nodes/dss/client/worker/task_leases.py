"""The leases of a worker's messages, and what the process around the worker can do about a task."""

import logging
from contextlib import AbstractContextManager, nullcontext
from typing import ClassVar

from dss.client.queues.leases import Leases
from dss.client.queues.messages import Message
from dss.client.queues.task_logs import label_of, log_task
from dss.client.worker.tasks import RetryPolicy

_log = logging.getLogger("dss.worker")


class TaskLeases(Leases):
    """The leases of a worker without `processes`. A child process has `SharedLeases`."""

    has_parent: ClassVar[bool] = False
    """True if another process can kill this one, and then settles its messages."""

    def publish_start(self, message: Message) -> None:
        """Record that the message's task runs."""

    def reset_attempts(self, message: Message, policy: RetryPolicy) -> None:
        """Record that the message's workflow is in its first attempt again."""

    def time_limit(
        self, message: Message, name: str, policy: RetryPolicy, cleanup_s: float = 0.0
    ) -> AbstractContextManager[None]:
        """Return a context whose block is killed if it outlasts the timeout by `cleanup_s`.

        Args:
            cleanup_s: 0 if the task cannot be cancelled, so that only a kill enforces its timeout.
        """
        if not cleanup_s:
            text = "%s runs without its timeout, which needs `processes`"
            log_task(_log, logging.WARNING, label_of(self.queue.name, message), text)
        return nullcontext()

    async def await_kill(self, message: Message, name: str, *, is_run: bool = False) -> None:
        """Have this process killed for a cancelled task. Return if there is no parent to do so."""
