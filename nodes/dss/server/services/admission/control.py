"""Decides when each request of a node's clients starts, over HTTP and all streams.

The node executes only a window of 2 * TARGET_S of work at once. The other requests wait here, in
one FIFO queue per connection, where refusing or dropping them has no effect and costs little. The
queues are served round robin. Urgent requests, such as keepalives, never wait.

The window protects the CPU, so a request that waits for something else must not occupy it: a long
poll, an election, a slow disk or a stuck partition. Whenever the process is idle for a tick, or no
job has finished for several, the running jobs therefore stop counting. A busy process may never be
in that state, so old jobs stop counting too. A backlog at the cache's backing store also holds up
new jobs, so that it grows here, where it can be shed.

Requests may wait for long during a burst. Under sustained overload (overload.py), those that have
waited for TARGET_S are refused. While the node keeps up, no timer runs.
"""

import asyncio
import random
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from dss.base.errors import Overloaded
from dss.base.limits import ADMISSION_WAIT_MS_MAX, SHED_WAIT_MS
from dss.base.overload import ABANDONED_REASON, MEMORY_REASON, SHED_REASON
from dss.base.tasks import PeriodicTimer
from dss.server.common.internal_limits import REQUESTS_BYTES_MAX, SMALL_REQUEST_BYTES
from dss.server.observe.metrics import Registry
from dss.server.services.admission.flows import Flow, Job
from dss.server.services.admission.memory import TransferMemory
from dss.server.services.admission.overload import CALM_INTERVALS, INTERVAL_S, OverloadDetector
from dss.server.services.admission.writes import WriteWindow

TARGET_S: Final = SHED_WAIT_MS / 1_000
TICK_S: Final = 0.01
STALLED_TICKS: Final = 10
GENERATION_S: Final = 2.0
SHEDDING_GENERATION_S: Final = 0.5
"""A job occupies the window for at most two such periods."""
WINDOW_MIN: Final = 32
WINDOW_INITIAL: Final = 256
WINDOW_MAX: Final = 4_096
"""The window is a sum of `Job.cost`. It follows the node's throughput while requests wait."""
SHEDDING_WINDOW_MIN: Final = 8
"""On a slow node, the usual minimum would be so much work that every response is too late."""
ITERATION_S: Final = 0.03
QUOTA_MIN: Final = 8
QUOTA_INITIAL: Final = 128
"""The quota is the cost that may start in one loop iteration: about ITERATION_S of work. It also
limits the jobs that finish immediately, so that the node keeps reading its sockets.
"""
SAMPLE_JOBS: Final = 16
"""The length of a loop iteration is measured once per this many jobs."""
HEARTBEAT_JOBS: Final = 64
"""Overdue heartbeats are sent once per this many queued or shed jobs: about a millisecond."""
SHED_FLOWS_MIN: Final = 32
"""One tick sheds from this many connections, or as many as the quota. Each then gets a response in
the next loop iteration, which would otherwise hold up keepalives and heartbeats.
"""
FREE_PASSES: Final = 128
QUANTUM: Final = 8
"""The cost that each connection may start per round."""
HTTP_BURST_S: Final = 5.0
"""A burst of new HTTP connections arrives as gradually as overload. It causes shedding only once a
caller has given up, or has waited this long.
"""
RETRY_MS: Final = 100
SHED_RETRY_MS: Final = (250, 750)

IN_FLIGHT: Final = "in_flight"
_CAUSES: Final = {
    SHED_REASON: "clients send requests faster than this node can execute them",
    MEMORY_REASON: "this node's memory for large requests or responses is full",
    IN_FLIGHT: "this stream has too many requests in flight",
    ABANDONED_REASON: "the client stopped waiting for this request",
}


