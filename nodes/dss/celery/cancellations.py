"""Stores the results of cancelled tasks.

A waiting task has a notice (base/task_formats.py).
"""

from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import kombu
from celery import states
from celery.app.task import Context
from celery.backends.rpc import RPCBackend

from dss.base.task_formats import NOTICE_HEADER, REPLY_TO_HEADER
from dss.celery.backlog import Backlog
from dss.celery.envelope import decode
from dss.celery.final_results import task_backend
from dss.celery.inbox import Outcome
from dss.celery.own_results import CANCELLED_REASON
from dss.client.queues.messages import Message


def record(notice: Message, queue: str, settle: Callable[[Outcome], None]) -> None:
    """Mark a cancelled task and its successors as revoked, and then settle the notice."""
    if (backlog := Backlog.current()) is None:
        return  # The worker is stopping, and releases the notice.
    task_id = notice.headers[NOTICE_HEADER]
    outcome: Outcome = "postpone"

    def store() -> None:
        nonlocal outcome
        app, reply_to = backlog.app, notice.headers.get(REPLY_TO_HEADER)
        if _revoke(app, notice.body["cancelled"], task_id, reply_to):
            for successor_id, name in _successors(app, notice.body["message"]).items():
                _revoke(app, name, successor_id, reply_to)
        outcome = "discard"

    name = notice.body.get("cancelled") if isinstance(notice.body, dict) else None
    backlog.write(task_id, store, name, queue)
    if not backlog.hold(task_id, lambda: settle(outcome)):
        settle(outcome)


def revoke_running(request: Any) -> None:
    """Mark an interrupted task and its successors as revoked, and acknowledge the task."""
    context = request._context

    def store() -> None:
        for task_id, name in _tasks_in([context.callbacks, context.chain]):
            _revoke(request.app, name, task_id, request.reply_to)

    if (backlog := Backlog.current()) is not None:
        queue = request.message.delivery.subscription.queue.name
        backlog.write(request.id, store, request.name, queue)
    request._on_ack = request.message.ack_log_error  # The main loop may have stopped.
    request._announce_revoked(CANCELLED_REASON, True, None, False)


def _revoke(app: Any, name: str, task_id: str, reply_to: str | None) -> bool:
    """Store a task's result. Return False instead if an earlier delivery has succeeded."""
    if (backend := task_backend(app, name)) is not None:
        if not isinstance(backend, RPCBackend) and backend.get_state(task_id) == states.SUCCESS:
            return False
        request = Context(id=task_id, task=name, correlation_id=task_id, reply_to=reply_to)
        backend.mark_as_revoked(task_id, CANCELLED_REASON, request=request)
    return True


def _successors(app: Any, message_base64: str) -> dict[str, str]:
    """Return the ids and names of the tasks that would have run after a message's task."""
    with suppress(Exception):  # The message may be missing, and a serializer can raise anything.
        envelope = decode(b64decode(message_base64))
        accept = kombu.serialization.prepare_accept_content(app.conf.accept_content)
        _, _, workflow = kombu.Message(accept=accept, **envelope._asdict()).decode()
        return dict(_tasks_in([workflow.get(part) for part in ("callbacks", "chain", "chord")]))
    return {}


def _tasks_in(canvas: Any) -> Iterator[tuple[str, str]]:
    """Yield the id and name of each task in a signature, or in a list of signatures."""
    if isinstance(canvas, dict):
        options = canvas.get("options") or {}
        if canvas.get("subtask_type"):
            yield from _tasks_in(map(canvas["kwargs"].get, ("tasks", "header", "body")))
        elif task_id := options.get("task_id"):
            yield task_id, canvas["task"]
        yield from _tasks_in(map(options.get, ("link", "chain", "chord")))
    else:
        for signature in canvas or ():
            yield from _tasks_in(signature)
