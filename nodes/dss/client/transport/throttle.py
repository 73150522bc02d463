"""Backs off from nodes that shed load, because even a refusal costs a node some CPU.

A refusal activates a congestion window, like TCP's. Calls beyond the window wait in the client,
where cancelling them is free. While their number keeps growing, the newest goes first, because the
oldest is probably too late already (adaptive LIFO). Only then do waiting calls fail, so a finite
burst completes. For the same reason, a lock call outlasts its `wait` only while the backlog drains.
"""

import asyncio
import math
from bisect import insort
from collections import deque
from collections.abc import Awaitable, Callable
from operator import itemgetter
from typing import Final

from dss.base.backoff import Backoff
from dss.base.errors import Overloaded
from dss.base.overload import CANCEL_OP, SHED_REASON
from dss.base.tasks import PeriodicTimer
from dss.client.clock import clock_s
from dss.client.transport.base import Response, is_shed
from dss.client.transport.operations import URGENT_OPS
from dss.client.transport.retries import RETRY_S

EXEMPT_OPS: Final = URGENT_OPS | {CANCEL_OP, "receive", "wait", "task.result", "session.create"}
"""The operations that bypass the window. The last four are long polls, or rare."""
WINDOW_INITIAL: Final = 2.0
WINDOW_MAX: Final = 256.0
"""It is too small to fill a lock session's sequence numbers, where calls would queue again."""
GROWTH: Final = 0.125
"""An accepted request adds this to the window, and a refused one subtracts 1."""
FAST_S: Final = 0.2
"""During the slow start, a faster response adds 1, which doubles the window per round trip."""
SMOOTHING: Final = 0.5
"""The weight of the latest response in the average response time."""
TICK_S: Final = 0.25
SLOW_S: Final = 0.4
"""Until CALM_S after a refusal, a slower response does not widen the window."""
ACCEPTED_S: Final = 1.0
"""A request that was not refused within this time, such as a lock wait, leaves the window."""
CALM_S: Final = 2.0
"""The window ends when no call has waited or been refused for this long."""
GROWING_S: Final = 1.0
"""The backlog counts as growing for this long after each new peak."""
OVERLOAD_S: Final = 2.0
WITHHELD_STEP: Final = 16
"""Withheld calls show overload once their number has kept growing in such steps for OVERLOAD_S."""
_NO_GROWTH: Final = (0.0, -math.inf)
DRAIN_S: Final = 0.75
"""An overdue call fails unless the backlog shrinks in each such period, which exceeds BACKOFF."""
BACKOFF: Final = Backoff(0.15, 0.5, jitter=True)
"""How long the window stays closed after consecutive refusals at its minimum size."""


def _error(reason: str) -> Overloaded:
    return Overloaded(
        "the nodes are overloaded; nothing was done. Send fewer requests, or add capacity",
        retry_after_ms=round(1_000 * TICK_S),
        reason=reason,
    )


