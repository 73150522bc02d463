"""Tracks the actors that a Dramatiq worker runs, and interrupts the one that a user cancels.

Like Dramatiq's time limit, a cancellation raises an exception in the actor's thread. It must not
arrive in Dramatiq's own code or in the thread's next message, so each actor's function is wrapped.
"""

import threading
from collections.abc import Callable
from functools import update_wrapper
from typing import Any, Final

from dramatiq.middleware import Interrupt, SkipMessage, raise_thread_exception

from dss.base.heartbeats import Outcome
from dss.base.task_formats import CANCELLED_REASON
from dss.client.clock import clock_s
from dss.client.queues.consumer import reason_of
from dss.client.queues.heartbeat import Running
from dss.client.sync.concurrency import _gevent
from dss.client.worker.progress import progress_sink
from dss.client_common.processes.tasks import Subprocesses
from dss.dramatiq.consumer import Received


class Cancelled(Interrupt):
    """Raised in an actor whose message a user has cancelled."""


class _Attempt:
    is_in_actor = False
    is_cancelled = False
    progress_json = ""

    def __init__(self, message: Received) -> None:
        self.message = message
        self.began_s = clock_s()
        self.thread = threading.get_ident()
        self.greenlet = (gevent := _gevent()) and gevent.getcurrent()

    def call(self, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Run the actor. If it is cancelled, fail its message in a way that prevents retries."""
        subprocesses = Subprocesses()
        outer_sink = progress_sink.set(self._report)
        try:
            try:
                self.is_in_actor = True
                return subprocesses.call(function, *args, **kwargs)
            finally:
                self.is_in_actor = False
                if self.is_cancelled and self.greenlet is None:
                    with self._raising:  # An exception that is on its way arrives here.
                        pass
        except BaseException as error:
            if not self.is_cancelled:
                raise
            if subprocesses.may_exist:
                subprocesses.stop()
            self.message.is_cancelled = True
            self.message.fail()
            raise SkipMessage(CANCELLED_REASON) from error
        finally:
            progress_sink.reset(outer_sink)

    def _report(self, progress_json: str) -> None:
        self.progress_json = progress_json
        self.message.consumer.heartbeats.hurry()

    def interrupt(self) -> bool:
        self._raising = threading.Lock()
        with self._raising:
            self.is_cancelled = True  # Set before the check, so that `call` waits for the lock.
            if not self.is_in_actor:
                self.is_cancelled = False
            elif self.greenlet is None:
                raise_thread_exception(self.thread, Cancelled)
            else:
                self.greenlet.parent.loop.run_callback_threadsafe(self._throw)
        return self.is_cancelled

    def _throw(self) -> None:
        if self.is_in_actor:
            self.greenlet.throw(Cancelled)


_attempts: Final[dict[int, _Attempt]] = {}
"""The attempt of each busy worker thread, by `threading.get_ident()`."""


def begin(message: Received, actor: Any) -> None:
    """Record that this thread is about to call the actor."""
    if type(actor.fn) is not _Interruptible:
        actor.fn = _Interruptible(actor.fn)
    attempt = _Attempt(message)
    _attempts[attempt.thread] = attempt


class _Interruptible:
    """Stands in for an actor's function, and has the same attributes."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.__wrapped__ = function
        update_wrapper(self, function, updated=())

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("__wrapped__"), name)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        attempt = _attempts.get(threading.get_ident())
        if attempt is None or attempt.is_in_actor:  # The application calls the actor directly.
            return self.__wrapped__(*args, **kwargs)
        return attempt.call(self.__wrapped__, args, kwargs)


def finish(message: Received) -> None:
    """Count this thread's attempt, once the middleware has decided on a retry."""
    if (attempt := _attempts.pop(threading.get_ident(), None)) is None:
        return
    outcome: Outcome = "succeeded"
    reason = "" if message._exception is None else reason_of(message._exception)
    if message.is_cancelled:
        outcome, reason = "cancelled", ""
    elif message.snooze:
        outcome, reason = "snoozed", str(message.snooze)
    elif message.retried or message.redelivery:
        outcome = "retried"
    elif message.failed or reason:
        outcome, reason = "failed", reason or message.rejection
    message.consumer.heartbeats.finish(
        message.actor_name, message.message_id, attempt.began_s, outcome, reason
    )


def current_message() -> Received | None:
    """Return the message that this thread is processing."""
    attempt = _attempts.get(threading.get_ident())
    return None if attempt is None else attempt.message


def running(heartbeats: object) -> list[Running]:
    """Return the attempts in the queue of `heartbeats`."""
    return [
        Running(
            one.message.received, one.began_s, one.interrupt, one.message.actor_name,
            one.message.message_id, one.is_cancelled, progress_json=one.progress_json,
        )
        for one in _attempts.copy().values()
        if one.message.consumer.heartbeats is heartbeats
    ]  # fmt: skip
