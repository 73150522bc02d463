"""Reports a worker's state to the queue nodes, and executes the cancellations in their responses.

The running tasks are sampled once a second, so a task pays only for one `finish` call. Reporting is
best effort: no failure of it reaches the worker. A heartbeat has as many parts as its tasks need.
"""

import asyncio
import logging
import math
import os
import random
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import Context
from functools import lru_cache
from itertools import batched
from operator import attrgetter
from typing import Any, Final, NamedTuple
from weakref import WeakSet

import msgspec
from msgspec.structs import replace

from dss.base.errors import DssError
from dss.base.heartbeats import (
    IDLE_INTERVAL_S,
    AttemptCount,
    DeliveryId,
    FinishedAttempt,
    Heartbeat,
    Interruption,
    Interruptions,
    OutboxLag,
    Outcome,
    RunningAttempt,
    task_hash,
    unknown_task_reason,
)
from dss.base.limits import (
    HEARTBEAT_CHARS_MAX,
    HEARTBEAT_ITEMS_MAX,
    KNOWN_TASKS_MAX,
    RECENT_TASKS_MAX,
)
from dss.base.tasks import PeriodicTimer
from dss.client.clock import clock_s
from dss.client.errors import Closed
from dss.client.queues import blocked_loops
from dss.client.queues.leases import Leases
from dss.client.queues.messages import Message
from dss.client.transport.discovery import Nodes

INTERVAL_S: Final = 1.0
PROGRESS_INTERVAL_S: Final = 0.2
"""The interval while a task's progress keeps changing."""
LOOKUPS_MAX: Final = 32
LOOKUP_S: Final = 1.0
"""These bound the lookups of tasks that run without a lease, which delay the next heartbeat."""
REQUEST_S: Final = 3.0
END_S: Final = 0.5
"""How long the last heartbeat may delay a shutdown."""
BLOCKED_S: Final = 2.0
"""An event loop counts as blocked once a timer is this late."""
FINISHED_MAX: Final = 50_000
"""How many finished attempts wait for the next heartbeat. Older ones are not counted."""
RECALL_MS: Final = 30_000
"""The delay of a prefetched message that is released so that a user can withdraw it."""
CLOCK_ERROR_S: Final = REQUEST_S
"""How far the estimate of the nodes' clock can be behind, because its response took time."""
_LEASE_LOST: Final = "its lease may have expired, so its result may belong to a later attempt"
_BLOCKED: Final = "its worker's event loop is blocked. Wait for it, or kill the process"

_log = logging.getLogger("dss.client")
_started: Final[WeakSet[Heartbeats]] = WeakSet()


def consumer_nodes() -> list[Nodes]:
    """Return the nodes of each client on which a worker or consumer runs, of any framework."""
    return [heartbeats.nodes for heartbeats in _started.copy()]


class Running(NamedTuple):
    """An attempt in progress."""

    message: Message
    began_s: float
    interrupt: Callable[[], bool] | str
    """Cancels this attempt and returns True, unless it has ended. A text says why it cannot."""
    name: str = ""
    task_id: str = ""
    cancelling: bool = False
    pid: int = 0
    progress_json: str = ""
    request_stop: Callable[[], None] | None = None
    """Tells a task that cannot be interrupted that it was cancelled."""


class Sample(NamedTuple):
    """A worker's state at one moment. The fields are those of `Heartbeat`."""

    framework: str
    slots: int
    used: int
    stopping: bool
    running: Iterable[Running]
    known: Iterable[str] = ()
    outbox: OutboxLag | None = None


