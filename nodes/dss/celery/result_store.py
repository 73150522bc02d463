"""Stores the keys and values of Celery's result backend in the cache."""

import json
import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, cast

from celery import states
from celery.backends.base import KeyValueStoreBackend
from kombu.exceptions import EncodeError
from kombu.utils.encoding import bytes_to_str, ensure_bytes
from kombu.utils.functional import retry_over_time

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
from dss.celery import ignored_options
from dss.celery.backlog import Backlog
from dss.celery.outages import in_main_loop, wait_out, waiter
from dss.celery.settings import OUTAGE, app_cluster
from dss.client import sync
from dss.client.cache import large_values

_log = logging.getLogger("dss.client")


class ResultStore(KeyValueStoreBackend):  # type: ignore[misc]
    """The reads and writes of `Backend`, which chords and the broker's sends use too."""

    key_t = staticmethod(bytes_to_str)
    task_keyprefix = "task/"
    group_keyprefix = "group/"
    chord_keyprefix = "chord/"

    @scrubbed
    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        super().__init__(app, url=url, **options)
        self._cluster = app_cluster(app, url)
        failure_expires = app.conf.get("result_failure_expires")
        self._failure_expires = self.prepare_expires(failure_expires)
        options = app.conf.get("result_backend_transport_options", {})
        ignored_options.check("result_backend_transport_options", options)
        policy = options.get("retry_policy", {})
        self.retry_policy: dict[str, Any] = {**KeyValueStoreBackend.retry_policy, **policy}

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
