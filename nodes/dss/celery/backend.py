"""Celery's result backend on the cache. Results are as durable as the cache's backing store."""

import math
import time
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property, partial
from typing import Any, Final

from celery import states
from celery.exceptions import TimeoutError as ResultTimeout
from celery.result import AsyncResult
from kombu.utils.url import maybe_sanitize_url

from dss.base.redaction import scrubbed
from dss.celery import settings_repr, worker
from dss.celery.backlog import Backlog
from dss.celery.chords import Chord
from dss.celery.outages import BACKOFF, in_main_loop, waiter
from dss.celery.result_store import ResultStore
from dss.celery.settings import DRIVER, OUTAGE
from dss.celery.waiters import Waiters
from dss.client import sync
from dss.client.clock import clock_s
from dss.client.sync.task_tracker import REDRIVEN_BACKOFF

ON_INTERVAL_S: Final = 1.0
"""How often a wait for results calls `on_interval`, with which Celery checks for failed parents."""

Meta = dict[str, Any]
"""A task's state, with its result or exception."""


class _ParentFailed(Exception):
    """Ends the wait for a group. Its argument is the state of the failed task before the group."""


class Backend(ResultStore):
    """Celery's result backend for `dss://` URLs. A bare `dss://` selects the broker's cluster.

    It reads `retry_policy` and `global_keyprefix` from `result_backend_transport_options`.
    """

    __module__ = "dss.celery"  # pickles name the public path, which every release has
    driver_type = DRIVER
    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True
    supports_failure_expires = True

    @scrubbed
    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        settings_repr.install()
        super().__init__(app, url=url, **options)
        worker.install()

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(
            args, {**(kwargs or {}), "url": self.url, "expires": self.expires}
        )

    def as_uri(self, include_password: bool = False) -> str:
        """Return the backend's URL, by default without its token."""
        urls = (self.url or "dss://").split(";")
        return ";".join(urls if include_password else map(maybe_sanitize_url, urls))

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

    def _get_task_meta_for(self, task_id: str) -> Meta:
        meta: Meta = super()._get_task_meta_for(task_id)
        if self._waiters.is_superseded(task_id, meta):
            return {"status": states.PENDING, "result": None}
        return meta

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
        check = self._waiters.checker(result, on_interval, set(), timeout)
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
        check = self._waiters.checker(result, check, finished, options.get("timeout"))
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
            if redriven:  # Their outcomes count again once their messages have stopped waiting.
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
                if self._waiters.is_superseded(ids[key], meta) or (
                    meta["status"] == states.FAILURE and self._is_outdated(ids[key], key, entry)
                ):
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
            is_last = clock_s() >= deadline_s
            if is_last or clock_s() >= interval_at_s:
                interval_at_s = clock_s() + interval_s
                if on_interval is not None:
                    on_interval()
                if is_last:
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
