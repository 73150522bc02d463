"""The producer's side of a task: sending a call, looking it up, and getting its result."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from typing import Any, Final, Protocol

import msgspec

from dss.base.errors import Invalid, NotFound, TooLarge
from dss.base.limits import BODY_BYTES_MAX
from dss.client.checks import Duration, check_priority, check_wait, seconds_of
from dss.client.client import Client
from dss.client.json_text import json_text
from dss.client.queues import task_lookups
from dss.client.queues.queue import requests_of
from dss.client.queues.settings import create_queue
from dss.client.queues.task_status import TaskStatus
from dss.client.worker.django_connections import django_has_databases
from dss.client.worker.errors import TaskFailed, TaskGone
from dss.client.worker.options import WorkerOptions
from dss.client.worker.tasks import P, R, RetryPolicy, TaskBase
from dss.client.worker.thread_sends import ID_DEPTH_MAX, with_plain_ids
from dss.client.worker.waiting import gone_reason, wait_for_end, with_stored_outcome

RESULT_WAIT_S: Final = 60.0
"""How long `Task.result` waits by default. There is a limit because a result may never arrive: it
may have expired, or no worker may be running.
"""


class _HasQueue(Protocol):
    queue: str
    _options: WorkerOptions


class SendableTask(TaskBase[P, R]):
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
        settings = self._default._options.settings_of(self.queue)
        return await send_task(self.queue, body, options, client, settings)

    def _on_commit(self, body: dict[str, Any], send: Callable[[dict[str, Any]], object]) -> None:
        """Call `send` after Django's transaction, with a copy that later changes do not affect."""
        if not django_has_databases():
            raise Invalid(
                f"task {self.name!r}: send_on_commit needs Django with a database. Without Django, "
                "call send after the commit"
            )
        from django.db import transaction

        check_priority(self._options.get("priority") or 0)
        text = json_text(with_plain_ids(body, ID_DEPTH_MAX + 1))
        if len(text) > BODY_BYTES_MAX:
            raise TooLarge(
                f"task {self.name!r}: its arguments have {len(text):,} bytes, and a message has at "
                f"most {BODY_BYTES_MAX:,}. Store them elsewhere, and pass a reference",
                limit=BODY_BYTES_MAX,
            )
        transaction.on_commit(lambda: send(msgspec.json.decode(text)))

    async def _status(self, message_id: str, client: Client) -> TaskStatus:
        queue = requests_of(client.queue(self.queue))
        status = await task_lookups.status(queue, message_id, by="message")
        return await self._completed(status, message_id, client)

    def _watch(
        self, message_id: str, keepalive: Duration | None, client: Client
    ) -> AsyncIterator[TaskStatus]:
        queue = requests_of(client.queue(self.queue))
        return task_lookups.watch(
            queue, message_id, partial(self._status, client=client), keepalive
        )

    async def _cancel(self, message_id: str, wait: Duration | None, client: Client) -> TaskStatus:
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
        seen = await wait_for_end(client, self.queue, message_id, check_wait(wait))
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
        if self.retry_policy.convert:
            return self._converter.decode_result(outcome.value, outcome.hints)
        return outcome.value


async def send_task(
    queue: str,
    body: dict[str, Any],
    options: Mapping[str, Any],
    client: Client,
    settings: Mapping[str, Any] | None = None,
) -> str:
    """Send a task message and return its id. Create a missing queue with `settings`."""
    options = dict(options)
    tasks = client.queue(options.pop("queue", queue))
    if options.get("dedup_id") is None:  # With one, the client retries after an unknown outcome.
        options["dedup_id"] = secrets.token_urlsafe(12)
    if options.get("delay"):
        options["delay"] = max(seconds_of("delay", options["delay"]), 0)  # the past means now
    try:
        return await tasks.send(body, **options)
    except NotFound:
        await create_queue(tasks, settings)
        return await tasks.send(body, **options)
