"""Delivers the responses to Raft commands through futures, for HTTP handlers and services."""

import asyncio
import logging
from collections.abc import Callable
from typing import Any

from dss.base.errors import Indeterminate
from dss.server.core.machine import Result
from dss.server.observe.logs import log_unexpected

log = logging.getLogger("dss.raft")


class CallSink:
    """Gives each Raft request an id, and a future that receives its `(status, body)` response."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._next = 1
        self.pending: dict[int, asyncio.Future[tuple[int, Any]]] = {}
        """The future of each request that has no response yet, by id."""
        self._callbacks: dict[int, Callable[[Result], None]] = {}
        self._due: list[tuple[Callable[[Result], None], Result]] = []

    def open(
        self, on_result: Callable[[Result], None] | None = None
    ) -> tuple[int, asyncio.Future[tuple[int, Any]]]:
        """Start a request. The flush that follows its response calls `on_result`."""
        rid = self._next
        self._next += 1
        future: asyncio.Future[tuple[int, Any]] = self._loop.create_future()
        self.pending[rid] = future
        if on_result is not None:
            self._callbacks[rid] = on_result
        return rid, future

    def respond(self, request_id: int, status: int, body: Any) -> None:
        future = self.pending.pop(request_id, None)
        if future is not None and not future.done():
            future.set_result((status, body))
        if request_id in self._callbacks:
            self._due.append((self._callbacks.pop(request_id), (status, body)))

    def flush(self) -> None:
        """Run the callbacks. `respond` does not, because it is called amid a log entry."""
        due, self._due = self._due, []
        for on_result, result in due:
            try:
                on_result(result)
            except Exception as error:  # In the engine, an error would stop the node.
                log_unexpected(log, "call", error)

    def close(self, reason: str) -> None:
        """Resolve all outstanding futures with 504 `indeterminate`, at shutdown."""
        for rid in list(self.pending):
            self.respond(rid, Indeterminate.status, Indeterminate(reason).body())
        self.flush()
