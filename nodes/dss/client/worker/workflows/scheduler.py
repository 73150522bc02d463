"""Orders the results of an execution's concurrent calls, and decides when the run suspends.

A call of the `Run` is *busy* while it runs a step or makes a request. Otherwise it is *parked*
here. The scheduler releases one call at a time, and then lets the workflow's code react:

1. Recorded results come first, in the order of the journal. A race thus has the same winner in
   every execution.
2. Then come the waits whose condition is true, in the order in which it became so.
3. If no call is busy, and no branch can continue, the run suspends.
"""

import asyncio
import heapq
import math
from collections.abc import Collection
from contextvars import copy_context
from enum import Enum, IntEnum, auto
from itertools import count
from typing import Final, NamedTuple, Protocol

from dss.client.clock import clock_s
from dss.client.worker.workflows.journal_client import JournalClient

QUIET_ITERATIONS: Final = 5
"""The workflow's code has reacted once this many loop iterations have passed without a call, and
without the start or end of a branch. Each level of `asyncio.gather` or `shield` takes one.
"""
POLL_S: Final = 0.5
"""How often the journal is read while one branch waits and another one is working."""
PROBE_S: Final = 0.02
"""How often the branches are probed while one of them runs code outside any step."""
REPLAY_ITEM_S: Final = 0.000_1
"""About what each step of the journal adds to a resumption. A child's outcome adds a tenth."""
LINGER_S_MIN: Final = 0.02
LINGER_S_MAX: Final = 2.0
"""A blocked run stays awake for as long as its resumption would take, within these limits."""
RECHECK_MS: Final = 60_000
"""The longest suspension of a run with a branch that other code than the run's may unblock."""


class Activity(IntEnum):
    """What the branches that are in no call are doing."""

    BLOCKED = auto()
    """They wait for other branches."""
    PROBABLY_BLOCKED = auto()
    """They wait for something like a semaphore, which a parked branch probably holds."""
    RUNNING = auto()


class Branches(Protocol):
    """The asyncio tasks or the threads that run a workflow's code."""

    @property
    def is_single(self) -> bool:
        """True if results need no order, because no other branch can react to them."""

    def caller(self) -> object:
        """Return the branch of the current call."""

    def knows_cancellation(self) -> bool:
        """Return True if the current call's branch has got or is handling a cancellation."""

    def handles_error(self) -> bool:
        """Return True if the current call is part of an `except` or `finally` for an error."""

    def note_cancellation(self) -> None:
        """Record that the current call raises `RunCancelled`."""

    def activity(self, parked: Collection[object], quiet_s: float) -> Activity:
        """Describe the branches other than `parked`, when nothing has happened for `quiet_s`."""

    def timeouts_around(self, branch: object) -> list[asyncio.Timeout]:
        """Return the timeouts that would cancel a parked branch."""


class Wake(Enum):
    """Why a parked call continues."""

    READY = auto()
    CANCELLED = auto()
    """The run has been cancelled."""
    REFUSED = auto()
    """The run must suspend, but the call is inside an `asyncio.timeout`."""
    STOPPED = auto()
    """The execution has stopped."""


class Condition(Protocol):
    """What a parked call waits for."""

    deadline_ms: int | None
    wants_signals: bool

    def ready_at_ms(self) -> int | None:
        """Return the log's time at which the condition became true, or None if it is false."""


class Suspension(NamedTuple):
    """When a suspended run continues, besides the end of a gather and a cancellation."""

    until_ms: int | None
    signals: bool = False


class Call:
    """One call of a `Run` method."""

    __slots__ = ("branch", "condition", "is_abandoned", "wake")

    def __init__(self, branch: object) -> None:
        self.branch = branch
        self.condition: Condition | None = None
        self.is_abandoned = False
        """True while it waits for the workflow's code to cancel it, as an earlier execution did."""
        self.wake: asyncio.Future[Wake] | None = None


type _Queue = list[tuple[int, int, Call]]


