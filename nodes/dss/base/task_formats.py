"""The formats of tasks that the nodes, the SDK and the `dss` command all need to know.

The caller of a Celery task waits for its result in the cache, so the node that cancels the task
executes its `Notifications` (server/services/queues/tasks/notifier.py). Only a Celery worker can
reach a result backend outside the queue's namespace, or decode a workflow. For such a task, the
notifications queue a *notice*, from which a worker stores the results.
"""

import json
import re
from base64 import b64encode
from collections.abc import Mapping
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any, Final

import msgspec

from dss.base.limits import MESSAGE_PRIORITY_MAX
from dss.base.names import fitting_key

RESULTS_PREFIX: Final = "dss/results/"
"""Begins the cache keys under which 0.4.0 stores the outcomes of `Worker` and Django tasks. The
right to read them is the right to read a queue's results.
"""
DJANGO_PREFIX: Final = "dss/django-tasks/"
"""The same for the arguments of Django tasks."""
DJANGO_HEADER: Final = "django-task"
"""The message header with a Django task's result id and options, as JSON."""
OUTBOX_HEADER: Final = "dss-outbox-id"
"""The message header with the id that an outbox has returned to the task's sender."""
OUTBOX_SETTINGS_HEADER: Final = "dss-outbox-queue"
"""The header of an outbox's row with its queue's settings, as JSON. The relay removes it."""
OUTBOX_HOLD_HEADER: Final = "dss-outbox-hold"
"""Replaces `OUTBOX_HEADER` in a row that is sent only to be cancelled. The message's `dedup_id`
then drops only other sends of the same row. From feature level 8, that is a replicated rule.
"""
LARGE_VALUE_START: Final = b"\0dss-large "
"""Begins a reference to data in the cache, such as the stub of a large Celery message."""
TASK_TEXT_CHARS_MAX: Final = 1_024
"""A listing shows this much of a task's name, id, `args` and `kwargs`. Celery cuts its
own description of the arguments at the same length.
"""
CANCELLED_REASON: Final = "it was cancelled"
CANCELLED_TTL_MS: Final = 86_400_000
"""How long a cancelled task's result is kept. Only its worker knows the task's `result_ttl`."""

RERUN_HEADER: Final = "dss-rerun-at"
"""Marks the copy of an ended Celery or Dramatiq task, with the rerun's Unix time in ms. The body is
unchanged, so its worker resets the task's retries and deadlines.
"""
AGE_LIMIT_REASON: Final = "SkipMessage: Message age limit exceeded"
"""The reason of a Dramatiq dead letter that has passed its `max_age`."""

PREFIX_HEADER: Final = "dss-result-prefix"
"""The message header with the start of a Celery result's cache key, if that is not the default."""
REPLY_TO_HEADER: Final = "dss-reply-to"
"""Marks a task whose result only a worker can store. The value is its `rpc://` queue, if any."""
WORKFLOW_HEADER: Final = "dss-workflow"
"""Marks a task that may have successors."""
NOTICE_MESSAGE_BYTES_MAX: Final = 700_000
"""The largest cancelled message that a notice includes. In Base64, it still fits into a queue."""
NOTICE_TTL_MS: Final = 7 * 86_400_000
"""How long workers retry a notice whose results they cannot store."""
NOTICE_HEADER: Final = "dss-cancelled-task"
"""The header of a notice that has the cancelled task's id."""
CANCELLED_START: Final = b'{"dss_cancelled":'
"""Begins a cancelled Celery task's result, which is JSON whatever the `result_serializer` is."""
_CELERY_SUCCESS: Final = r"^(\x00|[\s\S]{0,33}SUCCESS)"
"""Matches a large or successful result. Celery serializes the status first."""


class ResultWrite(msgspec.Struct, frozen=True, omit_defaults=True):
    """A conditional write that stores the result of a cancelled task in the cache."""

    key: str
    """The cache key."""
    value: str
    """The value, to be stored as UTF-8."""
    content_type: str
    """The value's content type."""
    ttl_ms: int
    """The value's TTL in ms."""
    keep_pattern: str | None = None
    """A regular expression. An existing value is kept if its start, read as Latin-1, matches, and
    is otherwise replaced with a compare-and-swap. Absent if any existing value is kept.
    """

    def keeps(self, stored: bytes) -> bool:
        """Return True if an existing value must not be replaced."""
        pattern = self.keep_pattern
        return pattern is None or bool(re.match(pattern, stored[:256].decode("latin-1")))


class Notice(msgspec.Struct, frozen=True):
    """A message from which a worker stores the results of a cancelled task."""

    queue: str
    """The queue to send it to."""
    message: dict[str, Any]
    """The body of the HTTP request that sends it."""