class AdmissionControl:
    """One node's admission control. Call `finish` once for each job that was started or refused.

    Args:
        bytes_max: the memory for requests, from which the other memory limits follow.
        cpu_s: returns the CPU time of the process.

    Attributes:
        free_passes: how many small requests may start without a job, if each is the only one of its
            connection. The caller subtracts them. It is 0 unless the node keeps up.
        is_store_backlogged: `BackingStore.is_backlogged`, on a cache node.
        send_heartbeats: `Host.send_overdue_heartbeats`, on a lock or queue node. It is called while
            jobs are queued or shed, because one loop iteration can receive any number of requests.
            The Raft engine's hooks and sinks must therefore not call `enqueue`.
    """

    def __init__(
        self,
        bytes_max: int = REQUESTS_BYTES_MAX,
        registry: Registry | None = None,
        cpu_s: Callable[[], float] = time.process_time,
    ) -> None:
        self.memory = TransferMemory(bytes_max, self._watch)
        self.writes = WriteWindow(self.memory, partial(self.refusal, MEMORY_REASON, 1))
        self.overload = OverloadDetector()
        self.free_passes = 0
        self.is_store_backlogged: Callable[[bool], bool] = lambda _: False
        self.send_heartbeats: Callable[[], None] = lambda: None
        self._cpu_s = cpu_s
        self._ready: deque[Flow] = deque()
        self._blocked: list[Flow] = []
        """A flow with waiting jobs is in one of these two. A blocked one waits for memory."""
        self._listed: set[Flow] = set()
        self._window, self._quota = WINDOW_INITIAL, QUOTA_INITIAL
        self._executing = self._previous_cost = 0
        """The cost in the window, and the part of it that belongs to the previous generation."""
        self._handled = 0
        """The jobs that were queued, shed or screened since the last call of `send_heartbeats`."""
        self._generation, self._generation_s = 2, 0.0
        """Only the jobs of this and the previous generation count. Unstarted jobs have 0."""
        self._iteration_cost = self._iteration_jobs = self._started = self._dropped = 0
        self._expected = self._screened = 0
        """How many arrivals `sheds_arrival` has passed and refused in this loop iteration."""
        self._stalled_ticks, self._calm_intervals = 0, CALM_INTERVALS
        self._is_scheduled = self._is_watching = self._has_drained = False
        self._interval_s = 0.0
        self._timer = PeriodicTimer(self._tick, self._begin_tick)
        self._tick_began_s = 0.0
        self._tick_began_cpu_s = 0.0
        self._register(registry or Registry())

    # --- jobs ---------------------------------------------------------------------------------

    def try_start(self, job: Job) -> bool:
        """Start the job and return True, unless it has to wait."""
        flow, memory = job.flow, self.memory
        if (
            self._ready
            or flow.jobs
            or self._executing >= self._window
            or self._iteration_cost >= self._quota
            or self.is_store_backlogged(self.overload.is_shedding)
            or (flow.unread_bytes and memory.is_congested(flow))
            or (flow.request_bytes + job.size > SMALL_REQUEST_BYTES and not memory.fits(job))
        ):
            return False
        flow.request_bytes += job.size
        memory.request_bytes += job.size
        self._count_start(job)
        return True

    def start(self, job: Job) -> None:
        """Start a job immediately, such as an urgent one."""
        job.flow.request_bytes += job.size
        self.memory.request_bytes += job.size
        self._count_start(job)

    def enqueue(self, job: Job) -> None:
        """Let a job wait. One with `response_bytes` has had its turn before, so it goes first."""
        flow, fits = job.flow, not job.is_sheddable or self.memory.fits(job)
        flow.request_bytes += job.size
        self.memory.request_bytes += job.size
        if not fits:
            job.on_decision(job, self.refusal(MEMORY_REASON, job.left))
            return
        job.queued_s = asyncio.get_running_loop().time()
        if job.response_bytes:
            ahead = next((n for n, each in enumerate(flow.jobs) if not each.response_bytes), None)
            flow.jobs.insert(len(flow.jobs) if ahead is None else ahead, job)
        else:
            flow.jobs.append(job)
        if flow not in self._listed:
            self._listed.add(flow)
            self._ready.append(flow)
        self._calm_intervals = 0
        self._schedule()
        self._watch()
        self._count_handled()

    def _count_handled(self) -> None:
        self._handled += 1
        if self._handled >= HEARTBEAT_JOBS:
            self._handled = 0
            self.send_heartbeats()

    def finish(self, job: Job) -> None:
        """Release everything that the job holds."""
        job.flow.request_bytes -= job.size
        self.memory.request_bytes -= job.size
        if job.response_bytes and job.generation:
            self.memory.reserve(job.flow, -job.response_bytes)
        if (age := self._generation - job.generation) < 2:
            self._executing -= job.cost
            if age:
                self._previous_cost -= job.cost
            self._stalled_ticks = 0
            if self._ready:
                self._schedule()

    def refusal(self, reason: str, count: int) -> Overloaded:
        """Count `count` requests as refused, and return their error."""
        self._refused[reason].inc(count)
        if reason != MEMORY_REASON:
            self._dropped += count
        retry_ms = random.randint(*SHED_RETRY_MS) if reason == SHED_REASON else RETRY_MS  # noqa: S311
        return Overloaded(
            f"{_CAUSES[reason]}; nothing was done. Retry with backoff, or keep fewer requests in "
            "flight",
            retry_after_ms=retry_ms,
            reason=reason,
        )

    def sheds_arrival(self) -> bool:
        """Return True, and count a refusal, if a request that is not parsed yet would be shed."""
        self._schedule()
        if len(self._ready) // 2 + self._expected < self._quota:
            self._expected += 1
            return False
        self._refused[SHED_REASON].inc()
        self._dropped += 1
        self._screened += 1
        self._count_handled()
        return True

    # --- scheduling ---------------------------------------------------------------------------

    def _count_start(self, job: Job) -> None:
        job.generation = self._generation
        self._executing += job.cost
        self._iteration_cost += job.cost
        self._iteration_jobs += 1
        if self._iteration_jobs >= SAMPLE_JOBS or self._iteration_cost >= self._quota:
            self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            loop = asyncio.get_running_loop()
            loop.call_soon(self._serve, loop, loop.time())

    def _serve(self, loop: asyncio.AbstractEventLoop, since_s: float) -> None:
        """Begin a loop iteration, and start waiting jobs in deficit round robin."""
        self._is_scheduled = False
        ready, now_s = self._ready, loop.time()
        if now_s - since_s > TARGET_S:
            # The backlog is in the sockets. A lower quota moves it here, where it can be seen.
            self._quota = max(QUOTA_MIN, min(self._quota, self._iteration_cost) // 2)
            self._calm_intervals = 0
            self._watch()
        # Even cheap refusals must not take all the CPU.
        self._quota = max(self._quota, min(self._window, self._screened // 3))
        self.free_passes = 0 if self._is_watching else FREE_PASSES
        self._started += self._iteration_cost
        self._iteration_cost = self._iteration_jobs = self._expected = self._screened = 0
        while ready and self._has_capacity():
            flow = ready.popleft()
            flow.deficit = min(flow.deficit, 0) + QUANTUM if ready else QUANTUM
            while flow.jobs and flow.deficit > 0 and not self._is_blocked(flow):
                self._start_next(flow, now_s)
            if not flow.jobs:
                self._listed.remove(flow)
            elif flow.deficit > 0:
                self._blocked.append(flow)
            else:
                ready.append(flow)
        self._has_drained |= not ready

    def _has_capacity(self) -> bool:
        return (
            self._executing < self._window
            and self._iteration_cost < self._quota
            and not self.is_store_backlogged(self.overload.is_shedding)
        )

    def _is_blocked(self, flow: Flow) -> bool:
        if flow.transport.is_closing():
            return False
        if flow.jobs[0].response_bytes:
            return not self.memory.may_respond(flow, flow.jobs[0].response_bytes)
        return self.memory.is_congested(flow)

    def _start_next(self, flow: Flow, now_s: float) -> None:
        job = flow.jobs.popleft()
        if flow.transport.is_closing():
            job.on_decision(job, self.refusal(ABANDONED_REASON, job.left))
            return
        flow.deficit -= job.cost
        self._waits.observe(now_s - job.queued_s)
        self.memory.reserve(flow, job.response_bytes)
        self._count_start(job)
        job.on_decision(job, None)

    def _shed(self, before_s: float) -> None:
        """Refuse the jobs that have waited since `before_s`, unless they wait for their client."""
        flows_left = max(SHED_FLOWS_MIN, self._quota)
        for flow in list(self._ready):
            if not flows_left:
                return
            jobs, kept, late = flow.jobs, [], []
            if not jobs or jobs[0].queued_s >= before_s or jobs[0].response_bytes:
                continue
            if len(self._ready) <= self._quota and sum(job.cost for job in jobs) <= QUANTUM:
                continue  # The flow is within its fair share, and its turn is near.
            while jobs and jobs[0].queued_s < before_s:
                if jobs[0].is_sheddable:
                    late.append(jobs.popleft())
                else:
                    kept.append(jobs.popleft())
            jobs.extendleft(reversed(kept))
            if late:
                flows_left -= 1
                refusal = self.refusal(SHED_REASON, sum([job.left for job in late]))
                for job in late:
                    job.on_decision(job, refusal)
                    self._count_handled()

    # --- the timer ----------------------------------------------------------------------------

    def _watch(self) -> None:
        if not self._is_watching:
            self._is_watching, self._started, self._dropped = True, 0, 0
            self.free_passes = 0
            self._interval_s = asyncio.get_running_loop().time()
            self._timer.start()

    def _begin_tick(self) -> float:
        """Start measuring the time until the next tick, and return its nominal length."""
        self._tick_began_s = asyncio.get_running_loop().time()
        self._tick_began_cpu_s = self._cpu_s()
        return TICK_S

    def _tick(self) -> None:
        now_s, memory = asyncio.get_running_loop().time(), self.memory
        # A process at its container's CPU limit uses little CPU time, but its timers are late.
        late_s = now_s - self._tick_began_s - TICK_S
        self._age_jobs(now_s, busy_s=self._cpu_s() - self._tick_began_cpu_s + late_s)
        if now_s - self._interval_s >= INTERVAL_S:
            self._end_interval(now_s)
        if self.overload.is_shedding:
            self._shed(now_s - TARGET_S)
        memory.measure()
        memory.is_backlogged = (
            bool(self._ready) and memory.request_bytes > memory.requests_max() / 2
        )
        if not memory.is_backlogged:
            memory.resume_uploads()
        self._unblock(now_s)
        if self._ready:
            self._schedule()
        is_calm = self._calm_intervals >= CALM_INTERVALS and not self.overload.is_shedding
        if is_calm and not self._listed and not memory.needs_watching:
            self._timer.stop()
            self._is_watching, self._window, self._quota = False, WINDOW_INITIAL, QUOTA_INITIAL

    def _age_jobs(self, now_s: float, busy_s: float) -> None:
        """Remove the jobs from the window that seem to wait for something other than the CPU."""
        period_s = SHEDDING_GENERATION_S if self.overload.is_shedding else GENERATION_S
        self._stalled_ticks += 1
        if busy_s < TICK_S / 2 or self._stalled_ticks >= STALLED_TICKS:
            self._generation, self._generation_s = self._generation + 2, now_s
            self._executing = self._previous_cost = self._stalled_ticks = 0
        elif now_s - self._generation_s >= period_s:
            self._generation, self._generation_s = self._generation + 1, now_s
            self._executing = self._previous_cost = self._executing - self._previous_cost

    def _unblock(self, now_s: float) -> None:
        blocked, self._blocked = self._blocked, []
        for flow in blocked:
            if flow.jobs and self._is_blocked(flow):
                self._blocked.append(flow)
                is_overdue = now_s - flow.jobs[0].queued_s > ADMISSION_WAIT_MS_MAX / 1_000
                if is_overdue and not flow.unread_bytes:  # Other clients hold the memory.
                    job = flow.jobs.popleft()
                    job.on_decision(job, self.refusal(MEMORY_REASON, job.left))
                continue
            self._ready.append(flow)
            for job in flow.jobs:  # The wait for a slow link is no reason to refuse a job.
                job.queued_s = now_s

    def _end_interval(self, now_s: float) -> None:
        per_s = self._started / (now_s - self._interval_s)
        window_min = SHEDDING_WINDOW_MIN if self.overload.is_shedding else WINDOW_MIN
        window = 2 * max(window_min, min(WINDOW_MAX, round(per_s * TARGET_S)))
        # Throughput shows the node's capacity only while requests are waiting.
        is_saturated = self.overload.is_shedding or (self._ready and not self._has_drained)
        self._window = window if is_saturated else max(window, self._window)
        # Larger batches are more efficient, and latency comes first only under overload.
        scale = 1 if self.overload.is_shedding else 2
        quota = scale * max(QUOTA_MIN, round(per_s * ITERATION_S))
        self._quota = quota if is_saturated else max(quota, self._quota)
        self._observe_backlog(now_s, round(per_s * INTERVAL_S))
        self._interval_s, self._started, self._dropped, self._has_drained = now_s, 0, 0, False
        self._calm_intervals += 1
        self._shed(now_s - ADMISSION_WAIT_MS_MAX / 1_000)
        self._closed.inc(self.memory.close_stalled())
        self.memory.resume_one_more()

    def _observe_backlog(self, now_s: float, started: int) -> None:
        backlog = retried = 0
        is_late = False
        for flow in self._ready:
            own = flow.reported_backlog + sum(job.cost for job in flow.jobs)
            backlog += own
            if flow.retries:
                retried += own
            elif flow.jobs:
                is_late |= (
                    flow.transport.is_closing() or now_s - flow.jobs[0].queued_s > HTTP_BURST_S
                )
        intervals = (now_s - self._interval_s) / INTERVAL_S
        may_shed = is_late or 2 * retried > backlog
        self.overload.observe(backlog, started, self._dropped, intervals, may_shed)

    def _register(self, registry: Registry) -> None:
        memory = self.memory
        text = "Requests that were refused or dropped before they started."
        self._refused = {
            reason: registry.counter("dss_admission_refused_total", text, reason=reason)
            for reason in _CAUSES
        }
        self._closed = registry.counter(
            "dss_admission_stalled_connections_total",
            "Connections that were closed because their stalled transfers held up other clients.",
        )
        self._waits = registry.histogram(
            "dss_admission_wait_seconds", "The wait of the requests that could not start at once."
        )
        registry.gauge(
            "dss_admission_waiting",
            "Requests that are waiting to start.",
            lambda: sum(job.left for flow in self._listed for job in flow.jobs),
        )
        registry.gauge(
            "dss_admission_shedding",
            "1 while the node refuses requests because of sustained overload.",
            lambda: int(self.overload.is_shedding),
        )
        registry.gauge(
            "dss_admission_bytes",
            "The size of the clients' incomplete uploads, pending requests and unread responses.",
            lambda: {
                ("uploads",): memory.upload_bytes,
                ("requests",): memory.request_bytes,
                ("responses",): memory.response_bytes,
            },
            ("kind",),
        )