class Scheduler:
    """Schedules the calls of one execution. Use it on the event loop."""

    branches: Branches

    def __init__(self, client: JournalClient, loop: asyncio.AbstractEventLoop) -> None:
        self.must_cancel = False
        """True until the run's cancellation has reached the workflow's code."""
        self.is_stopping = False
        """True once no further step may start. Busy calls still finish."""
        self.suspension: Suspension | None = None
        self.idle: asyncio.Future[None] = loop.create_future()
        """Is done once the execution is stopping, and nothing is busy."""
        self.is_stopped = False
        self._client = client
        self._loop = loop
        self._context = copy_context()
        self._calls = 0
        self._parked: dict[Call, None] = {}
        self._results: _Queue = []
        self._ready: _Queue = []
        self._ready_version = 0
        self._order = count()
        self._released: Call | None = None
        """The call that keeps others from being released, until it ends or parks again."""
        self._quiet_iterations = 0
        self._is_advancing = True  # until `start`
        self._changed_s = self._polled_s = clock_s()
        self._blocked_s: float | None = None
        """Since when no branch has been able to continue."""
        self._timer: asyncio.TimerHandle | None = None

    def start(self, branches: Branches) -> None:
        self.branches = branches
        self._is_advancing = False
        self.notify()

    # --- calls ------------------------------------------------------------------------------

    def begin(self) -> Call:
        self._calls += 1
        self._quiet_iterations = 0
        return Call(self.branches.caller())

    def end(self, call: Call) -> None:
        self._calls -= 1
        if self._released is call:
            self._released = None
        self.notify()

    def keep_busy(self, work: asyncio.Future[object]) -> None:
        """Count the work of a call that has ended as busy, until it is done."""
        self._calls += 1
        work.add_done_callback(lambda _: self.end(Call(None)))

    def has_turn(self) -> bool:
        """Return True if the caller may return its result without `await_turn`."""
        return self.branches.is_single and not self.is_stopping

    async def await_turn(self, call: Call, position: int) -> Wake:
        """Park a call whose result is recorded, until all earlier results have been returned."""
        heapq.heappush(self._results, (position, next(self._order), call))
        return await self.park(call)

    async def await_condition(self, call: Call, condition: Condition) -> Wake:
        call.condition = condition
        self._check(call)
        try:
            return await self.park(call)
        finally:
            call.condition = None

    async def park(self, call: Call) -> Wake:
        if self.is_stopped:
            await asyncio.sleep(0)  # A loop that swallows `Suspended` must not block the worker.
            return Wake.STOPPED
        if self._released is call:
            self._released = None
        call.wake = self._loop.create_future()
        self._parked[call] = None
        self.notify()
        try:
            return await call.wake
        finally:
            self._parked.pop(call, None)
            self._quiet_iterations = 0

    # --- stopping ---------------------------------------------------------------------------

    def stop(self) -> None:
        """Release no further result, and complete `idle` when the busy calls have finished."""
        self.is_stopping = True
        self.notify()

    def unwind(self) -> set[object]:
        """Release all parked calls, now and later. Return the branches of the current ones."""
        self.is_stopping = self.is_stopped = True
        if self._timer is not None:
            self._timer.cancel()
        return {call.branch for call in list(self._parked) if self._release(call, Wake.STOPPED)}

    # --- scheduling -------------------------------------------------------------------------

    def notify(self) -> None:
        """Report a change that may let a parked call continue."""
        self._quiet_iterations = 0
        if (self._parked or self.is_stopping) and not self._is_advancing:
            self._is_advancing = True
            self._loop.call_soon(self._advance_when_quiet, context=self._context)

    def _advance_when_quiet(self) -> None:
        self._quiet_iterations += 1
        if self._quiet_iterations < QUIET_ITERATIONS and not self.branches.is_single:
            self._loop.call_soon(self._advance_when_quiet, context=self._context)
            return
        self._is_advancing = False
        self._changed_s = clock_s()
        self._advance()

    def _advance(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        is_busy = self._calls > len(self._parked) or self._client.requests is not None
        if self.is_stopping:
            if not (is_busy or self.idle.done()):
                self.idle.set_result(None)
        elif self._released is None and self._parked and not self._release_next():
            activity = Activity.RUNNING
            if not (is_busy or self._client.is_stale):
                parked = [call.branch for call in self._parked]
                activity = self.branches.activity(parked, clock_s() - self._changed_s)
            if activity is Activity.RUNNING:
                self._poll(POLL_S if is_busy else PROBE_S)
            else:
                self._on_blocked(activity)

    def _release_next(self) -> bool:
        while self._results:
            call = heapq.heappop(self._results)[-1]
            if self._release(call, Wake.READY):
                self._released = call
                return True
        if self.must_cancel or self._client.is_stale:
            return False
        if self._ready_version != self._client.journal.version:
            self._ready_version = self._client.journal.version
            self._ready.clear()
            for call in self._parked:
                self._check(call)
        while self._ready:
            at_ms, _, call = heapq.heappop(self._ready)
            if call.condition is None or call.condition.ready_at_ms() != at_ms:
                self._check(call)  # Another wait has consumed its signal.
            elif self._release(call, Wake.READY):
                self._released = call
                return True
        return False

    def _check(self, call: Call) -> None:
        if call.condition is not None and (at_ms := call.condition.ready_at_ms()) is not None:
            heapq.heappush(self._ready, (at_ms, next(self._order), call))

    def _release(self, call: Call, wake: Wake) -> bool:
        """Let a parked call continue. Return False if it has been cancelled."""
        if call.wake is None or call.wake.done():
            return False
        del self._parked[call]
        self._blocked_s = None
        call.wake.set_result(wake)
        return True

    def _poll(self, delay_s: float) -> None:
        """Let the parked calls notice their events while the run stays awake."""
        client = self._client
        is_due = client.is_stale or clock_s() >= self._polled_s + POLL_S
        # A read that followed another at once would keep the journal stale for ever.
        if is_due and not client.is_reading:
            self._polled_s = clock_s()
            client.refresh()
        self._timer = self._loop.call_later(delay_s, self._on_timer, context=self._context)

    def _on_timer(self) -> None:
        if not self._is_advancing:
            self._advance()

    def _on_blocked(self, activity: Activity) -> None:
        parked = list(self._parked)
        # Such a call is new code, which precedes the step at which the run was cancelled.
        held = [call for call in parked if call.condition is None and not call.is_abandoned]
        if self.must_cancel or held:
            cancelled = parked if self.must_cancel else held
            self.must_cancel = False
            for call in cancelled:
                self._release(call, Wake.CANCELLED)
        elif abandoned := [call for call in parked if call.is_abandoned]:
            self._resume_abandoned(abandoned)
        elif timed := [call for call in parked if self.branches.timeouts_around(call.branch)]:
            self._release(timed[0], Wake.REFUSED)
        elif not self._linger(conditions := [call.condition for call in parked if call.condition]):
            self._suspend(conditions, activity)

    def _linger(self, conditions: list[Condition]) -> bool:
        """Keep a large run awake for a moment. Return False if it must suspend.

        A loop of short waits would otherwise replay ever more steps in each round. This way,
        neither a replay nor the lingering takes longer than the other.
        """
        journal, now_s = self._client.journal, clock_s()
        items = len(journal.steps) + journal.outcome_count / 10
        limit_s = min(items * REPLAY_ITEM_S, LINGER_S_MAX)
        self._blocked_s = self._blocked_s or now_s
        waited_s = now_s - self._blocked_s
        if limit_s < LINGER_S_MIN or waited_s >= limit_s:
            return False
        until_ms = journal.now_ms + 1_000 * limit_s
        deadlines_ms = [one.deadline_ms for one in conditions]
        has_timer = any(at_ms is not None and at_ms < until_ms for at_ms in deadlines_ms)
        if not has_timer and all(one.deadline_ms and not one.wants_signals for one in conditions):
            return False  # Only long sleeps are left.
        poll = self._client.advance_time if has_timer else self._client.refresh
        self._timer = self._loop.call_later(max(0.001, waited_s / 4), poll, context=self._context)
        return True

    def _resume_abandoned(self, calls: list[Call]) -> None:
        """Deal with the calls that the replay has not cancelled again."""
        for call in calls:
            if timeouts := self.branches.timeouts_around(call.branch):
                # It has expired in an earlier execution, so this one need not wait for it.
                min(timeouts, key=lambda timeout: timeout.when() or math.inf).reschedule(0)
                self._poll(PROBE_S)
                return
        for call in calls:  # The code has changed, and now needs them.
            self._release(call, Wake.READY)

    def _suspend(self, conditions: list[Condition], activity: Activity) -> None:
        # A deadline has passed only once the log's time is later.
        times_ms = [one.deadline_ms + 1 for one in conditions if one.deadline_ms is not None]
        if activity is Activity.PROBABLY_BLOCKED:
            times_ms.append(self._client.journal.now_ms + RECHECK_MS)
        signals = any(condition.wants_signals for condition in conditions)
        self.suspension = Suspension(min(times_ms, default=None), signals)
        self.is_stopping = True
        self.idle.set_result(None)
