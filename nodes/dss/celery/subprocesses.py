"""Stops the subprocesses of a task in Celery's prefork pool.

Celery signals only the pool's child. The child is therefore suspended first, then its task's
subprocesses are stopped in a thread, and then Celery's signal follows. A running child would go on
to its next step, release its locks, or kill a subprocess that is cleaning up. A dead one would
break the pipes to which the cleanup writes.

Each task has its own mark (dss/client_common/processes/linux.py), so the daemons of finished tasks
are spared.
"""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from billiard.einfo import ExceptionWithTraceback
from celery.exceptions import Retry, SoftTimeLimitExceeded, Terminated, WorkerLostError
from celery.worker import state

from dss.client.queues.error_groups import leaves_of
from dss.client_common.processes.linux import can_mark, new_mark
from dss.client_common.processes.tasks import Subprocesses
from dss.client_common.processes.trees import GRACE_S, POLL_S, ProcessTree, send_signal

_KILL: Final = getattr(signal, "SIGKILL", signal.SIGTERM)

_marks: Final[WeakKeyDictionary[Any, int]] = WeakKeyDictionary()
"""The mark of each request that has entered the pool."""
_stopped: Final[WeakKeyDictionary[Any, Future[None]]] = WeakKeyDictionary()
"""By request, the latest stop of its subprocesses."""
_stops: Final[dict[int, threading.Thread]] = {}
"""By the pid of a child, the latest thread that stops its task's subprocesses."""


def install(pool: Any) -> None:
    """Cover `revoke(terminate=True)` and a cold shutdown, which both call `terminate_job`."""
    terminate = pool.terminate_job

    def terminate_job(pid: int, number: int | None = None) -> None:
        # Another signal, such as that of the soft time limit, need not end the task.
        request = _request_in(pid) if number in (None, signal.SIGTERM, _KILL) else None
        # A cold shutdown asks for each task in turn, so they share a recent listing.
        if request is not None and _tree_of(request).find(age_s=POLL_S):
            _stop(request, then=partial(terminate, pid, number))
        else:
            terminate(pid, number)

    pool.terminate_job = terminate_job


def assign_mark(request: Any) -> int:
    """Return the mark that the child must carry while it runs a task."""
    mark = new_mark()
    if request is not None:
        _marks[request] = mark
    return mark


def suspend(pid: int, has_returned: Callable[[], object]) -> bool:
    """Suspend a child for `kill_child`. Return False instead if its task's function has ended."""
    if has_returned():
        return False
    if hasattr(os, "fork"):
        send_signal(pid, signal.SIGSTOP)
        if has_returned():  # It was still running during the first check.
            send_signal(pid, signal.SIGCONT)
            return False
    return True


def kill_child(pool: Any, request: Any) -> None:
    """Start to stop a task's subprocesses, and then to kill its child in a billiard pool."""
    _stop(request, then=partial(pool.terminate_job, request.worker_pid, _KILL))


def stop_at_time_limit(child: Any, is_stopping: Callable[[], bool]) -> Iterator[float]:
    """Stop the subprocesses of a child's task. Yield delays until its hard limit can be enforced.

    The child stays suspended until billiard has sent its SIGTERM.
    """
    request = _request_in(child.pid)
    if request is None or not _tree_of(request).find():
        return
    terminate, has_stopped, is_enforced = child.terminate, threading.Event(), threading.Event()

    def terminate_and_continue() -> None:
        terminate()
        is_enforced.set()

    def wait_for_billiard() -> None:
        has_stopped.set()
        if not is_enforced.wait(GRACE_S):  # A shutdown has ended the pool's timer.
            send_signal(child.pid, _KILL)

    child.terminate = terminate_and_continue
    _stop(request, then=wait_for_billiard)
    while not has_stopped.wait(None if is_stopping() else 0):
        yield POLL_S


def stop_if_lost(request: Any, on_error: Callable[..., Any], failure: Any, **options: Any) -> None:
    """Handle a task's error. If its child has died, first start to stop its subprocesses."""
    is_lost = isinstance(error_of(failure), WorkerLostError | Terminated)
    if is_lost and request is not None and request.worker_pid and _tree_of(request).find():
        _stop(request, then=None)
    on_error(failure, **options)


def stop_after_soft_limit(mark: int, outcome: Any) -> None:
    """In a child, stop the subprocesses of a task that its soft time limit has failed."""
    if not (isinstance(outcome, tuple) and outcome[0]):
        return
    error = error_of(outcome[1])
    cause = error.exc if isinstance(error, Retry) else getattr(error, "__context__", None)
    raised = [one for one in (error, cause) if isinstance(one, BaseException)]
    if any(isinstance(leaf, SoftTimeLimitExceeded) for one in raised for leaf in leaves_of(one)):
        Subprocesses(mark=mark).stop()  # The child goes on, so its pools are spared.


def after_stop(request: Any, then: Callable[[], object]) -> None:
    """Call `then` now, or once the task's subprocesses have ended if they are being stopped."""
    if _stopped and (stopped := _stopped.get(request)) is not None:
        stopped.add_done_callback(lambda _: then())
    else:
        then()


def join() -> None:
    """Wait for the stops in progress, so that no message is requeued before they have ended."""
    for thread in list(_stops.values()):
        thread.join()


def error_of(failure: Any) -> Any:
    """Return the exception of an `ExceptionInfo`, or any other value unchanged."""
    error = getattr(failure, "exception", failure)
    return error.exc if isinstance(error, ExceptionWithTraceback) else error


def _request_in(pid: int) -> Any:
    requests = list(state.active_requests)
    return next((one for one in requests if one.worker_pid == pid and one in _marks), None)


def _tree_of(request: Any) -> ProcessTree:
    if can_mark():
        return ProcessTree.marked(_marks[request], spared=[request.worker_pid])
    return ProcessTree.below(request.worker_pid)


def _stop(request: Any, then: Callable[[], object] | None) -> None:
    """Stop a task's subprocesses in a thread, and hold its acknowledgement until they have ended.

    Args:
        then: signals the child, which is suspended until then. None if the child has died.
    """
    pid, message = request.worker_pid, request.message
    if not hasattr(os, "fork"):  # On Windows, billiard kills the child's descendants itself.
        if then is not None:
            then()
        return
    earlier = _stops.get(pid)
    for other, thread in list(_stops.items()):
        if not thread.is_alive():
            _stops.pop(other, None)
    stopped: Future[None] = Future()
    _stopped[request] = stopped

    def work() -> None:
        try:
            if earlier is not None:
                earlier.join()
            _tree_of(request).stop()
            if then is not None:
                then()
        finally:
            if then is not None:
                send_signal(pid, signal.SIGCONT)
            stopped.set_result(None)

    def hold(settle: Callable[..., None], *args: Any) -> None:
        stopped.add_done_callback(lambda _: settle(*args))

    if hasattr(message, "delivery"):  # Other brokers' channels are not thread-safe.
        request._on_ack = partial(hold, message.ack_log_error)
        request._on_reject = partial(hold, message.reject_log_error)
    if then is not None:
        send_signal(pid, signal.SIGSTOP)
    thread = threading.Thread(target=work, name="dss-celery-stop", daemon=False)
    thread.start()
    _stops[pid] = thread