class Heartbeats:
    """Sends the heartbeats of one worker for one queue, from `start` until `end`."""

    _sample: Callable[[], Sample]

    def __init__(self, leases: Leases, worker: str = "") -> None:
        self._worker = worker or os.urandom(8).hex()
        self._leases = leases
        self._queue = leases.queue
        self._loop = asyncio.get_running_loop()
        self._finished = deque[tuple[str, str, Outcome, float, float, str]](maxlen=FINISHED_MAX)
        self._timer = PeriodicTimer(self._tick, self._interval_s, self._loop)
        self._request: asyncio.Task[None] | None = None
        self._ticked_s = clock_s()
        self._interrupted: list[Interruption] = []
        """The interruptions that no node has learned of yet."""
        self._sent: tuple[object, list[Heartbeat]] | None = None
        """The last heartbeat that a node has confirmed, and the connection that was in use."""
        self._sent_s = -math.inf
        self._is_hurried = False
        self._clock_offset_s = math.inf
        """The nodes' Unix time minus `clock_s`, once a node has responded."""

    @property
    def nodes(self) -> Nodes:
        return self._queue.channel.stream.nodes

    def start(self, sample: Callable[[], Sample], delay_s: float = 0.0) -> None:
        """Start reporting. Another thread calls `sample` while a handler blocks the loop."""
        self.stop()
        _started.add(self)
        self._sample, self._sent = sample, None
        # A timer leaves no pending task behind if the loop closes. Its context has no trace.
        Context().run(self._timer.start, delay_s)
        if self._queue.channel.direct is None:  # The blocking client's loop runs no handlers.
            blocked_loops.watch(self._send_if_blocked)

    def finish(
        self, name: str, task_id: str, began_s: float, outcome: Outcome, reason: str = ""
    ) -> None:
        """Count an attempt that has ended. Thread-safe."""
        self._finished.append((name, task_id, outcome, began_s, clock_s(), reason and _cut(reason)))

    def hurry(self) -> None:
        """Send the next heartbeat soon, because a task has reported progress. Thread-safe."""
        if not self._is_hurried:
            self._is_hurried = True
            with suppress(RuntimeError):  # The loop has closed.
                self._loop.call_soon_threadsafe(self._advance_timer, context=Context())

    def _advance_timer(self) -> None:
        if self._timer.is_running:
            self._timer.stop()
            delay_s = max(0.0, self._ticked_s + PROGRESS_INTERVAL_S - clock_s())
            self._timer.start(min(delay_s, INTERVAL_S))

    def stop(self) -> None:
        _started.discard(self)
        self._timer.stop()

    async def end(self) -> None:
        """Report the last attempts, and remove the worker from the list."""
        self.stop()
        if self._request is not None and not self._request.done():
            try:
                await asyncio.wait([self._request], timeout=END_S)
            finally:
                self._request.cancel()
        if self._request or self._finished:
            self._request, last = None, Heartbeat(self._worker, "", 0, state="ended")
            last.counts, last.recent = self._take_finished()
            last.interrupted = self._interrupted
            with suppress(DssError, TimeoutError):
                await self._call(last, END_S)

    async def is_future_at_nodes(self, unix_s: float) -> bool:
        """Return True if the clock of the queue nodes has certainly not reached a time."""
        if self._clock_offset_s == math.inf and self._timer.is_running:
            await self._send(self._heartbeat())
        return unix_s > clock_s() + self._clock_offset_s + CLOCK_ERROR_S

    def _interval_s(self) -> float:
        return min(PROGRESS_INTERVAL_S, INTERVAL_S) if self._is_hurried else INTERVAL_S

    def _tick(self) -> None:
        self._ticked_s = clock_s()
        is_busy = self._request is not None and not self._request.done()
        self._is_hurried = self._is_hurried and is_busy
        if not is_busy:
            parts = self._heartbeat()
            # A request to recall a prefetched message can arrive only in a response.
            is_due = parts[-1].prefetched or self._ticked_s >= self._sent_s + IDLE_INTERVAL_S
            if is_due or self._sent != (self._link(), parts):
                self._request = self._loop.create_task(self._send(parts), name="dss-heartbeat")

    def _link(self) -> object:
        stream = self._queue.stream()
        return stream and stream.link

    async def _send(self, parts: list[Heartbeat]) -> None:
        self._sent_s, link = clock_s(), self._link()
        try:
            for part in parts:
                await self._send_part(part)
            self._sent = link, parts
            if any(attempt.uninterruptible for part in parts for attempt in part.running):
                await self._stop_cancelled_without_lease()
        except (DssError, TimeoutError) as error:
            self._sent = None
            _log.debug("queue %r: a heartbeat has failed: %s", self._queue.name, error)
            if isinstance(error, Closed):
                self.stop()

    async def _send_part(self, part: Heartbeat) -> None:
        """Send a part, execute the interruptions in the response, and confirm them at once."""
        while True:
            requested = await self._call(replace(part, interrupted=self._interrupted), REQUEST_S)
            self._interrupted = await self._interrupt(requested) if requested else []
            if not self._interrupted:
                return
            done = {(one.id, one.deliveries) for one in self._interrupted}
            running = [
                replace(one, cancelling=True) if (one.id, one.deliveries) in done else one
                for one in part.running
            ]
            prefetched = [one for one in part.prefetched if (one.id, one.deliveries) not in done]
            part = replace(part, running=running, prefetched=prefetched, counts=[], recent=[])

    async def _call(self, heartbeat: Heartbeat, timeout_s: float) -> list[Interruption]:
        async with asyncio.timeout(timeout_s):
            body = await self._queue.call("heartbeat", msgspec.to_builtins(heartbeat))
        response = msgspec.convert(body, Interruptions)
        self._clock_offset_s = response.now_ms / 1_000 - clock_s()
        return response.interrupt

    async def _recall(self, requested: set[Interruption]) -> list[Interruption]:
        """Release the requested messages that have not started, with a delay, and return them."""
        taken = self._leases.take_unstarted(
            lambda one: Interruption(one.id, one.deliveries, prefetched=True) in requested
        )
        if taken:
            await self._queue.release(
                *taken, unstarted=True, delay_ms=RECALL_MS, reason="it is being cancelled",
                check=False,
            )  # fmt: skip
        return [Interruption(one.id, one.deliveries, prefetched=True) for one in taken]

    async def _interrupt(self, requested: list[Interruption]) -> list[Interruption]:
        """Execute those of the requests that still apply, and return them."""
        wanted = set(requested)
        return await self._recall(wanted) + [
            delivery
            for one in self._sample().running
            if (delivery := Interruption(one.message.id, one.message.deliveries)) in wanted
            and (one.cancelling or self._stop(one))
        ]

    async def _stop_cancelled_without_lease(self) -> None:
        """Stop the tasks whose cancellation this worker has missed while it was stalled.

        An interruption of a lost delivery is refused, because another worker may run the task by
        now. That does not matter if the message itself is cancelled.
        """
        lost = [one for one in self._sample().running if not self._is_current(one)]
        lost = [one for one in lost if not one.cancelling]
        # The choice is random, so that the first tasks cannot keep the others from a lookup.
        for attempt in random.sample(lost, min(len(lost), LOOKUPS_MAX)):
            request = {"id": attempt.message.id, "by": "message"}
            try:
                async with asyncio.timeout(LOOKUP_S):
                    status = await self._queue.call("task.status", request)
            except DssError, TimeoutError:
                return
            if status["state"] != "cancelled" and not status.get("cancelling"):
                continue
            # The attempt may have ended during the lookup.
            for current in self._sample().running:
                if current.message is attempt.message and not current.cancelling:
                    stop = (
                        current.interrupt if callable(current.interrupt) else current.request_stop
                    )
                    if stop is not None:
                        stop()

    def _stop(self, attempt: Running) -> bool:
        """Interrupt an attempt, or tell it to stop. Return False if neither is possible."""
        if callable(attempt.interrupt):
            return not self._refusal(attempt) and attempt.interrupt()
        if attempt.request_stop is None or not self._is_current(attempt):
            return False
        attempt.request_stop()
        return True

    def _is_current(self, attempt: Running) -> bool:
        """Return True if no later attempt of the task can have started."""
        return self._leases.is_certainly_leased(attempt.message, clock_s())

    def _refusal(self, attempt: Running, of_worker: str = "") -> str:
        """Return why an attempt cannot be interrupted now, or ""."""
        if isinstance(attempt.interrupt, str):
            return attempt.interrupt
        return of_worker or ("" if self._is_current(attempt) else _LEASE_LOST)

    def _send_if_blocked(self) -> bool:
        """Report from another thread while the loop is blocked. Return False after the end."""
        if not self._timer.is_running or self._loop.is_closed():
            return False
        if clock_s() > self._ticked_s + INTERVAL_S + BLOCKED_S:
            with suppress(KeyError, RuntimeError):  # The loop has resumed, and changes the state.
                for part in self._heartbeat(_BLOCKED):
                    blocked_loops.post(self._queue, replace(part, state="blocked"))
        return True

    def _heartbeat(self, uninterruptible: str = "") -> list[Heartbeat]:
        """Return the parts of a heartbeat."""
        sample = self._sample()
        running, now_s = list(sample.running), clock_s()
        tasks: list[DeliveryId] = [
            RunningAttempt(
                one.message.id, one.message.deliveries, max(0, int(1_000 * (now_s - one.began_s))),
                _cut(one.name), _cut(one.task_id), one.pid or os.getpid(),
                self._refusal(one, uninterruptible), one.cancelling,
                one.progress_json,
            )
            for one in sorted(running, key=attrgetter("began_s"))
        ]  # fmt: skip
        started = {one.message.receipt for one in running}
        waiting = self._leases.unsettled(self._leases.unstarted - started)
        tasks += [DeliveryId(one.id, one.deliveries) for one in waiting]
        groups = list(batched(tasks, HEARTBEAT_ITEMS_MAX, strict=False)) or [()]
        parts = [
            Heartbeat(
                self._worker, sample.framework, sample.slots, sample.used,
                "stopping" if sample.stopping else "running",
                [one for one in group if isinstance(one, RunningAttempt)],
                [one for one in group if not isinstance(one, RunningAttempt)],
                outbox=sample.outbox, part=number, has_more=number + 1 < len(groups),
            )
            for number, group in enumerate(groups)
        ]  # fmt: skip
        parts[0].known = _hashes(tuple(sample.known))
        if not uninterruptible:
            parts[0].counts, parts[0].recent = self._take_finished()
        return parts

    def _take_finished(self) -> tuple[list[AttemptCount], list[FinishedAttempt]]:
        finished = [self._finished.popleft() for _ in range(len(self._finished))]
        durations_s: dict[tuple[str, Outcome], list[float]] = {}
        for name, _, outcome, began_s, ended_s, _ in finished:
            durations_s.setdefault((name, outcome), []).append(ended_s - began_s)
        counts = [
            AttemptCount(_cut(name), outcome, len(each), 1_000 * sum(each), 1_000 * max(each))
            for (name, outcome), each in list(durations_s.items())[:HEARTBEAT_ITEMS_MAX]
        ]
        last = [one for one in finished if one[2] == "succeeded"][-RECENT_TASKS_MAX:]
        last += [one for one in finished if one[2] != "succeeded"][-RECENT_TASKS_MAX:]
        recent = [
            FinishedAttempt(
                _cut(name), _cut(task_id), outcome, round(1_000 * (ended_s - began_s), 3),
                int(1_000 * (clock_s() - ended_s)), reason,
            )
            for name, task_id, outcome, began_s, ended_s, reason in last
        ]  # fmt: skip
        return counts, recent


@lru_cache(maxsize=16)
def _hashes(names: tuple[str, ...]) -> list[int]:
    return [task_hash(unknown_task_reason(name)) for name in names[:KNOWN_TASKS_MAX]]


def _cut(value: Any) -> str:
    """Return a text that a node accepts, whatever a producer has put into a message."""
    text = str(value)[: HEARTBEAT_CHARS_MAX + 1].encode(errors="backslashreplace").decode()
    return text if len(text) <= HEARTBEAT_CHARS_MAX else f"{text[: HEARTBEAT_CHARS_MAX - 1]}…"
