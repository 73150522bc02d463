"""Celery's result backend on the cache. Results are as durable as the cache's backing store."""

import json
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final, cast

from celery import states
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import TimeoutError as ResultTimeout
from celery.result import AsyncResult
from kombu.exceptions import EncodeError
from kombu.utils.encoding import bytes_to_str, ensure_bytes
from kombu.utils.functional import retry_over_time
from kombu.utils.url import maybe_sanitize_url

from dss.base.errors import Conflict
from dss.base.limits import (
    CACHE_TTL_MS_MAX,
    CACHE_TTL_MS_MIN,
    LARGE_VALUE_BYTES_MAX,
    VALUE_BYTES_MAX,
)
from dss.base.names import fitting_key
from dss.base.redaction import scrubbed
from dss.base.task_formats import CANCELLED_START
from dss.celery import ignored_options, settings_repr, worker
from dss.celery.backlog import Backlog
from dss.celery.chords import Chord
from dss.celery.outages import BACKOFF, in_main_loop, wait_out, waiter
from dss.celery.settings import DRIVER, OUTAGE, app_cluster
from dss.celery.waiters import Waiters
from dss.client import sync
from dss.client.cache import large_values
from dss.client.clock import clock_s
from dss.client_common.task_tracker import REDRIVEN_BACKOFF

ON_INTERVAL_S: Final = 1.0
"""How often a wait for results calls `on_interval`, with which Celery checks for failed parents."""

Meta = dict[str, Any]
"""A task's state, with its result or exception."""

_log = logging.getLogger("dss.client")


class _ParentFailed(Exception):
    """Ends the wait for a group. Its argument is the state of the failed task before the group."""


