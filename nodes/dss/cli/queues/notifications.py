"""Executes the requests that notify the callers of a cancelled task (base/task_formats.py)."""

from __future__ import annotations

import argparse
import re
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from dss.base.errors import Invalid
from dss.base.task_formats import Notice, Notifications, ResultWrite
from dss.cli.common.connect import http_client
from dss.cli.common.http import CliError, Problem, query
from dss.cli.queues.nodes import QueueClient

NOTIFY_S: Final = 15.0
"""How long each request is retried. The message is gone by then, so the user could not retry the
command.
"""
NOTIFY_BACKOFF_S: Final = 0.5


def notify(args: argparse.Namespace, notifications: Notifications) -> Iterator[str]:
    """Execute the notifications, and yield a warning for each one that fails."""
    steps = [partial(_send, args, notice) for notice in notifications.notices]
    steps += [partial(_write, args, write) for write in notifications.writes]
    return filter(None, map(_retry, steps))


def _write(args: argparse.Namespace, write: ResultWrite) -> None:
    client, headers = http_client(args), {"Content-Type": write.content_type}
    if write.keep_pattern is None:
        headers["If-None-Match"] = "*"
    else:
        try:
            stored = client.request("cache", "GET", "/v1/cache:value" + query(key=write.key)).body
        except Problem as problem:
            if problem.status != 404:
                raise
            stored = b""
        if re.match(write.keep_pattern, stored.decode("latin-1")):
            return
    path = "/v1/cache:value" + query(key=write.key, ttl_ms=write.ttl_ms)
    client.request("cache", "PUT", path, raw=write.value.encode(), headers=headers)


def _send(args: argparse.Namespace, notice: Notice) -> None:
    client = QueueClient(args)
    try:
        client.request("POST", notice.queue, "/messages", notice.message)
    except Problem as problem:
        if problem.status != Invalid.status:  # An ordered queue refuses priorities.
            raise
        client.request("POST", notice.queue, "/messages", notice.message | {"priority": 0})


def _retry(step: Callable[[], None]) -> str:
    """Retry through a failover. Return a warning or ""."""
    deadline_s = time.monotonic() + NOTIFY_S
    while True:
        try:
            step()
        except CliError as error:
            status = error.status if isinstance(error, Problem) else 503
            if status == 412:
                return ""
            if (status < 500 and status != 429) or time.monotonic() >= deadline_s:
                return f"a caller that waits for the result is not notified: {error}"
            time.sleep(NOTIFY_BACKOFF_S)
        else:
            return ""
