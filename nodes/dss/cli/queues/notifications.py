"""Updates the result of a task that is cancelled or rerun (base/task_formats.py)."""

import argparse
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import msgspec

from dss.base.errors import Invalid
from dss.base.task_formats import Notice, Notifications, ResultWrite
from dss.cli.common.cache_requests import cache_request
from dss.cli.common.connect import http_client
from dss.cli.common.http import CliError, Problem, query
from dss.cli.common.output import escape_controls
from dss.cli.queues.nodes import QueueClient

NOTIFY_S: Final = 15.0
"""How long each request is retried. The message is gone by then, so the user could not retry the
command.
"""
NOTIFY_BACKOFF_S: Final = 0.5
SWAP_ATTEMPTS_MAX: Final = 5
_IF_ABSENT: Final = {"If-None-Match": "*"}
_WORKFLOW_ENDS: Final = "the rest of the task's chain or chord does not run"
_NOT_NOTIFIED: Final = "a caller that waits for the result is not notified"
_NOT_DELETED: Final = "callers get the task's earlier result until it starts"


def notifications_in(status: dict[str, Any]) -> Notifications:
    """Return the notifications in a task's status."""
    return msgspec.convert(status.get("notifications", {}), Notifications)


def notify_callers(args: argparse.Namespace, notifications: Notifications) -> None:
    """Execute the notifications. The task is already cancelled, so a failure is only a warning."""
    steps = [partial(_send, args, notice) for notice in notifications.notices]
    steps += [partial(_write, args, write) for write in notifications.writes]
    warnings = [_retry(step, _NOT_NOTIFIED) for step in steps]
    if notifications.ends_workflow:
        warnings.append(_WORKFLOW_ENDS)
    for warning in warnings:
        _warn(warning)


@contextmanager
def outdating(args: argparse.Namespace, key: str | None) -> Iterator[None]:
    """Enclose a rerun, and then delete the result that the task had before. A failure is only a
    warning.
    """
    path = "/v1/cache:value" + query(key=key)
    version = ""

    def request(method: str, **options: Any) -> str:
        """Return the value's version, or "" if the value is missing or has changed."""
        try:
            response = cache_request(http_client(args), method, path, **options)
        except Problem as problem:
            if problem.status not in (404, 412):
                raise
            return ""
        return response.headers.get("etag", "").removeprefix("W/")

    def read() -> None:
        nonlocal version
        version = request("GET")

    warning = _retry(read, _NOT_DELETED) if key else ""
    yield
    if version:
        warning = _retry(partial(request, "DELETE", headers={"If-Match": version}), _NOT_DELETED)
    _warn(warning)


def _warn(warning: str) -> None:
    if warning:
        print(escape_controls(f"warning: {warning}"), file=sys.stderr)


def _write(args: argparse.Namespace, write: ResultWrite) -> None:
    """Store a result with a compare-and-swap, because a worker may be storing a success."""
    request = partial(cache_request, http_client(args))
    path = "/v1/cache:value" + query(key=write.key, ttl_ms=write.ttl_ms)
    condition = _IF_ABSENT
    for _ in range(SWAP_ATTEMPTS_MAX):
        try:
            headers = {"Content-Type": write.content_type, **condition}
            request("PUT", path, raw=write.value.encode(), headers=headers)
            return
        except Problem as problem:
            if problem.status != 412:
                raise
        if write.keep_pattern is None:
            return
        try:
            stored = request("GET", "/v1/cache:value" + query(key=write.key))
        except Problem as problem:
            if problem.status != 404:
                raise
            condition = _IF_ABSENT
            continue
        if write.keeps(stored.body):
            return
        # A compressing proxy marks the ETag as weak, and a weak one never matches.
        condition = {"If-Match": stored.headers.get("etag", "").removeprefix("W/")}
    raise CliError("its result keeps changing")


def _send(args: argparse.Namespace, notice: Notice) -> None:
    client = QueueClient(args)
    try:
        client.request("POST", notice.queue, "/messages", notice.message)
    except Problem as problem:
        if problem.status != Invalid.status:  # An ordered queue refuses priorities.
            raise
        client.request("POST", notice.queue, "/messages", notice.message | {"priority": 0})


def _retry(step: Callable[[], object], consequence: str) -> str:
    """Retry through a failover. Return a warning or ""."""
    deadline_s = time.monotonic() + NOTIFY_S
    while True:
        try:
            step()
        except CliError as error:
            status = error.status if isinstance(error, Problem) else 503
            if (status < 500 and status != 429) or time.monotonic() >= deadline_s:
                return f"{consequence}: {error}"
            time.sleep(NOTIFY_BACKOFF_S)
        else:
            return ""
