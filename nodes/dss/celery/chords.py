"""Chords: sending a body task once all tasks of a header group have finished.

A task can finish twice, and a worker can die between any two requests, so a plain counter would
send the body too early or never. Instead, a finished task takes a slot number from a counter, and
writes its result to that slot. Once the counter has reached the chord's size, each finishing task
reads all slots and counts the distinct tasks in them. A duplicate only fills an extra slot, and a
crash only leaves one empty. Every task reads after it has written, so the last writer sees the
complete chord.

Several tasks may see it. The cache's single-flight loading lets one of them send the body, and the
loaded value then marks the chord as finished. If an outage outlasts the load lease, another task
sends the body too, and the queue drops that duplicate.
"""

import itertools
import logging
import math
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from celery import states
from celery.canvas import maybe_signature
from celery.exceptions import ChordError
from celery.exceptions import TimeoutError as ResultTimeout
from celery.result import GroupResult, allow_join_result, result_from_tuple

from dss.celery.keys import inheritable_key, set_default_key
from dss.celery.outages import bound
from dss.celery.publisher import dedup_scope
from dss.celery.result_store import ResultStore
from dss.celery.settings import OUTAGE
from dss.client.cache.large_values import is_reference
from dss.client.queues.task_logs import TaskLabel, log_task

UNFINISHED_S: Final = 7 * 86_400
"""The shortest time for which the state of an unfinished chord is kept. A slot's TTL is not
renewed, so it must cover the whole chord even if `result_expires` is short.
"""
FINISHED_S: Final = 3_600
"""How long a chord is marked as finished, for tasks that saw it complete at the same time."""
SEND_S: Final = 60
"""How long sending the body may take before another task of the chord takes over."""

_log = logging.getLogger("dss.client")


class _Part(NamedTuple):
    """The content of a slot."""

    position: int | None
    task_id: str
    state: str
    result: Any


