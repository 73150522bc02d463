"""The base class of `Task`: sending a call, and getting its result."""

from collections.abc import Callable, Mapping
from copy import copy
from typing import Any, Final, Self

import msgspec

from dss.base.errors import Invalid, NotFound
from dss.base.task_ids import (
    OUTBOX_ORIGIN,
    WORKFLOW,
    TaskKind,
    fitting_name,
    new_task_id,
    queue_tag,
)
from dss.client.checks import Duration, check_wait
from dss.client.client import Client
from dss.client.json_text import json_text
from dss.client.keywords import CancelKeywords
from dss.client.queues.queue import requests_of
from dss.client.queues.settings import create_queue
from dss.client.queues.task_options import scoped_dedup_id
from dss.client.queues.task_status import Cancellations
from dss.client.user_code import run_user_code
from dss.client.worker.bulk_cancellations import cancel_all
from dss.client.worker.django_connections import django_has_databases
from dss.client.worker.lookups import Lookup
from dss.client.worker.prepared_calls import (
    PreparedCall,
    may_merge,
    prepare_call,
    surviving_id,
    task_message,
)
from dss.client.worker.task_owner import TaskOwner
from dss.client.worker.tasks import RetryPolicy, TaskBase

RESULT_WAIT_S: Final = 60.0
"""How long `Task.result` waits by default. There is a limit because no worker may be running."""

SendBody = Callable[[dict[str, Any], str | None], str]
"""Sends a message body, under a given task id or a new one, and blocks meanwhile."""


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
        worker: TaskOwner,
        options: Mapping[str, Any],
        *,
        may_await: bool,
    ) -> None:
        super().__init__(name, function, retry_policy, may_await=may_await)
        self._default = worker
        self.result_ttl_ms = round(1_000 * (retry_policy.result_ttl or 0))
        framework: Any = WORKFLOW if self.is_workflow else worker._framework
        self._kind = TaskKind(framework, self.result_ttl_ms, fitting_name(name)).header
        self._set_options(options)

    def _set_options(self, options: Mapping[str, Any]) -> None:
        self._options = options
        own = {name: value for name, value in options.items() if name != "queue"}
        if own.get("dedup_id") is not None:
            own["dedup_id"] = scoped_dedup_id(own["dedup_id"], self.name)
        self._send_options: Mapping[str, Any] = own
        """The options as the queue gets them, with a `dedup_id` that is specific to this task."""

    @property
    def queue(self) -> str:
        """The name of the queue that `send` uses."""
        name: str = self._options.get("queue", self._default.queue)
        return name

    def prepare(self, *args: P.args, **kwargs: P.kwargs) -> PreparedCall:
        """Validate and encode a call of the task for `Worker.send_many` or `Run.gather`.

        This needs no client.

        Raises:
            Invalid: the arguments do not match the function's signature, or an option is invalid.
            TooLarge: the arguments do not fit in a message.
        """
        return prepare_call(self, self.body(args, kwargs))

    def _new_id(self) -> str:
        if self._default._framework == "django":
            return new_task_id() + queue_tag(self.queue)
        return new_task_id()

    async def _send(
        self,
        body: dict[str, Any],
        client: Client,
        more: Mapping[str, Any] | None = None,
        task_id: str | None = None,
    ) -> str:
        options = {**self._send_options, **more} if more else self._send_options
        queue = self.queue
        task_id = task_id or self._new_id()
        message = task_message(json_text(body), task_id, self._kind, options)
        worker = self._default
        settings = worker._options.settings_of(queue)
        response = await send_task(
            client, queue, self.name, message, settings, worker._on_queue_created
        )
        if "duplicate" in response and response["duplicate"] and may_merge(options):
            return await surviving_id(requests_of(client.queue(queue)), response["id"], task_id)
        return task_id

    def _on_commit(self, body: dict[str, Any], send: SendBody) -> str:
        """Call `send` after Django's transaction, with a copy that later changes do not affect."""
        if not django_has_databases():
            raise Invalid(
                f"task {self.name!r}: send_on_commit needs Django with a database. Without Django, "
                "call send after the commit"
            )
        from django.db import transaction

        text = prepare_call(self, body).body
        task_id = new_task_id(OUTBOX_ORIGIN)  # `result` and `watch` wait for its commit.
        transaction.on_commit(lambda: send(msgspec.json.decode(text), task_id))
        return task_id

    def _copy_with(self, options: Mapping[str, Any]) -> Self:
        """Return a copy for this package's own sends, with only these options."""
        task = copy(self)
        task._set_options(options)
        return task

    def _lookup(self, task_id: str, client: Client) -> Lookup:
        worker = self._default
        return Lookup(client, task_id, (self,), (self.queue,), worker._outboxes, worker)

    async def _cancel_all(
        self, match: CancelKeywords, wait: Duration, client: Client
    ) -> Cancellations:
        return await cancel_all(self, match, wait, client)

    async def _result(self, task_id: str, wait: Duration | None, client: Client) -> Any:
        if not self.result_ttl_ms:
            raise Invalid(
                f"task {self.name!r} stores no results: register it with result_ttl, as in "
                "@worker.task(…, result_ttl=3600)"
            )
        stored = await self._lookup(task_id, client).result(check_wait(wait))
        return await run_user_code(self.decode_result, stored.value, stored.hints)


async def send_task(
    client: Client,
    queue: str,
    name: str,
    message: dict[str, Any],
    settings: Mapping[str, Any] | None,
    on_created: Callable[[str], None] = lambda _: None,
) -> Any:
    """Send a `task_message` of the task `name`, and return the response.

    A missing queue is created with `settings`.
    """
    message["queue"] = queue
    try:
        return (await client._queues.call("send", message))[1]
    except NotFound:
        await create_queue(client.queue(queue), settings)
        on_created(queue)
        return (await client._queues.call("send", message))[1]
