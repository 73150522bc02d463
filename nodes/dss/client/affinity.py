"""Ties a client to the event loop, thread and process that connected it.

A client's futures and sockets belong to that loop. Awaiting them in another loop would hang, or
corrupt the first loop's state, so the client raises a clear error instead.

The exception is a *direct call*: a coroutine that the blocking client starts in the calling thread,
to save two thread switches. It may send requests with `Channel.call`, but it must await
`to_io_thread` before it uses asyncio or changes any of the client's state.
"""

import logging
import os
import sys
import threading
import types
from asyncio import AbstractEventLoop, get_running_loop
from collections.abc import Callable, Generator
from contextvars import Context, ContextVar, copy_context
from threading import get_ident
from typing import Final
from weakref import ref

from dss.base.errors import Invalid
from dss.client.errors import Closed
from dss.client.forks import in_child
from dss.client_common.thread_contexts import uninherited

_SDK: Final = ("dss.base", "dss.client", "dss.celery", "dss.dramatiq", "dss.otel")
MANY_CLIENTS: Final = 100
"""So many open clients suggest a leak. They use most of the usual limit of 1,024 descriptors."""

_log = logging.getLogger("dss.client")
_affinities: Final[set[ref[Affinity]]] = set()
_has_warned = False

_calling_thread: Final = uninherited(ContextVar("dss-calling-thread", default=0))
"""In the context of a direct call, the id of the thread that started the call."""


def direct_context() -> Context:
    """Return a copy of the current context, in which this thread can start a direct call."""
    context = copy_context()
    context.run(_calling_thread.set, get_ident())
    return context


def in_direct_call() -> bool:
    """Return True in a direct call that still runs in the calling thread."""
    return _calling_thread.get() == get_ident()


@types.coroutine
def to_io_thread() -> Generator[None]:
    """Move a direct call to the client's event loop. Do nothing in any other coroutine."""
    if in_direct_call():
        yield


def running_loop() -> AbstractEventLoop:
    """Return the running asyncio event loop, or raise Invalid if there is none."""
    try:
        return get_running_loop()
    except RuntimeError:
        raise Invalid(
            "no asyncio event loop runs here, and dss.client needs one: call it inside "
            "asyncio.run(…). With trio or without a loop use dss.client.sync (under trio by "
            "trio.to_thread.run_sync)"
        ) from None


def caller() -> str:
    """Return `file:line` of the innermost caller outside the SDK."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith(_SDK):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


class Affinity:
    """Records the event loop, thread and process in which a client may be used.

    Create it on the client's event loop. When this object is garbage-collected, it warns if the
    client was never closed. The objects that `client.lock()` and `client.queue()` return all refer
    to this object, so the warning cannot appear while one of them is still in use.

    Args:
        name: the client's name, for error messages.
        made_at: the `file:line` of the call that connected the client.

    Attributes:
        open: True while the client is connected.
        loop: the client's event loop.
    """

    def __init__(self, name: str, made_at: str) -> None:
        self.open = False
        self._client = f"client {name!r} of {made_at}" if name else f"the client of {made_at}"
        self.loop = running_loop()
        self._pid = os.getpid()
        self._thread = threading.current_thread().name
        self._thread_id = get_ident()
        in_child(self._forked)
        self._warn_of_many_clients()

    def _warn_of_many_clients(self) -> None:
        """Warn once of a likely leak. A running loop keeps a dropped client from `__del__`."""
        global _has_warned
        if _has_warned:
            return
        others = sum(each.open for weak in _affinities.copy() if (each := weak()))
        _affinities.add(ref(self, _affinities.discard))
        if others >= MANY_CLIENTS:
            _has_warned = True
            _log.warning(
                "%s connects while %d other clients are open in this process, each with its own "
                "connections. Connect once and reuse the client, or close each one",
                self._client, others,
            )  # fmt: skip

    def _forked(self) -> None:
        self._thread_id = 0  # in the child, the copied loop would still report that it is running

    def check(self) -> None:
        """Raise Closed unless the caller runs on the client's event loop.

        A thread runs one event loop at a time, so this compares threads instead of loops. Calling
        `get_running_loop` would cost a system call.
        """
        if get_ident() != self._thread_id or not self.loop.is_running():
            raise Closed(f"{self._client} belongs to {self._where()}")

    def is_direct_call(self) -> bool:
        """Return True in a direct call, and False on the client's event loop. Else raise Closed."""
        thread_id = get_ident()
        if thread_id == self._thread_id and self.loop.is_running():
            return False
        if thread_id != _calling_thread.get():
            self.check()
        return True

    def post(self, callback: Callable[..., object], *args: object) -> None:
        """Schedule `callback` on the client's event loop from any thread, unless it is closed."""
        try:
            self.loop.call_soon_threadsafe(callback, *args)
        except RuntimeError:
            if not self.loop.is_closed():  # it comes from a signal handler
                raise

    @property
    def ended(self) -> bool:
        """True if the client's event loop is closed, so that its connections no longer work."""
        return self.loop.is_closed() and self._pid == os.getpid()

    def _where(self) -> str:
        if self._pid != os.getpid():
            return (
                f"process {self._pid}, which forked this one ({os.getpid()}): connect again, and "
                "acquire locks again, in this process"
            )
        instead = "connect in this one, or use dss.client.sync, which works everywhere"
        if self.loop.is_closed():
            return f"an event loop that has ended (each asyncio.run makes a new one): {instead}"
        return f"the event loop of thread {self._thread!r}: {instead}"

    def __del__(self) -> None:
        if self.open and self._pid == os.getpid():
            _log.warning(
                "%s was never closed: its locks stay held until their TTL expires. Use it in "
                "`async with connect(…)`, or call `await client.aclose()` before its loop ends",
                self._client,
            )