class Chord:
    """The state of one chord in the cache."""

    def __init__(self, backend: ResultStore, group_id: str) -> None:
        self._backend = backend
        self._cache = backend.cache
        self._group_id = group_id
        self._references: dict[str, bytes] = {}
        """The large values that were read, whose chunks are deleted with the chord."""
        self._ttl = backend.ttl(backend.chord_expires and max(backend.chord_expires, UNFINISHED_S))
        self._counter, self._size, self._added, self._nested, self._finished = map(
            self._key, ("counter", "size", "added", "nested", "finished")
        )

    def _key(self, name: str | int) -> str:
        return self._backend.cache_key(self._backend.get_key_for_chord(self._group_id, f"/{name}"))

    def begin(self, results: Iterable[Any]) -> None:
        """Prepare the chord. `results` are those of its header's tasks."""
        backend = self._backend
        backend.retrying(self._cache.delete, self._finished)  # A frozen chord can run again.
        # The slots are flat, so the structure of nested groups is stored separately. A header that
        # is a generator must not be consumed here.
        if type(results) is list and any(isinstance(one, GroupResult) for one in results):
            value = backend.encode(backend.app.GroupResult(self._group_id, results).as_tuple())
            backend.write(self._nested, value, self._ttl)

    def set_size(self, size: int) -> None:
        """Store the number of tasks in the header."""
        self._backend.retrying(self._cache.set, self._size, size, ttl=self._ttl)

    def grow(self) -> None:
        """Count one more task."""
        # Counting twice would hang the chord, so only a write without effect waits out an outage.
        self._backend.retrying(self._cache.incr, self._added, 0, ttl=self._ttl)
        self._cache.incr(self._added, ttl=self._ttl)

    def on_part_return(self, request: Any, state: str, result: Any) -> None:
        """Record a finished task, and finish the chord if no task is missing."""
        backend, retrying = self._backend, self._backend.retrying
        part = [request.group_index, request.id, state, backend.encode_result(result, state)]
        value = backend.encode(part)
        if key := inheritable_key(request):  # Older workers cannot read a slot with more fields.
            retrying(self._cache.set, self._key(f"key/{request.id}"), key, ttl=self._ttl)
        slot = retrying(self._cache.incr, self._counter, ttl=self._ttl)
        backend.write(self._key(slot), value, self._ttl)

        found = retrying(self._cache.get_many, [self._counter, self._size])
        if self._size not in found or int(found.get(self._counter, 0)) < found[self._size]:
            return
        slots = [self._key(slot) for slot in range(1, int(found.get(self._counter, 0)) + 1)]
        if len(slots) < found[self._size] + self._added_count():
            return
        parts = self._read(slots)
        # A task adds to the chord before it finishes, so this count must be read after the slots.
        if len(parts) >= found[self._size] + self._added_count():
            names = list({self._key(f"key/{one.task_id}") for one in parts}) if key else []
            if key and retrying(self._cache.get_many, names) == dict.fromkeys(names, key):
                set_default_key(request.chord, key)
            self._finish_once(maybe_signature(request.chord, app=backend.app), parts, slots + names)

    def _added_count(self) -> int:
        return int(self._backend.retrying(self._cache.get, self._added, 0))

    def _read(self, slots: list[str]) -> list[_Part]:
        """Return the distinct tasks in the slots, in the order of the header."""
        values = self._backend.retrying(self._cache.get_many, slots)
        parts: dict[tuple[int | None, str], _Part] = {}
        for slot in slots:
            if (value := self._unpack(slot, values.get(slot))) is None:
                continue
            part = _Part(*self._backend.decode(value))
            parts.setdefault((part.position, part.task_id), part)
        return sorted(parts.values(), key=lambda p: math.inf if p.position is None else p.position)

    def _unpack(self, key: str, stored: Any) -> Any:
        if is_reference(stored):
            self._references[key] = stored
        return self._backend.unpack(key, stored)

    def _finish_once(self, body: Any, parts: list[_Part], slots: list[str]) -> None:
        finished = False
        # Each run of a frozen chord stores its size again, so the version identifies the run.
        size = self._backend.retrying(self._cache.entry, self._size)
        run = None if size is None else f"{self._group_id} {size.version}"

        def finish() -> bool:
            nonlocal finished
            if not finished:  # The request that follows may fail, and is then retried.
                self._finish(body, parts, run)
                finished = True
            return True

        self._backend.retrying(
            self._cache.get_or_load, self._finished, finish, ttl=FINISHED_S, load_time=SEND_S
        )
        if finished:
            self._backend.retrying(self._clean_up, slots)  # This pauses the time limits.
            for key, reference in self._references.items():
                self._backend.discard(key, reference)

    def _clean_up(self, slots: list[str]) -> None:
        with suppress(*OUTAGE):  # The keys also expire.
            self._cache.delete(self._size)
            self._cache.delete_many([self._counter, self._added, self._nested, *slots])

    def _finish(self, body: Any, parts: list[_Part], run: str | None) -> None:
        """Send the body with the header's results, or fail it if a task of the header failed."""
        # A body that is a group can contain the same task id several times.
        sends = None if run is None else (f"{run} {number}" for number in itertools.count())
        try:
            with bound(dedup_scope, sends):
                body.delay(self._results(parts))
        except Exception as error:
            label = TaskLabel(body.task, body.id, "")
            text = "%s does not run, because chord %s failed: %r"
            log_task(_log, logging.ERROR, label, text, self._group_id, error, error=error)
            failure = error
            if not isinstance(error, ChordError):
                failure = ChordError(f"The chord's body was not sent: {error!r}")
                failure.__cause__ = error
            self._backend.chord_error_from_stack(body, failure)

    def _results(self, parts: list[_Part]) -> list[Any]:
        backend = self._backend
        results = []
        for part in parts:
            result = part.result
            if part.state in states.EXCEPTION_STATES:
                result = backend.exception_to_python(result)
            if part.state in states.PROPAGATE_STATES:
                # Applications match this text, which Celery's own backends use.
                raise ChordError(f"Dependency {part.task_id} raised {result!r}") from result
            results.append(result)
        nested = self._unpack(self._nested, backend.retrying(self._cache.get, self._nested))
        if nested is None:
            return results
        header = result_from_tuple(backend.decode(nested), backend.app)
        return backend.retrying(self._join, header)

    def _join(self, header: Any) -> list[Any]:
        timeout_s = self._backend.app.conf.result_chord_join_timeout
        try:
            with allow_join_result():
                return list(header.join_native(timeout=timeout_s))
        except ResultTimeout as error:
            if isinstance(error.__cause__, OUTAGE):
                raise error.__cause__ from None
            raise
