"""The producer's side of a task: sending a call, and waiting for its result."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol

from dss.base.errors import Invalid, NotFound
from dss.client.checks import Duration, check_wait, seconds_of
from dss.client.client import Client
from dss.client.worker.errors import TaskFailed
from dss.client.worker.results import Outcome, result_key
from dss.client.worker.tasks import P, R, RetryPolicy, TaskBase

RESULT_WAIT_S: Final = 60.0
"""How long `Task.result` waits by default. There is a limit because a result may never arrive: it
may have expired, or no worker may be running.
"""


class _HasQueue(Protocol):
    queue: str


class SendableTask(TaskBase[P, R]):
    """The base class of the asyncio and the blocking `Task`.

    Args:
        options: the options of `Queue.send`, and possibly `queue`.
    """

    def __init__(
        self,
        name: str,
        function: Callable[P, R],
        rules: RetryPolicy,
        worker: _HasQueue,
        options: Mapping[str, Any],
        *,
        may_await: bool,
    ) -> None:
        super().__init__(name, function, rules, may_await=may_await)
        self._default = worker
        self._options = options

    @property
    def queue(self) -> str:
        """The name of the queue that `send` uses."""
        name: str = self._options.get("queue", self._default.queue)
        return name

    async def _send(
        self, body: dict[str, Any], client: Client, more: Mapping[str, Any] | None = None
    ) -> str:
        options = {**self._options, **more} if more else self._options
        return await send_task(self.queue, body, options, client)

    async def _result(self, message_id: str, wait: Duration | None, client: Client) -> Any:
        if self.rules.result_ttl is None:
            raise Invalid(
                f"task {self.name!r} stores no results: register it with result_ttl, as in "
                "@worker.task(…, result_ttl=3600)"
            )
        if not isinstance(message_id, str):
            raise Invalid(f"result takes the id that send returned, not {message_id!r:.60}")
        key = result_key(self.queue, message_id)
        entry = await client.cache.wait_for(key, wait=wait, type=Outcome)
        if entry is None:
            raise TimeoutError(
                f"task {self.name!r}, message {message_id}, has no result after "
                f"{check_wait(wait):g} s: it has not ended yet, or its result has expired"
            )
        outcome: Outcome = entry.value
        if outcome.error is not None:
            raise TaskFailed(f"task {self.name!r}, message {message_id}, failed: {outcome.error}")
        convert = self._converter.convert_result
        return convert(outcome.value) if self.rules.convert else outcome.value


async def send_task(
    queue: str, body: dict[str, Any], options: Mapping[str, Any], client: Client
) -> str:
    """Send a task message and return its id. Create the queue if it does not exist."""
    options = dict(options)
    tasks = client.queue(options.pop("queue", queue))
    if options.get("delay"):
        options["delay"] = max(seconds_of("delay", options["delay"]), 0)  # the past means now
    try:
        return await tasks.send(body, **options)
    except NotFound:
        await tasks.create()
        return await tasks.send(body, **options)