class Throttle:
    """The congestion window of one client for one service. Any thread may read `is_active`."""

    def __init__(self, reason: str = SHED_REASON) -> None:
        self.reason = reason
        """The kind of refusal that narrows the window."""
        self.is_active = False
        self._window, self._is_slow_start = WINDOW_INITIAL, True
        self._sent: dict[object, float] = {}
        self._waiting: deque[tuple[float, asyncio.Future[bool]]] = deque()
        """The waiting calls, by their start. A future's result is False if its call is given up."""
        self._held = 0
        """The places of woken calls that have not run yet, and of refusals that are backing off."""
        self._peak = self._refusals = 0
        self._growing_until_s = self._limited_s = self._accepted_s = self._refused_s = 0.0
        self._round_trip_s = 0.0
        """The moving average of the accepted requests' response times."""
        self._drained = 0
        """The number of woken calls, minus the number of new calls that had to wait."""
        self._responded_s = self._activated_s = -math.inf
        self._withheld_peak, self._growth_s = 0, _NO_GROWTH
        """When `note_withheld` saw the first and the latest peak of the current series."""
        self._timer = PeriodicTimer(self._tick, lambda: TICK_S)

    def backlog(self) -> int:
        """Return the number of calls that have had to wait, and were not sent."""
        return len(self._waiting)

    def activate(self) -> None:
        """Start limiting the requests, after a refusal."""
        self._limited_s = self._refused_s = clock_s()
        if not self.is_active:
            self.is_active = True
            self._activated_s = self._accepted_s = self._limited_s
            self._window, self._is_slow_start, self._peak = WINDOW_INITIAL, True, 0
            self._round_trip_s = 0.0
            self._timer.start()
            self._tick()

    def suspect_overload(self) -> None:
        """Start limiting the requests, although no node has refused one."""
        if not self.is_active:
            self.activate()

    def note_withheld(self, count: int) -> None:
        """Limit the requests if ever more calls wait for earlier ones, until none waits.

        A node cannot refuse the calls that wait in this client. Call this whenever one stops
        waiting, so that an outage does not count as overload.
        """
        now_s = clock_s()
        if not count:
            self._withheld_peak, self._growth_s = 0, _NO_GROWTH
            return
        first_s, latest_s = self._growth_s
        if latest_s - first_s >= OVERLOAD_S:
            self.suspect_overload()
            self._window = min(self._window, WINDOW_INITIAL)
        elif count >= self._withheld_peak + WITHHELD_STEP:
            self._withheld_peak = count
            self._growth_s = first_s if now_s - latest_s <= GROWING_S else now_s, now_s

    def note_unthrottled(self, started_s: float, response: Response) -> None:
        """Count the success of a call from before the window as progress, for the waiting calls."""
        if started_s <= self._activated_s and response[0] < 400:
            self._accepted_s = clock_s()

    def close(self) -> None:
        """Let all waiting calls continue."""
        self.is_active, self._window = False, math.inf
        self._timer.stop()
        self._wake()

    async def wait(
        self, started_s: float, deadline_s: float = math.inf, *, due_s: float = math.inf
    ) -> None:
        """Wait until the window has a place, or raise Overloaded.

        Args:
            started_s: when the call began, on `clock_s()`.
            deadline_s: when the call's own timeout cancels it.
            due_s: after this time, the call waits only while the backlog drains.
        """
        if not self.is_active or self._has_place():
            return
        waiting, now_s = self._waiting, clock_s()
        future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        if waiting and started_s < waiting[-1][0]:
            insort(waiting, (started_s, future), key=itemgetter(0))
        else:
            waiting.append((started_s, future))
        self._limited_s = now_s
        # Counting the requests in flight keeps the sum constant for a fixed number of callers.
        if len(waiting) + len(self._sent) + self._held > self._peak:
            self._growing_until_s = now_s + GROWING_S
            if waiting[0][1].done() or started_s - waiting[0][0] >= RETRY_S:
                self._give_up_oldest()
            self._peak = len(waiting) + len(self._sent) + self._held
        self._drained -= now_s - started_s < TICK_S
        expiry = None
        if due_s < math.inf:  # The first period begins after the rest of the call's burst arrives.
            delay_s = max(TICK_S, due_s - now_s - DRAIN_S)
            expiry = future.get_loop().call_later(delay_s, self._expire, future, None, 0.0)
        try:
            if not await future:
                raise _error(self.reason)
        except asyncio.CancelledError:
            self._growing_until_s = clock_s() + GROWING_S
            task = asyncio.current_task() if clock_s() >= deadline_s - 0.005 else None
            # Unlike a timeout, this error tells the caller that nothing was done.
            if task is not None and task.cancelling() == 1:
                raise _error(self.reason) from None
            raise
        finally:
            if expiry is not None:
                expiry.cancel()
            if future.done() and not future.cancelled() and future.result():
                self._held -= 1
        # The node would spend its CPU on a call whose timeout expires before the response arrives.
        if clock_s() + self._round_trip_s > deadline_s:
            self._wake()
            raise _error(self.reason)

    def check_retry(self, due_s: float) -> None:
        """Raise Overloaded if a refused call is overdue, and the nodes accept no other call."""
        if clock_s() - max(due_s, self._responded_s) >= DRAIN_S:
            raise _error(self.reason)

    def _expire(
        self, future: asyncio.Future[bool], drained: int | None, responded_s: float
    ) -> None:
        """Give up an overdue call, unless the backlog has drained since the previous check."""
        if future.done():
            return
        if drained is None or (self._drained > drained and self._responded_s > responded_s):
            call_later = future.get_loop().call_later
            call_later(DRAIN_S, self._expire, future, self._drained, self._responded_s)
        else:
            future.set_result(False)

    async def send(self, attempt: Callable[[], Awaitable[Response]], is_sample: bool) -> Response:
        """Make one attempt, and adapt the window to its outcome.

        Args:
            is_sample: True if the response time predicts that of other calls with a timeout.
                A scan's or a long poll's does not.
        """
        self._sent[attempt] = clock_s()
        try:
            response = await attempt()
            if is_shed(response, self.reason):
                self._on_refused()
                return response
            self._responded_s = clock_s()
            if attempt in self._sent:
                if is_sample:
                    took_s = self._responded_s - self._sent[attempt]
                    self._round_trip_s += SMOOTHING * (took_s - self._round_trip_s)
                self._on_accepted(self._sent[attempt])
            return response
        finally:
            self._sent.pop(attempt, None)
            self._wake()

    def _on_accepted(self, sent_s: float) -> None:
        now_s = self._accepted_s = clock_s()
        self._refusals, is_calm = 0, now_s - self._refused_s >= CALM_S
        if self._waiting and (is_calm or now_s - sent_s < SLOW_S):
            doubles = is_calm or (self._is_slow_start and now_s - sent_s < FAST_S)
            self._window = min(WINDOW_MAX, self._window + (1 if doubles else GROWTH))

    def _on_refused(self) -> None:
        # The first refusals show only that the node still has the backlog from before the window.
        self._is_slow_start &= self._window <= WINDOW_INITIAL
        self._window = max(1.0, self._window - 1)
        if self._window == 1:
            self._held += 1
            asyncio.get_running_loop().call_later(BACKOFF.delay_s(self._refusals), self._reopen)
            self._refusals += 1

    def _reopen(self) -> None:
        self._held -= 1
        if self._refusals and (now_s := clock_s()) - self._accepted_s >= RETRY_S:
            while self._waiting and now_s - self._waiting[0][0] >= RETRY_S:
                self._give_up_oldest()
        self._wake()

    def _give_up_oldest(self) -> None:
        _, future = self._waiting.popleft()
        if not future.done():
            future.set_result(False)

    def _has_place(self) -> bool:
        return len(self._sent) + self._held + 1 <= self._window

    def _wake(self) -> None:
        waiting = self._waiting
        while waiting and self._has_place():
            _, future = waiting.pop() if clock_s() < self._growing_until_s else waiting.popleft()
            if not future.done():
                self._held += 1
                self._drained += 1
                future.set_result(True)
        if not waiting:
            self._peak = 0

    def _tick(self) -> None:
        now_s = clock_s()
        for attempt in [each for each, at_s in self._sent.items() if now_s - at_s >= ACCEPTED_S]:
            self._on_accepted(self._sent.pop(attempt))
        self._wake()
        if not self._waiting and now_s - self._limited_s >= CALM_S:
            self._timer.stop()
            self.is_active = False
