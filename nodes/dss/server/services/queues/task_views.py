"""Recognizes the tasks of `Worker`, Django, Celery and Dramatiq in stored messages.

A body is untrusted, so only JSON is parsed. Pickle and other formats are never loaded.
"""

import json
import zlib
from contextlib import suppress
from typing import Final, Literal

import msgspec
from msgspec import Raw

from dss.base.limits import KIB
from dss.base.task_formats import (
    DJANGO_HEADER,
    LARGE_VALUE_START,
    OUTBOX_HEADER,
    RERUN_HEADER,
    TASK_TEXT_CHARS_MAX,
    cut_task_text,
)
from dss.base.task_ids import ID_HEADER

TASK_DECODE_BYTES_MAX: Final = 64 * KIB
"""A listing decompresses or parses this much of a task's arguments, which takes about 1 ms."""
_MALFORMED: Final = (ValueError, msgspec.DecodeError, RecursionError, zlib.error)
_ABSENT: Final = Raw(b"null")
_display_json: Final = json.JSONEncoder(ensure_ascii=False, check_circular=False).encode


class TaskView(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The task in a message. A text of more than 1,024 characters is cut, and ends with `…`."""

    framework: Literal["worker", "django", "celery", "dramatiq"]
    """The format of the message. `worker` is DSS's own `Worker`."""
    name: str
    """The name of the task or actor."""
    id: str | None = None
    """The id that the sender got. Absent if it cannot be read."""
    args: str | None = None
    """The positional arguments for display: JSON text, or Celery's `argsrepr`. Absent if they
    cannot be read, because they are not JSON or belong to a large Celery message.
    """
    kwargs: str | None = None
    """The keyword arguments, in the same form as `args`."""
    retries: int = 0
    """How often Celery or Dramatiq has retried the task, each time in a new message."""
    error: str | None = None
    """The last line of the traceback that has caused a Dramatiq retry."""

    @property
    def texts(self) -> list[str]:
        return [text for text in (self.name, self.id, self.args, self.kwargs, self.error) if text]


class _WorkerBody(msgspec.Struct, forbid_unknown_fields=True):
    """Other fields are refused, because an ordinary message may have a field called `task` too."""

    task: str
    args: Raw = Raw(b"[]")
    kwargs: Raw = Raw(b"{}")
    dss_hints: Raw = _ABSENT


class _DjangoHeader(msgspec.Struct):
    id: str


class _DramatiqOptions(msgspec.Struct):
    retries: object = 0
    traceback: object = None


class _DramatiqBody(msgspec.Struct):
    actor_name: str
    message_id: str
    args: Raw
    kwargs: Raw
    options: _DramatiqOptions | None = None


class _CeleryHeaders(msgspec.Struct):
    task: str | None = None
    id: str | None = None
    argsrepr: str | None = None
    kwargsrepr: str | None = None
    compression: str | None = None
    retries: object = 0


class _CeleryHead(msgspec.Struct, array_like=True):
    """The first line of an envelope of `dss.celery`."""

    content_type: str | None
    content_encoding: str | None
    headers: _CeleryHeaders


class _CeleryBodyV1(msgspec.Struct):
    task: str
    id: str
    args: Raw = Raw(b"[]")
    kwargs: Raw = Raw(b"{}")


class _CeleryBodyV2(msgspec.Struct, array_like=True):
    args: Raw = _ABSENT
    kwargs: Raw = _ABSENT


def task_of(
    body: bytes, is_binary: bool, headers: dict[str, str], message_id: str
) -> TaskView | None:
    """Return the task in a message, or None if the message is not recognized as one."""
    task = _task_in(body, is_binary, headers, message_id)
    if task is not None and RERUN_HEADER in headers:  # The body has the earlier run's retries.
        return msgspec.structs.replace(task, retries=0, error=None)
    return task


def _task_in(
    body: bytes, is_binary: bool, headers: dict[str, str], message_id: str
) -> TaskView | None:
    with suppress(*_MALFORMED):
        if not is_binary:
            return _worker_task(body, headers, message_id)
        if "actor" in headers:
            call = msgspec.json.decode(body, type=_DramatiqBody)
            view = _view("dramatiq", call.actor_name, call.message_id, call.args, call.kwargs)
            options = call.options or _DramatiqOptions()
            return _retried(view, options.retries, options.traceback)
        if body.startswith(b"["):
            return _celery_task(body)
    return _task_in_headers(body, headers) if is_binary else None


def worker_task_name(body: bytes) -> str | None:
    """Return the name in the JSON body of a `Worker` or Django task, or None for another body."""
    with suppress(*_MALFORMED):
        return msgspec.json.decode(body, type=_WorkerBody).task
    return None


def _worker_task(body: bytes, headers: dict[str, str], message_id: str) -> TaskView | None:
    call = msgspec.json.decode(body, type=_WorkerBody)
    if (bytes(call.args)[:1], bytes(call.kwargs)[:1]) != (b"[", b"{"):
        return None
    with suppress(KeyError, *_MALFORMED):
        result_id = msgspec.json.decode(headers[DJANGO_HEADER], type=_DjangoHeader).id
        return _view("django", call.task, result_id, call.args, call.kwargs)
    task_id = headers.get(ID_HEADER) or headers.get(OUTBOX_HEADER, message_id)
    return _view("worker", call.task, task_id, call.args, call.kwargs)


def _celery_task(envelope: bytes) -> TaskView | None:
    line, _, body = envelope.partition(b"\n")
    head = msgspec.json.decode(line, type=_CeleryHead)
    headers = head.headers
    if headers.task is None:  # Celery's protocol 1 has everything in the body.
        old = msgspec.json.decode(_celery_json(head, body), type=_CeleryBodyV1)
        return _view("celery", old.task, old.id, old.args, old.kwargs)
    # An application hides secret arguments with these two headers, so they take precedence.
    if headers.argsrepr is not None or headers.kwargsrepr is not None:
        view = _view("celery", headers.task, headers.id, headers.argsrepr, headers.kwargsrepr)
        return _retried(view, headers.retries)
    call = _CeleryBodyV2()
    with suppress(*_MALFORMED):
        call = msgspec.json.decode(_celery_json(head, body), type=_CeleryBodyV2)
    view = _view("celery", headers.task, headers.id, call.args, call.kwargs)
    return _retried(view, headers.retries)


def _retried(view: TaskView, retries: object, traceback: object = None) -> TaskView:
    if type(retries) is not int or not 0 < retries < 2**31:
        return view
    lines = traceback.rstrip() if isinstance(traceback, str) else ""
    return msgspec.structs.replace(
        view, retries=retries, error=cut_task_text(lines.rpartition("\n")[2]) or None
    )


def _celery_json(head: _CeleryHead, body: bytes) -> bytes:
    """Return the JSON text of a Celery body. It is invalid if the body cannot be read."""
    if head.content_type != "application/json":
        return b""
    if head.headers.compression == "application/x-gzip":  # kombu's name for zlib
        return zlib.decompressobj().decompress(body, TASK_DECODE_BYTES_MAX)
    return body


def _task_in_headers(body: bytes, headers: dict[str, str]) -> TaskView | None:
    """Return what the message's own headers say about a task whose body cannot be parsed."""
    if "task" in headers and body.startswith(LARGE_VALUE_START):
        # The envelope is in the cache, and the stub's second line is the task's id.
        task_id = body.partition(b"\n")[2][: TASK_TEXT_CHARS_MAX + 1].decode(errors="replace")
        return _view("celery", headers["task"], task_id or None)
    if "task" in headers and body.startswith(b'["application/'):
        return _view("celery", headers["task"])
    if "actor" in headers and b"actor_name" in body:
        return _view("dramatiq", headers["actor"])
    return None


def _view(
    framework: Literal["worker", "django", "celery", "dramatiq"],
    name: str,
    task_id: str | None = None,
    args: Raw | str | None = None,
    kwargs: Raw | str | None = None,
) -> TaskView:
    return TaskView(framework, cut_task_text(name), _text(task_id), _text(args), _text(kwargs))


def _text(value: Raw | str | None) -> str | None:
    """Format a text or a JSON value for display."""
    if isinstance(value, str):
        return cut_task_text(value)
    if value is None or value == _ABSENT:
        return None
    if len(value) <= TASK_DECODE_BYTES_MAX:
        with suppress(*_MALFORMED):  # Producers differ in spaces, and some escape all but ASCII.
            return cut_task_text(_display_json(msgspec.json.decode(value)))
    return cut_task_text(str(memoryview(value)[: 4 * TASK_TEXT_CHARS_MAX + 4], errors="replace"))