class Notifications(msgspec.Struct, frozen=True):
    """The requests that notify the callers of a cancelled task. Each is safe to retry."""

    writes: list[ResultWrite] = []
    """The results to store."""
    notices: list[Notice] = []
    """The messages to send."""
    ends_workflow: bool = False
    """True if the task has later steps in a Celery workflow, which do not run."""


def cut_task_text(text: str) -> str:
    """Shorten a task's name or arguments for a listing or a status."""
    return text if len(text) <= TASK_TEXT_CHARS_MAX else f"{text[: TASK_TEXT_CHARS_MAX - 1]}…"


def scoped_unique_id(task: str, unique_id: str) -> str:
    """Combine a `unique_id` with a task's name, so that different tasks are never merged."""
    return sha256(f"{len(task)} {task}{unique_id}".encode(errors="surrogatepass")).hexdigest()


def rerun_time_s(headers: Mapping[str, str]) -> float | None:
    """Return the Unix time at which a message was sent as a rerun, or None if it is none."""
    text = headers.get(RERUN_HEADER, "")
    return int(text) / 1_000 if text.isdecimal() and len(text) < 20 else None


def worker_result_key(queue: str, message_id: str) -> str:
    """Return the cache key of the outcome of a `Worker` or Django task."""
    return fitting_key(f"{RESULTS_PREFIX}{queue}/{message_id}")


def dramatiq_result_key(prefix: str, actor: str, task_id: str) -> str:
    """Return the cache key of a Dramatiq result, given its namespace with the final slash."""
    return fitting_key(f"{prefix}results/{actor}/{task_id}")


def default_prefix(queue: str) -> str:
    """Return the first segment of a Celery queue's name, which is usually the whole namespace."""
    return f"{queue.partition('/')[0]}/"


def worker_notifications(queue: str, message_id: str, now_s: float) -> Notifications:
    """Return the notifications for a cancelled `Worker` or Django task."""
    outcome = json.dumps({"finished_s": now_s, "error": CANCELLED_REASON})
    key = worker_result_key(queue, message_id)
    return Notifications([ResultWrite(key, outcome, "application/json", CANCELLED_TTL_MS)])


def celery_notifications(
    queue: str,
    name: str,
    task_id: str,
    headers: Mapping[str, str],
    body: bytes,
    now_s: float,
    *,
    is_ordered: bool,
    may_write: bool = True,
) -> Notifications:
    """Return the notifications for a cancelled Celery task, given its message.

    Args:
        is_ordered: the queue's setting. An ordered queue refuses a notice with a priority.
        may_write: if False, a worker stores all results.
    """
    writes, notices = [], []
    key = celery_result_key(queue, headers, task_id) if may_write else None
    if key is not None:
        value = _celery_result(task_id, now_s)
        content_type = "application/octet-stream"
        writes.append(ResultWrite(key, value, content_type, CANCELLED_TTL_MS, _CELERY_SUCCESS))
    if key is None or WORKFLOW_HEADER in headers:
        is_needed = WORKFLOW_HEADER in headers and len(body) <= NOTICE_MESSAGE_BYTES_MAX
        message = {
            "body": {"cancelled": name, "message": b64encode(body).decode() if is_needed else ""},
            "headers": {NOTICE_HEADER: task_id, REPLY_TO_HEADER: headers.get(REPLY_TO_HEADER, "")},
            "priority": 0 if is_ordered else MESSAGE_PRIORITY_MAX,
            "ttl_ms": NOTICE_TTL_MS,
        }
        notices.append(Notice(queue, message))
    return Notifications(writes, notices, ends_workflow=WORKFLOW_HEADER in headers)


def celery_result_key(queue: str, headers: Mapping[str, str], task_id: str) -> str | None:
    """Return the cache key of a Celery result, or None if only a worker may change the result."""
    default = default_prefix(queue)
    prefix = headers.get(PREFIX_HEADER, default)
    # The sender chooses the prefix. It must not direct an administrator's write to a namespace that
    # does not contain the queue, as from `app/jobs` to `app/billing/`.
    namespace = f"{prefix.rpartition('/')[0]}/"
    is_own = namespace == default or (prefix.startswith(default) and queue.startswith(namespace))
    if REPLY_TO_HEADER in headers or not is_own:
        return None
    return fitting_key(f"{prefix}task/{task_id}")


def _celery_result(task_id: str, now_s: float) -> str:
    error = {
        "exc_type": "TaskRevokedError", "exc_module": "celery.exceptions",
        "exc_message": ["cancelled"],
    }  # fmt: skip
    meta = {
        "dss_cancelled": True, "status": "REVOKED", "result": error, "traceback": None,
        "children": [], "date_done": datetime.fromtimestamp(now_s, UTC).isoformat(),
        "task_id": task_id,
    }  # fmt: skip
    return json.dumps(meta)
