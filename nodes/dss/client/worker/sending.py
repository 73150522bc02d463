"""The producer's side of a task: sending a call, looking it up, and getting its result."""

from collections.abc import AsyncIterator, Callable, Mapping
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any, Final, Protocol, Self

import msgspec

from dss.base.errors import Invalid, NotFound
from dss.base.task_formats import CANCELLED_REASON
from dss.client.checks import Duration, check_wait
from dss.client.client import Client
from dss.client.clock import clock_s
from dss.client.queues import task_lookups
from dss.client.queues.queue import requests_of
from dss.client.queues.settings import create_queue
from dss.client.queues.task_options import scoped_dedup_id
from dss.client.queues.task_status import TaskStatus
from dss.client.user_code import run_user_code
from dss.client.worker.django_connections import django_has_databases
from dss.client.worker.errors import TaskFailed, TaskGone
from dss.client.worker.options import WorkerOptions
from dss.client.worker.outbox.base import OutboxBase
from dss.client.worker.outbox.lookups import Location, Locator
from dss.client.worker.outbox.rows import is_row_id
from dss.client.worker.prepared_calls import PreparedCall, prepare_call, send_options
from dss.client.worker.tasks import RetryPolicy, TaskBase
from dss.client.worker.thread_sends import ID_DEPTH_MAX, with_plain_ids
from dss.client.worker.waiting import gone_reason, wait_for_end, with_stored_outcome

RESULT_WAIT_S: Final = 60.0
"""How long `Task.result` waits by default. There is a limit because a result may never arrive: it
may have expired, or no worker may be running.
"""


class _HasQueue(Protocol):
    queue: str
    _options: WorkerOptions
    _outboxes: list[OutboxBase]

    def _on_queue_created(self, name: str) -> None: ...


