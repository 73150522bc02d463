"""Tracks calls to other nodes until they return, time out or lose their connection."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any, Final

import msgspec

from dss.base.errors import Indeterminate, RemoteError, Unavailable
from dss.server.common.slow_links import extension_ms
from dss.server.core.machine import DECODE_ERRORS
from dss.server.transport.wire import URGENT_METHODS, Return

PEER_CALLS_MAX: Final = 65_536
"""How many calls to other nodes may await a response at the same time."""


class _PendingCall(msgspec.Struct):
    future: asyncio.Future[bytes]
    node_id: str
    timer: asyncio.TimerHandle
    method: str
    extended_ms: float = 0
    """By how much the timeout has been prolonged."""


class PendingCalls:
    """This node's outgoing calls that await a response. Each call's future completes once.

    Args:
        stalled_s: see `Links.stalled_s`.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, stalled_s: Callable[[str], float]) -> None:
        self._stalled_s = stalled_s
        self._loop = loop
        self._pending: dict[int, _PendingCall] = {}
        self._next_id = 1

    def __len__(self) -> int:
        return len(self._pending)

    def refused(self, reason: str, retry_after_ms: int | None = None) -> asyncio.Future[bytes]:
        """Return a future that has failed with Unavailable, for a call that was not sent."""
        future: asyncio.Future[bytes] = self._loop.create_future()
        future.set_exception(Unavailable(reason, retry_after_ms=retry_after_ms))
        return future

    def open(self, node_id: str, method: str, timeout_ms: int) -> tuple[int, asyncio.Future[bytes]]:
        """Register an outgoing RPC and start its timeout. Return its id and its response future.

        If too many calls are pending, the id is 0, the future has already failed, and the caller
        must not send the request.
        """
        if len(self._pending) >= PEER_CALLS_MAX:
            return 0, self.refused("too many pending calls to other nodes", retry_after_ms=100)
        call_id = -self._next_id if method in URGENT_METHODS else self._next_id
        self._next_id += 1
        timer = self._loop.call_later(timeout_ms / 1000, self._timed_out, call_id, timeout_ms)
        future: asyncio.Future[bytes] = self._loop.create_future()
        self._pending[call_id] = _PendingCall(future, node_id, timer, method)
        return call_id, future

    def on_return(self, node_id: str, message: Return) -> None:
        call = self._pending.get(message.call_id)
        if call is None or call.node_id != node_id:
            return
        del self._pending[message.call_id]
        call.timer.cancel()
        future = call.future
        if future.done():
            return
        if message.status == 200:
            future.set_result(message.body)
            return
        with contextlib.suppress(*DECODE_ERRORS):
            body = msgspec.msgpack.decode(message.body, type=dict[str, Any])
            future.set_exception(RemoteError(message.status, body))
            return
        future.set_exception(Indeterminate(f"{node_id} sent an undecodable response"))

    def on_link_lost(self, node_id: str, reason: str) -> None:
        """Fail all pending calls to `node_id` with Indeterminate, because its link broke."""
        for call_id in [at for at, call in self._pending.items() if call.node_id == node_id]:
            call = self._pending.pop(call_id)
            _fail(call, f"the link to {node_id} broke during {call.method}: {reason}")

    def stop(self) -> None:
        calls, self._pending = self._pending, {}
        for call in calls.values():
            _fail(call, f"this node shut down during a call to {call.node_id}")

    def _timed_out(self, call_id: int, timeout_ms: int) -> None:
        call = self._pending[call_id]
        left_ms = extension_ms(call.extended_ms, 1_000 * self._stalled_s(call.node_id), timeout_ms)
        call.extended_ms += left_ms
        if left_ms >= 1 and call.method not in URGENT_METHODS and not call.future.done():
            call.timer = self._loop.call_later(left_ms / 1000, self._timed_out, call_id, timeout_ms)
            return
        del self._pending[call_id]
        if not call.future.done():
            error = Indeterminate(f"{call.node_id} did not answer {call.method} in time")
            call.future.set_exception(error)


def _fail(call: _PendingCall, reason: str) -> None:
    call.timer.cancel()
    if not call.future.done():
        call.future.set_exception(Indeterminate(reason))
        call.future.exception()  # mark as retrieved: the future may have no waiter
