"""Dramatiq's result backend and rate limiter backend, on the cache."""

import logging
import secrets
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final

import msgspec
from dramatiq.encoder import Encoder
from dramatiq.rate_limits import RateLimiterBackend
from dramatiq.results.backend import DEFAULT_TIMEOUT, Missing, ResultBackend
from dramatiq.results.errors import ResultFailure, ResultMissing, ResultTimeout
from dramatiq.worker import WorkerThread

from dss.base.backoff import Backoff
from dss.base.errors import Conflict, DssError, Indeterminate, TooLarge
from dss.base.limits import CACHE_TTL_MS_MAX, CACHE_TTL_MS_MIN, VALUE_BYTES_MAX
from dss.base.names import fitting_key
from dss.base.task_formats import dramatiq_result_key
from dss.client import sync
from dss.client.cache import large_values
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE
from dss.client.queues.task_logs import log_task
from dss.client.queues.task_status import TaskStatus
from dss.client.sync.task_tracker import REDRIVEN_BACKOFF
from dss.dramatiq import activity
from dss.dramatiq.broker import prefix_of, trackers_of

RETRY_S: Final = 5.0
"""How long a call is retried during an outage. A worker thread waits until the outage ends, or
Dramatiq would drop the result, or never free a limiter's slot.
"""
OUTAGE_BACKOFF: Final = Backoff(0.1, 5.0, jitter=True)
CONFLICT_BACKOFF: Final = Backoff(0.002, 0.1, jitter=True)
CHECK_S: Final = 0.5
"""How often a wait for a result checks whether its message has ended."""
WRITE_IDS_MAX: Final = 64
"""How many of its latest writes a counter remembers, for a writer whose response was lost."""


_log = logging.getLogger("dss.client")


class TaskGone(ResultTimeout, ResultFailure):
    """A blocking `get_result` raises this for a message that has ended without a result.

    The message was cancelled, expired or deleted, or is a dead letter. The exception is both
    Dramatiq's `ResultTimeout` and its `ResultFailure`.

    Attributes:
        status: the `TaskStatus` of that message, which may be an earlier step of its pipeline.
    """

    __module__ = "dss.dramatiq"
    status: TaskStatus


def _gone(message: Any, ended_id: str, status: TaskStatus) -> TaskGone:
    task = f"{message.actor_name} {message.message_id}"
    if ended_id != message.message_id:
        task = f"{ended_id}, an earlier step of the pipeline of {task},"
    text = f"task {task} has ended without a result: its state is {status.state}"
    error = TaskGone(text)  # type: ignore[no-untyped-call]
    error.status = status
    has_failed = status.state == "failed"
    error.orig_exc_type = (has_failed and status.error_type) or ""
    error.orig_exc_msg = (has_failed and status.error) or ""
    return error


class _WriteForgotten(Indeterminate):
    """A counter has had too many writes to tell whether it includes an unconfirmed one."""


def _retrying[T](request: Callable[[], T]) -> T:
    """Return the result of an idempotent request, and retry it during an outage."""
    in_worker = isinstance(threading.current_thread(), WorkerThread)
    deadline_s, retries = clock_s() + RETRY_S, count()
    while True:
        try:
            return request()
        except (Indeterminate, *RETRYABLE) as error:
            if isinstance(error, _WriteForgotten) or (not in_worker and clock_s() >= deadline_s):
                raise
            if (message := activity.current_message()) is None:
                _log.warning("Dramatiq is waiting for the cache: %s", error)
            else:
                text = "%s: Dramatiq is waiting for the cache: %s"
                log_task(_log, logging.WARNING, message.label, text, error)
        time.sleep(OUTAGE_BACKOFF.delay_s(next(retries)))


def _ttl_s(ttl_ms: float) -> float:
    return min(max(ttl_ms, CACHE_TTL_MS_MIN), CACHE_TTL_MS_MAX) / 1_000