class Backend(KeyValueStoreBackend):  # type: ignore[misc]
    """Celery's result backend for `dss://` URLs. A bare `dss://` selects the broker's cluster.

    It reads `retry_policy` and `global_keyprefix` from `result_backend_transport_options`.
    """

    __module__ = "dss.celery"  # pickles name the public path, which every release has
    driver_type = DRIVER
    key_t = staticmethod(bytes_to_str)
    task_keyprefix = "task/"
    group_keyprefix = "group/"
    chord_keyprefix = "chord/"
    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True
    supports_failure_expires = True

    @scrubbed
    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        super().__init__(app, url=url, **options)
        settings_repr.install()
        worker.install()
        self._cluster = app_cluster(app, url)
        failure_expires = app.conf.get("result_failure_expires")
        self._failure_expires = self.prepare_expires(failure_expires)
        options = app.conf.get("result_backend_transport_options", {})
        ignored_options.check("result_backend_transport_options", options)
        policy = options.get("retry_policy", {})
        self.retry_policy: dict[str, Any] = {**KeyValueStoreBackend.retry_policy, **policy}

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(
            args, {**(kwargs or {}), "url": self.url, "expires": self.expires}
        )

    def as_uri(self, include_password: bool = False) -> str:
        """Return the backend's URL, by default without its token."""
        urls = (self.url or "dss://").split(";")
        return ";".join(urls if include_password else map(maybe_sanitize_url, urls))

    # --- the cache --------------------------------------------------------------------------

    @cached_property
    def cache(self) -> sync.Cache:
        """The cluster's cache."""
        return self._cluster.client().cache

    def cache_key(self, key: str) -> str:
        """Return the cache key for one of Celery's keys."""
        return fitting_key(self._cluster.prefix + key)

    @property
    def _result_prefix(self) -> str:
        """The part of a result's cache key before `task/`."""
        return self._cluster.prefix + self.task_keyprefix.removesuffix("task/")

    @staticmethod
    def ttl(expires: float | None) -> float | None:
        """Return the cache TTL for one of Celery's expiry settings, in which 0 means never."""
        if not expires or expires > CACHE_TTL_MS_MAX / 1_000:
            return None
        return max(expires, CACHE_TTL_MS_MIN / 1_000)

    def retrying[T](self, request: Callable[..., T], *args: Any, **options: Any) -> T:
        """Return the result of a cache request. Outside a worker, `retry_policy` applies."""
        if in_main_loop.get() and (backlog := Backlog.current()):
            return cast("T", backlog.call(partial(wait_out, request, *args, **options)))
        if waiter.get() is not None:
            return wait_out(request, *args, **options)

        def log(error: Exception, intervals: Iterator[float], retries: int) -> float:
            _log.warning("Celery's result backend is waiting for the cache: %s", error)
            return next(intervals)

        result: T = retry_over_time(request, OUTAGE, args, options, log, **self.retry_policy)
        return result

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """Return True if `result_backend_always_retry` applies to the error."""
        return isinstance(exc, OUTAGE)

    def encode(self, data: Any) -> bytes:
        """Serialize a value. If it is too large, raise the error that makes its task fail."""
        payload: bytes = ensure_bytes(super().encode(data))
        if len(payload) > LARGE_VALUE_BYTES_MAX:
            raise EncodeError(
                f"the result has {len(payload):,} bytes, and DSS stores at most "
                f"{LARGE_VALUE_BYTES_MAX:,}. Store the data elsewhere and return a reference. The "
                "result also lists the tasks that this task has sent, unless it has trail=False"
            )
        return payload

    def decode(self, payload: Any) -> Any:
        """Deserialize a value."""
        if isinstance(payload, bytes) and payload.startswith(CANCELLED_START):
            return json.loads(payload)
        return super().decode(payload)

    def get(self, key: str) -> Any:
        """Return the value of a key, or None."""
        name = self.cache_key(key)
        return self.unpack(name, self.retrying(self.cache.get, name))

    def mget(self, keys: Iterable[str]) -> list[Any]:
        """Return the value of each key, or None."""
        names = [self.cache_key(key) for key in keys]
        found = self.retrying(self.cache.get_many, names)
        return [self.unpack(name, found.get(name)) for name in names]

    def set(self, key: str, value: bytes) -> None:
        """Store a value for `result_expires`."""
        name = self.cache_key(key)
        old = self.retrying(self.cache.get, name)
        self.write(name, value, self.ttl(self.expires))
        self.discard(name, old)

    def delete(self, key: str) -> None:
        """Delete a key."""
        name = self.cache_key(key)
        value = self.retrying(self.cache.get, name)
        self.retrying(self.cache.delete, name)
        self.discard(name, value)

    def expire(self, key: str, value: float | None) -> None:
        """Set a new TTL."""
        name, ttl = self.cache_key(key), self.ttl(value)
        if large_values.is_reference(stored := self.retrying(self.cache.get, name)):
            self.retrying(self._run, large_values.touch, name, stored, ttl)
        self.retrying(self.cache.touch, name, ttl)

    def _store_result(
        self,
        task_id: str,
        result: Any,
        state: str,
        traceback: str | None = None,
        request: Any = None,
        **_: Any,
    ) -> Any:
        """Store a task's state unless the task has succeeded.

        The base class reads and then writes. This method needs one request for a new task, and
        cannot overwrite a success that a duplicate of the task stores at the same moment.
        """
        meta = self._get_result_meta(result, state, traceback, request)
        value = self.encode({**meta, "task_id": bytes_to_str(task_id)})
        key = self.cache_key(self.get_key_for_task(task_id))
        ttl = self.ttl(self._failure_expires if state == states.FAILURE else self.expires)
        value = self._pack(key, value, ttl)
        while not self.retrying(self.cache.add, key, value, ttl=ttl):
            entry = self.retrying(self.cache.entry, key)
            if entry is None:
                continue
            if entry.value == value and large_values.is_reference(value):
                break  # An attempt whose response was lost has stored it.
            old = self.unpack(key, entry.value)
            if old is not None and self.decode(old)["status"] == states.SUCCESS:
                self.discard(key, value)
                break
            with suppress(Conflict):
                self.retrying(self.cache.set, key, value, ttl=ttl, if_version=entry.version)
                self.discard(key, entry.value)
                break
        return result

    def _add_revoked(self, task_id: str, error: Exception, request: Any) -> None:
        """Store a revocation unless the task has a state. Do not wait out an outage."""
        meta = self._get_result_meta(self.prepare_exception(error), states.REVOKED, None, request)
        key = self.cache_key(self.get_key_for_task(task_id))
        self.cache.add(key, self.encode({**meta, "task_id": task_id}), ttl=self.ttl(self.expires))

    def _forget_failure(self, task_id: str) -> None:
        """Delete the failure of a dead letter that was redriven. Do not wait out an outage."""
        key = self.cache_key(self.get_key_for_task(task_id))
        value = self._unpack(key, self.cache.get(key))
        if value is not None and self.decode(value)["status"] == states.FAILURE:
            self.forget(task_id)

    # --- values of any size, by cache key ---------------------------------------------------

    def write(self, key: str, value: bytes, ttl: float | None) -> None:
        """Store a value."""
        self.retrying(self.cache.set, key, self._pack(key, value, ttl), ttl=ttl)

    def _pack(self, key: str, value: Any, ttl: float | None) -> Any:
        """Return a small value unchanged. Store a large one in chunks, and return its reference."""
        if not isinstance(value, bytes) or len(value) <= VALUE_BYTES_MAX:
            return value
        return self.retrying(self._run, large_values.store, key, value, ttl)

    def unpack(self, key: str, stored: Any) -> Any:
        """Return the value that was written, given what the key holds, or None if it is lost."""
        is_large = large_values.is_reference(stored)
        return self.retrying(self._unpack, key, stored) if is_large else stored

    def _unpack(self, key: str, stored: Any) -> Any:
        while large_values.is_reference(stored):
            if (value := self._run(large_values.load, key, stored)) is not None:
                return value
            current = self.cache.get(key)  # A writer may have replaced the value meanwhile.
            stored = None if current == stored else current
        return stored

    def discard(self, key: str, stored: Any) -> None:
        """Delete the chunks, if any, of a value that the key does not hold any more."""
        if large_values.is_reference(stored):
            self.retrying(self._run, large_values.discard, key, stored)

    def _run(self, work: Callable[..., Any], *args: Any) -> Any:
        return self._cluster.client().run(lambda client: work(client.cache, *args))

    # --- states that a worker's main process records ----------------------------------------

    def store_result(self, task_id: str, result: Any, *args: Any, **options: Any) -> Any:
        """Store a task's state. A signal handler may call this in a worker's main loop."""
        store = partial(super().store_result, task_id, result, *args, **options)
        if in_main_loop.get() and (backlog := Backlog.current()):
            backlog.write(task_id, store, *self._name_and_queue(options.get("request")))
            return result
        return store()

    def mark_as_failure(self, task_id: str, *args: Any, **options: Any) -> None:
        """Store a failure, pass it on to the task's chain or chord, and call its errbacks."""
        self._record(super().mark_as_failure, task_id, *args, **options)

    def mark_as_revoked(self, task_id: str, *args: Any, **options: Any) -> None:
        """Store that a task was revoked or has expired, and pass that on to its chord."""
        if options.get("store_result", True) or getattr(options.get("request"), "chord", None):
            self._record(super().mark_as_revoked, task_id, *args, **options)

    def _name_and_queue(self, request: Any) -> tuple[str | None, str]:
        route = getattr(request, "delivery_info", None) or {}
        queue = None if route.get("exchange") else route.get("routing_key")
        return getattr(request, "task", None), f"{self._cluster.prefix}{queue}" if queue else ""

    def _record(self, mark: Callable[..., None], task_id: str, *args: Any, **options: Any) -> None:
        """Call `mark`. In a worker's main process, but outside a task, do so in the backlog."""
        if (in_main_loop.get() or waiter.get() is None) and (backlog := Backlog.current()):
            work = partial(mark, task_id, *args, **options)
            backlog.write(task_id, work, *self._name_and_queue(options.get("request")))
        else:
            mark(task_id, *args, **options)

    # --- waiting for results ----------------------------------------------------------------

    @cached_property
    def _waiters(self) -> Waiters:
        return Waiters(self)

    def wait_for_pending(
        self,
        result: Any,
        timeout: float | None = None,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        callback: Callable[[str, Any], object] | None = None,
        propagate: bool = True,
        **_: Any,
    ) -> Any:
        """Wait for a task, and return its result or raise its exception."""
        self._ensure_not_eager()
        check = self._waiters.checker(result, on_interval, set())
        for __, meta in self.get_many([result.id], timeout, None, True, on_message, check):
            result._maybe_set_cache(meta)
            # As on Redis, a chord raises the exception of its header's task, not a ChordError.
            if meta["status"] in states.PROPAGATE_STATES and on_interval is not None:
                on_interval()
        return result.maybe_throw(propagate=propagate, callback=callback)

    def iter_native(
        self, result: Any, on_interval: Callable[[], object] | None = None, **options: Any
    ) -> Iterator[tuple[str, Any]]:
        """Yield the results of a group as they become ready.

        If an earlier task of the group's chain has failed, the group is never sent. Its tasks then
        yield that failure, where Celery's own backends would wait forever.
        """
        parent = getattr(result, "parent", None)

        def check_parents() -> None:
            earlier = parent
            while earlier is not None:
                if isinstance(earlier, AsyncResult) and earlier.state in states.PROPAGATE_STATES:
                    raise _ParentFailed(earlier._get_task_meta())
                earlier = earlier.parent
            if on_interval is not None:
                on_interval()

        finished: set[str] = set()
        check = on_interval if parent is None else check_parents
        check = self._waiters.checker(result, check, finished)
        waiting = {one.id for one in result.results}
        try:
            for task_id, meta in super().iter_native(result, on_interval=check, **options):
                waiting.discard(task_id)
                finished.add(task_id)
                yield task_id, meta
        except _ParentFailed as failed:
            yield from ((task_id, failed.args[0]) for task_id in waiting)

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = None,
        no_ack: bool = True,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        max_iterations: int | None = None,
        READY_STATES: frozenset[str] = states.READY_STATES,
    ) -> Iterator[tuple[str, Meta]]:
        """Yield each task's id and state as soon as the task is ready, without polling.

        `on_message` gets each new state that the wait observes.
        """
        deadline_s = math.inf if timeout is None else clock_s() + timeout
        ids = {self.cache_key(self.get_key_for_task(one)): one for one in task_ids}
        versions = dict.fromkeys(ids, "")
        interval_s = math.inf if on_interval is None else ON_INTERVAL_S
        interval_at_s = clock_s() + interval_s
        iterations = 0
        redriven: list[str] = []
        while versions:
            wait_s = max(0.0, min(deadline_s, interval_at_s) - clock_s())
            if redriven:  # Their failures count again once their messages have stopped waiting.
                wait_s = min(wait_s, REDRIVEN_BACKOFF.delay_s(iterations))
            outage = None
            try:
                changed = self.cache.wait_for_any(versions, wait=0 if max_iterations else wait_s)
            except OUTAGE as error:
                changed, outage = {}, error
            versions.update(dict.fromkeys(redriven, ""))
            redriven.clear()
            for key, entry in changed.items():
                try:
                    value = self._unpack(key, entry.value)
                except OUTAGE as error:
                    outage = error
                    time.sleep(BACKOFF.initial_s)
                    break
                versions[key] = entry.version
                if value is None:
                    continue
                meta = self.decode_result(value)
                if meta["status"] == states.FAILURE and self._is_outdated(ids[key], key, entry):
                    redriven.append(key)
                    continue
                if on_message is not None:
                    on_message(meta)
                if meta["status"] in READY_STATES:
                    del versions[key]
                    self._cache[ids[key]] = meta
                    yield ids[key], meta
            iterations += 1
            if not versions or iterations == max_iterations:
                return
            if clock_s() >= min(deadline_s, interval_at_s):
                interval_at_s = clock_s() + interval_s
                if on_interval is not None:
                    on_interval()
                if clock_s() >= deadline_s:
                    raise ResultTimeout("The operation timed out.") from outage

    def _is_outdated(self, task_id: str, key: str, failure: sync.Entry) -> bool:
        """Return True if a failure belongs to the run before a redrive."""
        if self._waiters.is_redriven(task_id):
            return True
        try:
            current = self.cache.entry(key)
        except OUTAGE:
            return False
        return current is None or current.version != failure.version

    # --- chords -----------------------------------------------------------------------------

    def apply_chord(self, header_result_args: tuple[Any, ...], body: Any, **_: Any) -> None:
        """Prepare a chord, before its header's tasks are sent."""
        group_id, results = header_result_args
        Chord(self, group_id).begin(results)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        """Store the number of a chord's tasks, before the last one is sent."""
        Chord(self, group_id).set_size(chord_size)

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        """Have a running chord wait for one more task."""
        Chord(self, chord_id).grow()

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        """Record a finished task of a chord. After the last one, send the chord's body."""
        if request.group and request.id:
            Chord(self, request.group).on_part_return(request, state, result)
