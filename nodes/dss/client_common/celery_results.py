"""The result of a cancelled Celery task, which is stored without the task's application.

Only a worker can reach a result backend outside the queue's namespace, or decode a workflow. For
such a task, the cancellation queues a notice, from which a worker stores the results.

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
WORKFLOW_HEADER: Final = "dss-workflow"
"""Marks a task that may have successors."""
NOTICE_MESSAGE_BYTES_MAX: Final = 700_000
"""The largest cancelled message that a notice includes. In Base64, it still fits into a queue."""
NOTICE_TTL_MS: Final = 7 * 86_400_000
"""How long workers retry a notice whose results they cannot store."""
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


def notice(message: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the request that sends the notice for a peeked message, if it needs one."""
    task, headers = message["task"], message.get("headers") or {}
    if REPLY_TO_HEADER not in headers and WORKFLOW_HEADER not in headers:
        return None
    return {
        "body": {"cancelled": task["name"], "message": message.get("body_base64", "")},
        "headers": {NOTICE_HEADER: task["id"], REPLY_TO_HEADER: headers.get(REPLY_TO_HEADER, "")},
        "priority": MESSAGE_PRIORITY_MAX,
        "ttl_ms": NOTICE_TTL_MS,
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
