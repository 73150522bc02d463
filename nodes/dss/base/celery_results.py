"""The result of a cancelled Celery task, which is stored without the task's application.

Only a worker can reach a result backend outside the queue's namespace. For such a task, the
cancellation queues a notice, from which a worker stores the result.

The console has the same rules in `console/js/pages/tasks.js`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final

from dss.base.limits import MESSAGE_PRIORITY_MAX

PREFIX_HEADER: Final = "dss-result-prefix"
"""The message header with the start of the result's cache key, if that is not the default."""
REPLY_TO_HEADER: Final = "dss-reply-to"
"""Marks a task whose result only a worker can store. The value is its `rpc://` queue, if any."""
NOTICE_HEADER: Final = "dss-cancelled-task"
"""The header of a notice that has the cancelled task's id."""
CANCELLED_START: Final = b'{"dss_cancelled":'
"""Begins a cancelled task's result, which is JSON whatever the `result_serializer` is."""


def default_prefix(queue: str) -> str:
    """Return the first segment of a queue's name, which is usually the whole namespace."""
    return f"{queue.partition('/')[0]}/"


def result_key(queue: str, headers: Mapping[str, str], task_id: str) -> str:
    """Return the cache key of a task's result, before `fitting_key`."""
    default, prefix = default_prefix(queue), headers.get(PREFIX_HEADER, "")
    # A producer must not be able to direct an administrator's write to another namespace.
    return f"{prefix if prefix.startswith(default) else default}task/{task_id}"


def is_success(stored: bytes) -> bool:
    """Return True for a successful or large result. Celery serializes the status first."""
    return b"SUCCESS" in stored[:40] or stored.startswith(b"\0")


def notice(task_id: str, reply_to: str) -> dict[str, Any]:
    """Return the request that sends a notice."""
    return {
        "body": "a Celery worker records the result of a cancelled task",
        "headers": {NOTICE_HEADER: task_id, REPLY_TO_HEADER: reply_to},
        "priority": MESSAGE_PRIORITY_MAX,
    }


def cancelled(task_id: str) -> bytes:
    """Return the result of a cancelled task."""
    error = {
        "exc_type": "TaskRevokedError", "exc_module": "celery.exceptions",
        "exc_message": ["cancelled"],
    }  # fmt: skip
    meta = {
        "dss_cancelled": True, "status": "REVOKED", "result": error, "traceback": None,
        "children": [], "date_done": datetime.now(UTC).isoformat(), "task_id": task_id,
    }  # fmt: skip
    return json.dumps(meta).encode()