class SendableTask[**P, R](TaskBase[P, R]):
    """The base class of the asyncio and the blocking `Task`.

    Args:
        options: the options of `Queue.send`, and possibly `queue`.
    """

    def __init__(
        self,
        name: str,
        function: Callable[P, R],
        retry_policy: RetryPolicy,
        worker: _HasQueue,
        options: Mapping[str, Any],
        *,
        may_await: bool,
    ) -> None:
        super().__init__(name, function, retry_policy, may_await=may_await)
        self._default = worker
        self.result_ttl_ms = round(1_000 * (retry_policy.result_ttl or 0))
        self._set_options(options)

    def _set_options(self, options: Mapping[str, Any]) -> None:
        self._options = options
        self._send_options = options
        """The options as the queue gets them, with a `dedup_id` that is specific to this task."""
        if options.get("dedup_id") is not None:
            self._send_options = {
                **options,
                "dedup_id": scoped_dedup_id(options["dedup_id"], self.name),
            }

    @property
    def queue(self) -> str:
        """The name of the queue that `send` uses."""
        name: str = self._options.get("queue", self._default.queue)
        return name

    def prepare(self, *args: P.args, **kwargs: P.kwargs) -> PreparedCall:
        """Validate and encode a call of the task for `Worker.send_many`. This needs no client.

        Raises:
            Invalid: the arguments do not match the function's signature, or an option is invalid.
            TooLarge: the arguments do not fit in a message.
        """
        return prepare_call(self, self.body(with_plain_ids(args), with_plain_ids(kwargs)))

    async def _send(
        self, body: dict[str, Any], client: Client, more: Mapping[str, Any] | None = None
    ) -> str:
        options = {**self._send_options, **more} if more else self._send_options
        settings = self._default._options.settings_of(self.queue)
        on_created = self._default._on_queue_created
        return await send_task(self.queue, body, options, client, settings, on_created)

    def _on_commit(self, body: dict[str, Any], send: Callable[[dict[str, Any]], object]) -> None:
        """Call `send` after Django's transaction, with a copy that later changes do not affect."""
        if not django_has_databases():
            raise Invalid(
                f"task {self.name!r}: send_on_commit needs Django with a database. Without Django, "
                "call send after the commit"
            )
        from django.db import transaction

        text = prepare_call(self, with_plain_ids(body, ID_DEPTH_MAX + 1)).body
        transaction.on_commit(lambda: send(msgspec.json.decode(text)))

    def _locator(self, row_id: str, client: Client) -> Locator:
        return Locator(self._default._outboxes, self.queue, str(row_id), client)

    def _in_queue(self, queue: str) -> Self:
        return self._copy_with({"queue": queue})

    def _copy_with(self, options: Mapping[str, Any]) -> Self:
        """Return a copy for this package's own sends and lookups, with only these options."""
        task = copy(self)
        task._set_options(options)
        return task

    async def _status_at(self, found: Location, row_id: str, client: Client) -> TaskStatus:
        if found.message_id is None:
            return found.status
        status = await self._in_queue(found.queue)._status(found.message_id, client)
        return replace(status, task_id=row_id)

    async def _status(self, message_id: str, client: Client) -> TaskStatus:
        if is_row_id(message_id):
            found = await self._locator(message_id, client).locate()
            return await self._status_at(found, message_id, client)
        queue = requests_of(client.queue(self.queue))
        status = await task_lookups.status(queue, message_id, by="message")
        return await self._completed(status, message_id, client)

    def _watch(
        self, message_id: str, keepalive: Duration | None, client: Client
    ) -> AsyncIterator[TaskStatus]:
        async def committed_status(_: str) -> TaskStatus:
            found = await self._locator(message_id, client).committed()
            return await self._status_at(found, message_id, client)

        queue = requests_of(client.queue(self.queue))
        lookup = committed_status if is_row_id(message_id) else partial(self._status, client=client)
        return task_lookups.watch(queue, message_id, lookup, keepalive)

    async def _cancel(self, message_id: str, wait: Duration | None, client: Client) -> TaskStatus:
        if is_row_id(message_id):
            check_wait(wait)
            found = await self._locator(message_id, client).hold()
            if found.message_id is None:
                return found.status
            status = await self._in_queue(found.queue)._cancel(found.message_id, wait, client)
            return replace(status, task_id=message_id)
        queue = client.queue(self.queue)
        # A task without results needs neither the cache nor the right to write to it.
        notify = None if self.retry_policy.result_ttl is None else queue._results.notify
        status = await task_lookups.cancel(
            requests_of(queue), message_id, wait, notify, by="message"
        )
        return await self._completed(status, message_id, client)

    async def _completed(self, status: TaskStatus, message_id: str, client: Client) -> TaskStatus:
        if self.retry_policy.result_ttl is None:
            return status
        return await with_stored_outcome(client, self.queue, message_id, status)

    async def _result(self, message_id: str, wait: Duration | None, client: Client) -> Any:
        if self.retry_policy.result_ttl is None:
            raise Invalid(
                f"task {self.name!r} stores no results: register it with result_ttl, as in "
                "@worker.task(…, result_ttl=3600)"
            )
        if not isinstance(message_id, str):
            raise Invalid(f"result takes the id that send returned, not {message_id!r:.60}")
        queue, wait_s = self.queue, check_wait(wait)
        if is_row_id(message_id):
            deadline_s = clock_s() + wait_s
            queue, message_id = await self._relayed(message_id, wait_s, client)
            wait_s = max(0.0, deadline_s - clock_s())
        seen = await wait_for_end(client, queue, message_id, wait_s)
        outcome, status = seen.outcome, seen.status
        if status is not None and seen.is_gone:
            raise TaskGone(
                f"task {self.name!r}, message {message_id}, has no result: {gone_reason(status)}",
                status,
            )
        if outcome is None:
            doubt = ", or its result has expired" if status is None else ""
            raise TimeoutError(
                f"task {self.name!r}, message {message_id}, has no result after "
                f"{check_wait(wait):g} s: it has not ended yet{doubt}"
            )
        if outcome.error is not None:
            raise TaskFailed(f"task {self.name!r}, message {message_id}, failed: {outcome.error}")
        return await run_user_code(self.decode_result, outcome.value, outcome.hints)

    async def _relayed(self, row_id: str, wait_s: float, client: Client) -> tuple[str, str]:
        """Wait for a row's relay, and return its queue and message id. Raise as `result` does."""
        found = await self._locator(row_id, client).relayed(wait_s)
        task = f"task {self.name!r}, id {row_id},"
        if found is None:
            raise TimeoutError(
                f"{task} has no result after {wait_s:g} s: its transaction has not committed, or "
                "no worker has relayed it from the outbox"
            )
        if found.message_id is not None:
            return found.queue, found.message_id
        if found.status.state == "cancelled":
            raise TaskFailed(f"{task} failed: {CANCELLED_REASON}")
        raise TaskGone(f"{task} has no result: {gone_reason(found.status)}", found.status)


async def send_task(
    queue: str,
    body: dict[str, Any],
    options: Mapping[str, Any],
    client: Client,
    settings: Mapping[str, Any] | None = None,
    on_created: Callable[[str], None] = lambda _: None,
) -> str:
    """Send a task message and return its id. Create a missing queue with `settings`."""
    tasks = client.queue(options.get("queue", queue))
    options = send_options(options)
    try:
        return await tasks.send(body, **options)
    except NotFound:
        await create_queue(tasks, settings)
        on_created(tasks.name)
        return await tasks.send(body, **options)
