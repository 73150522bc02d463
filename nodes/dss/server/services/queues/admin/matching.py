"""Decides whether a stored message matches the text of a search."""

import re
import zlib
from contextlib import suppress
from typing import Final

import msgspec
from msgspec import Raw

from dss.base.limits import BODY_BYTES_MAX
from dss.base.task_formats import TASK_TEXT_CHARS_MAX
from dss.base.task_ids import ID_HEADER
from dss.server.services.queues.admin.items import PeekedItem
from dss.server.services.queues.admin.words import Words, folded, unescaped
from dss.server.services.queues.task_views import TaskView

COMPRESSED: Final = b'"compression": "'
"""Marks a Celery message whose body cannot be searched without decompressing it."""
_MALFORMED: Final = (ValueError, msgspec.DecodeError, RecursionError, zlib.error)
_CELERY_CUT_CHARS: Final = 1_000
"""Celery cuts its description of the arguments at about this length."""
_CELERY_OMISSION: Final = re.compile(r"[\[({]\.\.\.,?[\])}]")
"""Replaces deeply nested arguments in that description."""


class _Call(msgspec.Struct):
    args: Raw = Raw()
    kwargs: Raw = Raw()


class _CeleryCall(_Call, array_like=True):
    pass


def has_substring(item: PeekedItem, text: str) -> bool:
    """Return True if `text` is the item's id, or is anywhere in its key, task or body."""
    if item.task is None:
        texts = [item.body.decode(errors="replace")]
    else:
        texts = item.task.texts
        texts += map(_as_listed, _whole_arguments(item.task, item.body).values())
    text = folded(text)
    return text == item.id or any(text in folded(one) for one in (*texts, item.key or ""))


async def has_words(item: PeekedItem, words: Words) -> bool:
    """Search the name, arguments, key and error of an item whose task is decoded, and its ids."""
    task = item.task
    texts = [item.key, _error_of(item)]
    ids = [item.id, (item.headers or {}).get(ID_HEADER)]
    if task is None:
        body = item.body.decode(errors="replace")
        texts.append(body if item.base64 else unescaped(body))
    else:
        texts += [task.name, task.error, *map(unescaped, _arguments(task, item.body))]
        ids.append(task.id)
    return await words.are_in(
        [folded(text) for text in texts if text], [folded(text) for text in ids if text]
    )


def _error_of(item: PeekedItem) -> str:
    """Return the last failure's reason. A traceback would match by its line numbers."""
    return item.reason or (item.retried[1] if item.retried else item.released) or ""


def _arguments(task: TaskView, body: bytes) -> list[str]:
    """Return the arguments as they are shown, or from the body where a listing shortens them."""
    texts = {"args": task.args or "", "kwargs": task.kwargs or ""}
    for field, whole in _whole_arguments(task, body).items():
        texts[field] = str(whole, errors="replace")
    return list(texts.values())


def _whole_arguments(task: TaskView, body: bytes) -> dict[str, Raw]:
    """Return the JSON of `args` and `kwargs`, each only if a listing shortens it."""
    listed = {"args": task.args or "", "kwargs": task.kwargs or ""}
    if fields := [field for field, text in listed.items() if _is_shortened(task, text)]:
        with suppress(*_MALFORMED):
            call = _call_in(task, body)
            return {field: getattr(call, field) for field in fields}
    return {}


def _as_listed(value: Raw) -> str:
    """Return JSON with the spaces and escapes of a listing, because producers differ in both."""
    with suppress(*_MALFORMED):
        text = msgspec.json.encode(msgspec.json.decode(value))
        return msgspec.json.format(text, indent=0).decode()
    return str(value, errors="replace")


def _is_shortened(task: TaskView, text: str) -> bool:
    if task.framework != "celery":
        return len(text) >= TASK_TEXT_CHARS_MAX
    # Any other description counts, because an application may hide secrets with it.
    return len(text) >= _CELERY_CUT_CHARS or _CELERY_OMISSION.search(text) is not None


def _call_in(task: TaskView, body: bytes) -> _Call:
    if task.framework == "celery":
        head, _, body = body.partition(b"\n")
        if COMPRESSED in head:
            body = zlib.decompressobj().decompress(body, BODY_BYTES_MAX)
    return msgspec.json.decode(body, type=_CeleryCall if body.startswith(b"[") else _Call)
