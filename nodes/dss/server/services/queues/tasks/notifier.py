"""Updates what a framework keeps outside the queue, after a cancellation or a rerun.

Celery and Dramatiq keep their results in the cache, as did the `Worker` and Django tasks that have
no task id. base/task_formats.py has the formats. Every step here is safe to repeat.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

import msgspec

from dss.base.errors import Conflict, DssError, Forbidden, RemoteError, Unavailable
from dss.base.levels import TASK_RECORDS_LEVEL
from dss.base.task_formats import (
    Notice,
    Notifications,
    celery_notifications,
    celery_result_key,
    dramatiq_result_key,
    worker_notifications,
    worker_result_key,
)
from dss.base.task_ids import KIND_HEADER
from dss.server.core.queues.commands import Message, MessageWithOptions
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.admin.items import PeekedItem
from dss.server.services.queues.types import AnyMessage, Outcome
from dss.server.services.result_calls import DELETE_RESULT, RESULT_VERSION, STORE_RESULT
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

NOTIFY_S: Final = 5.0
"""How long each step is retried, so that it outlasts an election or a failover."""
NOTIFY_BACKOFF_S: Final = 0.25

Send = Callable[[str, Sequence[AnyMessage]], Awaitable[Sequence[Outcome]]]


class Rights(NamedTuple):
    """What the caller of a cancellation or a rerun may change."""

    may_write: Callable[[str], bool]
    """Takes a cache key."""
    may_send: Callable[[str], bool]
    """Takes the name of a queue."""


class Notifier:
    """Executes notifications through the cache nodes and this node's sender."""

    def __init__(
        self, transport: Transport, view: MetadataView, send: Send, unix_ms: Callable[[], int]
    ) -> None:
        self._transport = transport
        self._view = view
        self._send = send
        self._unix_ms = unix_ms

    def notifications_for(self, queue: str, item: PeekedItem | None) -> Notifications | None:
        """Return what notifies the callers of a message's task if no worker finishes the task."""
        if item is None or (task := item.task) is None or not task.id:
            return None
        origin, headers = item.source or queue, item.headers or {}
        if task.framework == "celery":
            return self._for_celery(origin, item, may_write=True)
        if task.framework == "dramatiq" or KIND_HEADER in headers:
            return None  # Its callers wait for the record.
        return worker_notifications(origin, item.id, self._unix_ms() / 1_000)

    def _for_celery(self, queue: str, item: PeekedItem, *, may_write: bool) -> Notifications | None:
        if (task := item.task) is None or task.framework != "celery" or not task.id:
            return None
        entry = self._view.queues.get(queue)
        return celery_notifications(
            queue, task.name, task.id, item.headers or {}, item.body, self._unix_ms() / 1_000,
            is_ordered=entry is not None and entry.settings.ordered, may_write=may_write,
        )  # fmt: skip

    async def notify_worker(self, queue: str, item: PeekedItem, retry_s: float) -> str | None:
        """Do as `notify` without a caller's rights, by sending a notice to the message's queue.

        A node never writes to the cache on its own authority. The message's sender has chosen the
        key, and could otherwise overwrite results that its token does not allow.
        """
        if (steps := self._for_celery(queue, item, may_write=False)) is None:
            return None
        rights = Rights(may_write=lambda key: False, may_send=lambda name: name == queue)
        return await self.notify(item.id, steps, rights, retry_s)

    async def notify(
        self, message_id: str, steps: Notifications, rights: Rights, retry_s: float = NOTIFY_S
    ) -> str | None:
        """Execute the notifications of a cancelled message. Return why one has failed, or None."""
        failures = []
        for notice in steps.notices:
            send = partial(self._send_notice, message_id, notice, rights)
            failures.append(await _failure_of(send, retry_s))
        for write in steps.writes:
            store = partial(self._call_cache, STORE_RESULT, write, write.key, rights)
            failures.append(await _failure_of(store, retry_s))
        return next(filter(None, failures), None)

    async def outdating(
        self, key: str | None, rights: Rights, rerun: Callable[[], Awaitable[tuple[str, bool]]]
    ) -> tuple[str, str | None]:
        """Call `rerun`, and delete the result that the task had. Also return why that has failed.

        `rerun` returns a message's id, and False if that message is not new.

        Only the version from before the rerun is deleted. A refused rerun thus keeps the result,
        and the result of a fast new run is never deleted.
        """
        if key is None:
            return (await rerun())[0], None
        version: int | None = None

        async def read() -> None:
            nonlocal version
            version = await self._call_cache(RESULT_VERSION, key, key, rights)

        failure = await _failure_of(read)
        message_id, is_new = await rerun()
        if version and is_new:
            delete = partial(self._call_cache, DELETE_RESULT, (key, version), key, rights)
            failure = await _failure_of(delete)
        return message_id, failure

    async def _send_notice(self, message_id: str, notice: Notice, rights: Rights) -> None:
        if not rights.may_send(notice.queue):
            raise Forbidden(f"the token does not allow queue.send on {notice.queue!r}")
        fields = notice.message
        message = MessageWithOptions(
            Message(msgspec.json.encode(fields["body"]), False, fields["headers"]),
            ttl_ms=fields["ttl_ms"],
            priority=fields["priority"],
            dedup_id=f"dss-cancelled-{message_id}",
        )
        [outcome] = await self._send(notice.queue, [message])
        if outcome.status >= 400:
            raise RemoteError(outcome.status, outcome.body)

    async def _call_cache[Request, Response](
        self, method: Method[Request, Response], request: Request, key: str, rights: Rights
    ) -> Response | None:
        """Call the first cache node that can serve the request. Without any, there is no result."""
        if not rights.may_write(key):
            raise Forbidden(f"the token does not allow cache.write on {key!r}")
        failure: DssError | None = None
        for node in self._view.nodes().cache_peers:
            if (peer := self._transport.peer(node.id)) is None:
                failure = failure or Unavailable("no cache node is reachable")
                continue
            try:
                return await method.call(self._transport, node.id, request)
            except DssError as error:
                failure = error
                if peer.feature_level < TASK_RECORDS_LEVEL:  # A retry would not help.
                    failure = Conflict(
                        "feature_level", f"{node.id} may be too old: {error.message}"
                    )
        if failure is not None:
            raise failure
        return None


def outdated_result_key(queue: str, item: PeekedItem | None) -> str | None:
    """Return the cache key of the result that callers would mistake for that of a rerun."""
    if item is None or (task := item.task) is None or not task.id:
        return None
    origin, headers = item.source or queue, item.headers or {}
    if task.framework == "celery":
        return celery_result_key(origin, headers, task.id)
    if task.framework == "dramatiq":
        return dramatiq_result_key(f"{origin.rpartition('/')[0]}/", task.name, task.id)
    # The caller of a `Worker` task without a task id waits by message id, which a rerun changes.
    is_in_cache = task.framework == "django" and KIND_HEADER not in headers
    return worker_result_key(origin, item.id) if is_in_cache else None


async def _failure_of(
    step: Callable[[], Awaitable[object]], retry_s: float = NOTIFY_S
) -> str | None:
    """Execute a step, and retry it through a failover. Return why it has failed, or None."""
    clock = asyncio.get_running_loop().time
    deadline_s = clock() + retry_s
    while True:
        try:
            await step()
        except DssError as error:
            if error.status not in (429, 503, 504) or clock() >= deadline_s:
                return error.message
        else:
            return None
        await asyncio.sleep(NOTIFY_BACKOFF_S)
