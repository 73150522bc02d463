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
        self.pending: dict[int, asyncio.Future[tuple[int, Any]]] = {}
        """The future of each request that has no response yet, by id."""

    def open(self) -> tuple[int, asyncio.Future[tuple[int, Any]]]:
        rid = self._next
        self._next += 1
        future: asyncio.Future[tuple[int, Any]] = self._loop.create_future()
        self.pending[rid] = future
        return rid, future

    def respond(self, request_id: int, status: int, body: Any) -> None:
        future = self.pending.pop(request_id, None)
        if future is not None and not future.done():
            future.set_result((status, body))

    def flush(self) -> None:
        """Do nothing, because responses are not buffered."""

    def close(self, reason: str) -> None:
        """Resolve all outstanding futures with 504 `indeterminate`, at shutdown."""
        for rid in list(self.pending):
            self.respond(rid, Indeterminate.status, Indeterminate(reason).body())
