"""Logs records about single tasks. Each names its task, in the text and as attributes."""

import logging
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from dss.base.limits import HEARTBEAT_CHARS_MAX
from dss.base.task_formats import DJANGO_HEADER, LARGE_VALUE_START, OUTBOX_HEADER
from dss.base.task_ids import ID_HEADER
from dss.client.queues.messages import Message

_MALFORMED: Final = (msgspec.DecodeError, ValueError, LookupError, TypeError, RecursionError)


class TaskLabel(NamedTuple):
    """Identifies a task, or a message that is none, in a log record."""

    task: str | None
    """The task's name."""
    task_id: str | None
    """The id that the sender got, or None if the task has not been sent."""
    queue: str
    message_id: str | None = None

    def __str__(self) -> str:
        parts = [self.task or "message", self.task_id]
        if self.message_id not in (None, self.task_id):
            parts.append(f"(message {self.message_id})")
        return " ".join(part[:HEARTBEAT_CHARS_MAX] for part in parts if part)


def label_of(queue: str, message: Message) -> TaskLabel:
    """Return the label of a received message, in the format of any of the four task APIs."""
    if message.body_bytes is None:
        name = message.body.get("task") if isinstance(message.body, dict) else None
        task_id = task_id_of(message)
    else:
        name = message.headers.get("task") or message.headers.get("actor")
        task_id = (
            message.headers.get(ID_HEADER)
            or _id_in_envelope(message.body_bytes, message.headers)
            or message.id
        )
    return TaskLabel(name if isinstance(name, str) else None, task_id, queue, message.id)


def task_id_of(message: Message) -> str:
    """Return the id that the sender of a `Worker` or Django task got."""
    if task_id := message.headers.get(ID_HEADER):
        return task_id
    if DJANGO_HEADER in message.headers:
        with suppress(*_MALFORMED):
            return str(msgspec.json.decode(message.headers[DJANGO_HEADER])["id"])
    return message.headers.get(OUTBOX_HEADER, message.id)


def _id_in_envelope(body: bytes, headers: dict[str, str]) -> str | None:
    """Return the id of a Celery or Dramatiq task, if it can be read as JSON."""
    with suppress(*_MALFORMED):
        if "actor" in headers:
            return str(msgspec.json.decode(body)["message_id"])
        if "task" in headers:
            head, _, rest = body.partition(b"\n")
            if head.startswith(LARGE_VALUE_START):
                return rest.decode()
            return str(msgspec.json.decode(head)[2]["id"])
    return None


def log_task(
    logger: logging.Logger,
    level: int,
    label: TaskLabel,
    text: str,
    *args: object,
    error: BaseException | None = None,
) -> None:
    """Log a record with the attributes `task`, `task_id` and `queue`.

    Args:
        text: a format whose first `%s` takes the label, and whose other fields take `args`.
        error: the exception whose traceback the record gets.
    """
    if not logger.isEnabledFor(level):
        return
    path, line, function, _ = logger.findCaller(stacklevel=2)
    exc_info = None if error is None else (type(error), error, error.__traceback__)
    record = logger.makeRecord(
        logger.name, level, path, line, text, (str(label), *args), exc_info, function
    )
    # `extra` would raise KeyError if the application's record factory has set one of these names.
    vars(record).update(task=label.task, task_id=label.task_id, queue=label.queue)
    logger.handle(record)
