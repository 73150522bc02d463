"""Sends periodic tasks, so that each run is enqueued once however many workers there are.

There is no leader, so there is no gap after a failure. Every worker sends every run, with a
`dedup_id` made of the schedule's name and the run's time, and the queue keeps only one message.

The queue remembers that id for a few minutes. For longer periods, a marker in the cache records the
schedule's last run. It tells a starting worker whether a run was missed, and keeps a worker with a
slow clock from repeating one. A run that is on time is sent even if the cache is unavailable.

The marker also describes the schedule for the console and `dss queue schedules`. For "Run now", it
has the request that sends the task, which the console executes with its user's own token.
"""

import asyncio
import hashlib
import logging
import math
import os
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

import msgspec

from dss.base.backoff import Backoff
from dss.base.control_keys import SCHEDULES_PREFIX
from dss.base.cron import ON_TIME_S, Cron, is_too_late
from dss.base.errors import Conflict, DssError, Indeterminate, Invalid, Unavailable
from dss.base.limits import KIB
from dss.base.names import fitting_key
from dss.base.task_ids import ID_HEADER
from dss.base.tasks import supervised
from dss.client.cache.values import Entry
from dss.client.client import Client
from dss.client.errors import RETRYABLE
from dss.client.json_text import json_text
from dss.client.queues.consumer import reason_of
from dss.client.queues.new_messages import message_arguments
from dss.client.queues.task_headers import task_headers
from dss.client.worker.sending import SendableTask

PREFIX: Final = SCHEDULES_PREFIX
MARKER_WAIT_S: Final = 2.0
"""How long a read or write of the marker may take, because it delays the next run."""
SLEEP_S_MAX: Final = 30.0
"""The longest sleep. After it, the scheduler notices a change of the system's clock."""
BACKOFF: Final = Backoff(1.0, SLEEP_S_MAX, jitter=True)
REQUEST_BYTES_MAX: Final = 16 * KIB
"""A marker omits a larger request, because a backing store's reserve for control state is small."""
_REQUEST_OPTIONS: Final = ("key", "ttl", "priority", "unique_id", "headers")

_log = logging.getLogger("dss.worker")


class Schedule(NamedTuple):
    """A periodic task."""

    name: str
    task: SendableTask[..., Any]
    body: dict[str, Any]
    cron: Cron
    catch_up_s: float
    """How late a missed run may still be sent."""

    def is_like(self, other: Schedule) -> bool:
        """Return True if both schedules send the same messages at the same times."""

        def definition(schedule: Schedule) -> tuple[object, ...]:
            options = {**schedule.task._options, "queue": schedule.task.queue}
            return options, schedule.body, str(schedule.cron), schedule.catch_up_s

        return definition(self) == definition(other)


def check_schedule(name: str, options: Mapping[str, Any]) -> None:
    """Raise Invalid for a bad name, or for an option of a task that no schedule can have."""
    if not isinstance(name, str) or not name:
        raise Invalid(f"a schedule's name is a string, not {name!r:.60}")
    if fixed := options.keys() & {"at", "delay", "dedup_id"}:
        raise Invalid(f"schedule {name!r} decides when to send: remove the option {min(fixed)}")


class _Marker(msgspec.Struct, frozen=True):
    run_s: float
    """The time of the schedule's last run."""
    handled: bool
    """False if no worker has handled that run, because it preceded the schedule's first start."""
    cron: str
    """The schedule's expression and time zone when the marker was written."""
    queue: str = ""
    name: str = ""
    task: str = ""
    """A marker from release 0.1.0 or 0.2.0 can lack these names and the times below."""
    sent_s: float | None = None
    """The time of the last run that was sent instead of skipped."""
    next_s: float | None = None
    """The time of the run after `run_s`."""
    message_id: str | None = None
    """The task id of the run at `sent_s`. A worker of 0.4.0 writes its message id."""
    request: str | None = None
    """The body of the HTTP request that sends an extra run. As text, its numbers stay exact."""