class DssResultBackend(ResultBackend):
    """Stores the results of actors in the cache. Pass it to Dramatiq's `Results` middleware.

    Args:
        client: a client from `dss.client.sync`; default: `sync.connect()`.
        namespace: the first segment of the cache keys.
        encoder: the encoder of the results; default: that of Dramatiq's messages.
    """

    def __init__(
        self,
        client: sync.Client | None = None,
        *,
        namespace: str = "dramatiq",
        encoder: Encoder | None = None,
    ) -> None:
        super().__init__(namespace=namespace, encoder=encoder)
        self._prefix = prefix_of(namespace)
        self.client = client or sync.connect(name="dramatiq")

    def build_message_key(self, message: Any) -> str:
        """Return the cache key of a message's result. A redrive to another queue keeps it."""
        return dramatiq_result_key(self._prefix, message.actor_name, message.message_id)

    def get_result(self, message: Any, *, block: bool = False, timeout: int | None = None) -> Any:
        """Return a message's result. With `block`, wait up to `timeout` ms.

        Raises:
            TaskGone: with `block`, the message has ended without a result.
        """
        key = self.build_message_key(message)
        if block:
            wait_s = max(0, DEFAULT_TIMEOUT if timeout is None else timeout) / 1_000
            result = self._wait(message, key, clock_s() + wait_s)
        else:
            result = self._get(key)
        if result is Missing:
            raise ResultTimeout(message) if block else ResultMissing(message)
        return self.unwrap_result(result)  # type: ignore[no-untyped-call]

    def _wait(self, message: Any, key: str, deadline_s: float) -> Any:
        """Return the stored result, or `Missing` at the deadline."""
        for polls in count():
            left_s = max(0.0, deadline_s - clock_s())
            try:
                entry = self.client.cache.wait_for(key, wait=min(left_s, CHECK_S))
            except (Indeterminate, *RETRYABLE):
                if left_s <= CHECK_S:
                    raise
                time.sleep(OUTAGE_BACKOFF.initial_s)
                continue
            is_last = clock_s() >= deadline_s
            if entry is not None:
                result = self._decode(key, entry)
                if not (self._is_failure(result) and self._is_outdated(message, key, entry)):
                    return result
                time.sleep(min(left_s, REDRIVEN_BACKOFF.delay_s(polls)))
            elif (end := self._find_end(message, is_last)) is not None:
                if (result := self._get(key)) is Missing:
                    raise _gone(message, *end)
                return result
            if is_last:
                break
        return Missing

    @staticmethod
    def _find_end(message: Any, is_last: bool) -> tuple[str, TaskStatus] | None:
        """Return the id and status of the message, or of an earlier step, if it has ended."""
        for tracker, queue in trackers_of(message):
            task_id = message.message_id
            for step_id, step_queue in [*tracker.earlier_steps(task_id), (task_id, queue)]:
                found = tracker.find_end([step_id], [step_queue], is_last=is_last)
                if found is not None:
                    return found
                if tracker.is_pending(step_id):  # The later steps are not sent yet.
                    break
        return None

    def _is_outdated(self, message: Any, key: str, failure: sync.Entry) -> bool:
        """Return True if a failure belongs to the run before a redrive."""
        for tracker, queue in trackers_of(message):
            if tracker.is_redriven(message.message_id, [queue]):
                return True
        try:
            current = self.client.cache.entry(key)
        except (Indeterminate, *RETRYABLE):
            return False
        return current is None or current.version != failure.version

    def _is_failure(self, result: Any) -> bool:
        try:
            self.unwrap_result(result)  # type: ignore[no-untyped-call]
        except ResultFailure:
            return True
        return False

    def _forget(self, message: Any) -> None:
        """Delete the result of an earlier run. An outage must not keep the actor from running."""
        with suppress(DssError):
            self.client.cache.delete(self.build_message_key(message))

    def store_result(self, message: Any, result: Any, ttl: int) -> None:
        """Store a result for `ttl` ms. If it is too large, store that error and raise it."""
        try:
            super().store_result(message, result, ttl)
        except TooLarge as error:
            self.store_exception(message, error, ttl)
            raise

    def _get(self, message_key: str) -> Any:
        return self._decode(message_key, _retrying(partial(self.client.cache.entry, message_key)))

    def _decode(self, key: str, entry: sync.Entry | None) -> Any:
        data = None if entry is None else entry.value
        if large_values.is_reference(data):
            data = self._run(large_values.load, key, data)
        return Missing if data is None else self.encoder.decode(data)

    def _store(self, message_key: str, result: Any, ttl: int) -> None:
        data = self.encoder.encode(result)
        if len(data) > VALUE_BYTES_MAX:
            data = self._run(large_values.store, message_key, data, _ttl_s(ttl))
        _retrying(partial(self.client.cache.set, message_key, data, ttl=_ttl_s(ttl)))

    def _run(self, work: Callable[..., Any], *args: Any) -> Any:
        return _retrying(lambda: self.client.run(lambda client: work(client.cache, *args)))


