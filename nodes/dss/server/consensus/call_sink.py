"""Delivers the responses to Raft commands through futures, for HTTP handlers and services."""

from __future__ import annotations

import asyncio
from typing import Any

from dss.base.errors import Indeterminate


class CallSink:
    """Gives each Raft request an id, and a future that receives its `(status, body)` response."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._next = 1
        self._futures: dict[int, asyncio.Future[tuple[int, Any]]] = {}

    def open(self) -> tuple[int, asyncio.Future[tuple[int, Any]]]:
        rid = self._next
        self._next += 1
        future: asyncio.Future[tuple[int, Any]] = self._loop.create_future()
        self._futures[rid] = future
        return rid, future

    def respond(self, request_id: int, status: int, body: Any) -> None:
        future = self._futures.pop(request_id, None)
        if future is not None and not future.done():
            future.set_result((status, body))

    def flush(self) -> None:
        """Do nothing, because responses are not buffered."""

    def close(self, reason: str) -> None:
        """Resolve all outstanding futures with 504 `indeterminate`, at shutdown."""
        for rid in list(self._futures):
            self.respond(rid, Indeterminate.status, Indeterminate(reason).body())