class Scheduler:
    """Sends the runs of one schedule."""

    def __init__(self, client: Client, schedule: Schedule, started_s: float) -> None:
        self._client = client
        self._schedule = schedule
        self._started_s = started_s
        self._key = fitting_key(f"{PREFIX}{schedule.task.queue}/{schedule.name}")
        self._sent_s = 0.0
        """The last run that this scheduler has sent or skipped."""
        self._last_sent_s = 0.0
        self._last_message_id: str | None = None
        self._request = _request_of(schedule)

    @supervised
    async def run(self) -> None:
        """Send each run when it is due, until cancelled. Several missed runs are sent as one."""
        name, cron = self._schedule.name, self._schedule.cron
        _log.info("schedule %r: the next run is at %s", name, _text(cron.after(time.time())))
        done_s, failures = 0.0, 0
        while True:
            now_s = time.time()
            run_s, sleep_s = cron.latest(now_s), SLEEP_S_MAX
            if done_s > now_s + ON_TIME_S:  # The clock was set back, so only the marker counts.
                done_s = self._sent_s = self._last_sent_s = 0.0
                self._started_s = now_s
            if run_s > done_s:
                try:
                    await self.handle(run_s, now_s)
                except (Indeterminate, *RETRYABLE) as error:
                    _log.warning("schedule %r will retry: %s", name, error)
                    sleep_s, failures = BACKOFF.delay_s(failures), failures + 1
                except Exception as error:  # the next run may succeed
                    _log.error("schedule %r, run of %s: %s", name, _text(run_s), reason_of(error))
                    done_s = run_s
                else:
                    done_s, failures = run_s, 0
            await asyncio.sleep(min(sleep_s, cron.after(now_s) - time.time()))

    async def handle(self, run_s: float, now_s: float) -> None:
        """Send the run of the time `run_s` unless that has been done, and update the marker."""
        missed = run_s < self._started_s
        try:
            entry = await self._read_marker()
        except DssError:
            if not missed and now_s - run_s <= ON_TIME_S:
                await self._send(run_s, now_s)
            raise
        cron = str(self._schedule.cron)
        last = _Marker(0.0, False, "") if entry is None else entry.value
        if last.run_s > now_s + ON_TIME_S:
            _log.warning(
                "schedule %r sends nothing until %s, a run that a worker has already "
                "handled: check the workers' clocks, then delete the cache key %r",
                self._schedule.name, _text(last.run_s), self._key,
            )  # fmt: skip
        elif missed and last.cron != cron:  # a new or changed schedule has not missed anything
            latest = max((last.run_s, last.handled), (run_s, False))
            await self._write_marker(self._marker(*latest, last), entry)
        elif last.run_s < run_s or (last.run_s == run_s and not last.handled and not missed):
            await self._send(run_s, now_s)
            await self._write_marker(self._marker(run_s, True, last), entry)
        elif last.cron == cron and (not last.task or last.request != self._request):
            await self._write_marker(self._marker(last.run_s, last.handled, last), entry)

    def _marker(self, run_s: float, handled: bool, last: _Marker) -> _Marker:
        """Return the marker that follows `last`."""
        name, task, _, cron, _ = self._schedule
        sent_s = last.run_s if last.handled and not last.task else last.sent_s
        message_id = last.message_id
        if self._last_sent_s and self._last_sent_s >= (sent_s or 0.0):
            sent_s = self._last_sent_s
            message_id = self._last_message_id
        next_s = cron.after(run_s or self._started_s)
        return _Marker(
            run_s, handled, str(cron), task.queue, name, task.name, sent_s or None,
            next_s if next_s < math.inf else None, message_id, self._request,
        )  # fmt: skip

    async def _send(self, run_s: float, now_s: float) -> None:
        schedule = self._schedule
        if run_s <= self._sent_s:
            return
        if is_too_late(run_s, now_s, schedule.catch_up_s):
            _log.warning("schedule %r skips the missed run of %s", schedule.name, _text(run_s))
        else:
            digest = hashlib.sha256(schedule.name.encode()).hexdigest()
            # With `at`, the queue node's clock decides, so a fast clock here causes no early run.
            options = {"dedup_id": f"{digest}@{run_s:.0f}", "at": run_s}
            self._last_message_id = await schedule.task._send(schedule.body, self._client, options)
            self._last_sent_s = run_s
        self._sent_s = run_s

    async def _read_marker(self) -> Entry | None:
        async with _marker_timeout():
            return await self._client.cache.entry(self._key, type=_Marker)

    async def _write_marker(self, marker: _Marker, previous: Entry | None) -> None:
        """Replace the marker with compare-and-swap, so that a slow worker cannot set it back."""
        cache = self._client.cache
        async with _marker_timeout():
            while previous is not None or not await cache.add(self._key, marker):
                if previous is not None:
                    with suppress(Conflict):
                        await cache.set(self._key, marker, if_version=previous.version)
                        return
                previous = await cache.entry(self._key, type=_Marker)
                if previous is None:  # the key was deleted, or does not hold a marker
                    await cache.set(self._key, marker)
                    return
                if (previous.value.run_s, previous.value.handled) >= (marker.run_s, marker.handled):
                    return


def _request_of(schedule: Schedule) -> str | None:
    """Return the request for an extra run. It has no `dedup_id`, so it replaces no regular run."""
    options = schedule.task._options
    try:
        fields = message_arguments(
            schedule.body, **{name: options[name] for name in _REQUEST_OPTIONS if name in options}
        )
        del fields["body_json"]
        # The console adds a new task id to each run.
        fields["headers"] = task_headers("", schedule.task._kind, fields.get("headers"))
        del fields["headers"][ID_HEADER]
        if options.get("ttl_ms") is not None:
            fields["ttl_ms"] = options["ttl_ms"]
        text = json_text({"body": schedule.body, **fields})
    except DssError, TypeError, ValueError:
        return None  # Each run logs the invalid option.
    return text.decode() if len(text) <= REQUEST_BYTES_MAX else None


@asynccontextmanager
async def _marker_timeout() -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(MARKER_WAIT_S):
            yield
    except TimeoutError:
        raise Unavailable(f"the cache did not respond in {MARKER_WAIT_S:g} s") from None


class Schedulers:
    """Runs each added schedule until `end`. Create it on the client's event loop."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()
        self._context = copy_context()
        """A schedule that a task adds must not inherit that task's attempt and trace."""
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._has_ended = False

    def add(self, schedule: Schedule) -> None:
        """Start a schedule from any thread, unless it is running."""
        if self._pid != os.getpid():
            raise Invalid(
                f"schedule {schedule.name!r} would never run, because this process is a fork of "
                "the worker's: add it in the task itself, or before the worker starts"
            )
        with suppress(RuntimeError):  # The worker and its loop have ended meanwhile.
            self._loop.call_soon_threadsafe(self._start, schedule, context=self._context.copy())

    def _start(self, schedule: Schedule) -> None:
        if schedule.name not in self._tasks and not self._has_ended:
            scheduler = Scheduler(self._client, schedule, time.time())
            self._tasks[schedule.name] = asyncio.create_task(scheduler.run(), name="dss-schedule")

    async def end(self) -> None:
        """Stop sending."""
        self._has_ended = True
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)


def _text(time_s: float) -> str:
    return datetime.fromtimestamp(time_s, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