class _Counter(msgspec.Struct):
    """The stored form of a counter. A barrier that counted one party twice would open early."""

    value: int = 0
    writes: int = 0
    write_ids: list[str] = []


class DssRateLimiterBackend(RateLimiterBackend):
    """Keeps the counters of Dramatiq's rate limiters and barriers in the cache.

    Args:
        client: a client from `dss.client.sync`; default: `sync.connect()`.
        namespace: the first segment of the cache keys.
    """

    def __init__(self, client: sync.Client | None = None, *, namespace: str = "dramatiq") -> None:
        self._prefix = f"{prefix_of(namespace)}limits/"
        self.client = client or sync.connect(name="dramatiq")

    def add(self, key: str, value: int, ttl: int) -> bool:
        """Create a counter, and return False if it exists."""
        return self._change(key, value, ttl, lambda counter: not counter.writes) is not None

    def incr(self, key: str, amount: int, maximum: int, ttl: int) -> bool:
        """Add to a counter, unless it would exceed `maximum`."""
        return self._change(key, amount, ttl, lambda c: c.value + amount <= maximum) is not None

    def decr(self, key: str, amount: int, minimum: int, ttl: int) -> bool:
        """Subtract from a counter, unless it would fall below `minimum`."""
        return self._change(key, -amount, ttl, lambda c: c.value - amount >= minimum) is not None

    def incr_and_sum(
        self, key: str, keys: Callable[[], list[str]], amount: int, maximum: int, ttl: int
    ) -> bool:
        """Add to a counter, unless the sum of the counters `keys()` would exceed `maximum`."""

        def headroom() -> int:
            others = [self._key(other) for other in keys() if other != key]
            found = _retrying(partial(self.client.cache.get_many, others))
            return maximum - sum(msgspec.convert(one, _Counter).value for one in found.values())

        limit = headroom()
        value = self._change(key, amount, ttl, lambda counter: counter.value + amount <= limit)
        # The cache has no transactions. Of two callers that add to different keys, at least one
        # sees the other's write in this second read.
        if value is not None and value > headroom():
            self.decr(key, amount, 0, ttl)
            return False
        return value is not None

    def wait(self, key: str, timeout: int | None) -> bool:
        """Wait up to `timeout` ms for `wait_notify`, and return False if it was not called."""
        wait_s = None if timeout is None else timeout / 1_000
        return self.client.cache.wait_for(self._key(key), wait=wait_s) is not None

    def wait_notify(self, key: str, ttl: int) -> None:
        """End the current waits for a key, and those of the next `ttl` ms."""
        _retrying(partial(self.client.cache.set, self._key(key), True, ttl=_ttl_s(ttl)))

    def _key(self, key: str) -> str:
        return fitting_key(self._prefix + key)

    def _change(
        self, name: str, amount: int, ttl_ms: int, is_allowed: Callable[[_Counter], bool]
    ) -> int | None:
        """Add to a counter at most once. Return its new value, or None if that is not allowed."""
        key, write_id, conflicts = self._key(name), secrets.token_urlsafe(6), count()
        unconfirmed: _Counter | None = None

        def compare_and_swap() -> int | None:
            nonlocal unconfirmed
            while True:
                entry = self.client.cache.entry(key)
                old = _Counter() if entry is None else msgspec.convert(entry.value, _Counter)
                if unconfirmed and write_id in old.write_ids:
                    return unconfirmed.value
                if unconfirmed and old.writes >= unconfirmed.writes + WRITE_IDS_MAX:
                    raise _WriteForgotten(f"a node failed, and {key!r} may have counted this call")
                if unconfirmed and old.writes >= unconfirmed.writes:
                    unconfirmed = None  # Another client's write has taken its place.
                if not is_allowed(old):
                    return None
                write_ids = [*old.write_ids, write_id][-WRITE_IDS_MAX:]
                new = _Counter(old.value + amount, old.writes + 1, write_ids)
                try:
                    if self._replace(key, entry, new, _ttl_s(ttl_ms)):
                        return new.value
                except Indeterminate:
                    unconfirmed = new
                    raise
                time.sleep(CONFLICT_BACKOFF.delay_s(next(conflicts)))

        return _retrying(compare_and_swap)

    def _replace(self, key: str, old: sync.Entry | None, new: _Counter, ttl_s: float) -> bool:
        if old is None:
            return self.client.cache.add(key, new, ttl=ttl_s)
        with suppress(Conflict):
            self.client.cache.set(key, new, ttl=ttl_s, if_version=old.version)
            return True
        return False
