"""Gives a final result to the tasks that no worker receives, so that `get()` does not hang."""

import asyncio
import logging
from collections import deque
from contextlib import suppress
from typing import Any, Final

import kombu
from celery import states
from celery._state import _get_active_apps, get_current_app
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend
from celery.exceptions import TaskRevokedError

from dss.base import task_formats
from dss.base.errors import DssError
from dss.base.limits import HEADER_CHARS_MAX
from dss.celery.bindings import OPTIONAL_S
from dss.celery.envelope import Envelope
from dss.celery.own_results import MERGED_REASON
from dss.celery.result_store import ResultStore
from dss.celery.settings import Cluster
from dss.client.queues.queue import Queue, requests_of
from dss.client.queues.task_logs import TaskLabel, log_task
from dss.client.queues.task_options import UniqueSend

QUEUED_MAX: Final = 1_000
"""How many ids of its own unique tasks a process remembers."""

_queued: Final[deque[int]] = deque(maxlen=QUEUED_MAX)
"""The hashes of those ids. They identify a task that has left its queue since the merge."""

_log = logging.getLogger("dss.client")


def result_headers(task: Envelope, broker: Cluster) -> dict[str, str]:
    """Return the message headers with which `dss queue cancel` finds a task's result."""
    # A serialized signature has this field in every format, unless the body is compressed.
    in_workflow = b"subtask_type" in task.body or bool(task.headers.get("compression"))
    if task.headers.get("ignore_result") and not in_workflow:
        return {}
    if (backend := _backend_of(task)) is None:
        return {}
    headers = _backend_headers(backend, task, broker)
    return headers | {task_formats.WORKFLOW_HEADER: ""} if in_workflow else headers


def _backend_headers(backend: Any, task: Envelope, broker: Cluster) -> dict[str, str]:
    default = task_formats.default_prefix(broker.prefix)
    if isinstance(backend, ResultStore) and backend._cluster.endpoints == broker.endpoints:
        prefix = backend._result_prefix
        if prefix == default:
            return {}
        if prefix.startswith(default):
            return {task_formats.PREFIX_HEADER: prefix[:HEADER_CHARS_MAX]}
    reply_to = task.properties.get("reply_to") if isinstance(backend, RPCBackend) else None
    return {task_formats.REPLY_TO_HEADER: str(reply_to or "")[:HEADER_CHARS_MAX]}


def revoke_if_merged(channel: Any, task: Envelope, sent: UniqueSend) -> None:
    """Record a task as revoked if it was merged into a task with another id.

    The matching message has the same task id after a lost response, or if the application chooses
    its ids. That task will run, so its caller must keep waiting.
    """
    task_id = str(task.task_id or task.properties.get("correlation_id"))
    if sent.is_stored:
        _queued.append(hash(task_id))
    if sent.is_stored or sent.match is None:
        return
    if (waiting_id := channel._run(_task_id_of, *sent.match)) is not None:
        may_run = waiting_id == task_id
    else:
        may_run = sent.may_be_resent or hash(task_id) in _queued
    if not (may_run and sent.may_be_resent):
        sent.log_merge()
    if not (may_run or task.headers.get("ignore_result")):
        try:
            _store_revoked(channel, task, task_id)
        except Exception as error:  # The send has succeeded, and a backend can raise anything.
            label = TaskLabel(str(task.headers.get("task", "task")), task_id, sent.match[0].name)
            text = "the result of the merged task %s stays PENDING: %r"
            log_task(_log, logging.WARNING, label, text, error)


async def _task_id_of(queue: Queue, message_id: str) -> str | None:
    """Return the id of a message's task, or None if the message is gone or cannot be read."""
    with suppress(DssError, TimeoutError, LookupError):
        async with asyncio.timeout(OPTIONAL_S):
            page = await requests_of(queue).call("peek", {"id": message_id, "body_bytes_max": 0})
            return str(page["items"][0]["task"]["id"])
    return None


def _store_revoked(channel: Any, task: Envelope, task_id: str) -> None:
    backend, error = _backend_of(task), TaskRevokedError(MERGED_REASON)
    request = Context({**task.properties, **task.headers})
    if isinstance(backend, ResultStore):
        backend._add_revoked(task_id, error, request)
    elif isinstance(backend, RPCBackend):
        # `store_result` would wait for a second producer, which a busy pool may never have.
        kombu.Producer(channel).publish(
            backend._to_result(task_id, states.REVOKED, error, None, request),
            routing_key=request.reply_to, correlation_id=task_id, serializer=backend.serializer,
            delivery_mode=backend.delivery_mode,
        )  # fmt: skip
    elif backend is not None and backend.get_state(task_id) == states.PENDING:
        backend.store_result(task_id, error, states.REVOKED, request=request)


def _backend_of(task: Envelope) -> Any:
    """Return the result backend that a task has in the application that sends it, if any.

    kombu does not pass the application along, but Celery's default `reply_to` identifies it.
    """
    reply_to = task.properties.get("reply_to")
    senders = (app for app in list(_get_active_apps()) if "amqp" in vars(app))
    app = next((app for app in senders if app.thread_oid == reply_to), None) or get_current_app()
    return task_backend(app, identity[1] if (identity := task.identity) else None)


def task_backend(app: Any, name: str | None) -> Any:
    """Return a task's own result backend, or else its application's, or None."""
    backend = app._tasks.get(name, app).backend  # `app.tasks` would finalize the application.
    return None if isinstance(backend, DisabledBackend) else backend
