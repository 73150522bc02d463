"""The attempts that workers have finished. Each node keeps in memory what was reported to it."""

from collections import OrderedDict, defaultdict, deque
from collections.abc import Collection, Iterable
from heapq import nlargest, nsmallest
from time import monotonic
from typing import Final

import msgspec
from msgspec.structs import astuple, replace

from dss.base.heartbeats import FinishedAttempt, Heartbeat
from dss.base.limits import HEARTBEAT_CHARS_MAX, LIST_ITEMS_MAX, RECENT_TASKS_MAX
from dss.server.services.metadata.view import MetadataView
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

TASK_TOTALS_MAX: Final = 5_000
"""How many (queue, task name) pairs one node counts. It forgets the least recently used."""
LAST_ATTEMPTS_MAX: Final = 5_000
"""For how many task ids one node remembers the last reported attempt."""


class TaskTotals(msgspec.Struct, gc=False):
    """The finished attempts of the tasks with one name in one queue."""

    queue: str
    """The queue's name."""
    name: str
    """The task's name."""
    succeeded: int = 0
    """The number of attempts that succeeded."""
    retried: int = 0
    """The number of attempts that failed, and were retried."""
    snoozed: int = 0
    """The number of runs that ended with `Snooze`."""
    failed: int = 0
    """The number of attempts that failed, and were not retried."""
    cancelled: int = 0
    """The number of attempts that were cancelled while they ran."""
    mean_ms: float = 0.0
    """The mean duration of all these attempts, in ms."""
    max_ms: float = 0.0
    """The longest duration, in ms."""

    @property
    def count(self) -> int:
        return self.succeeded + self.retried + self.snoozed + self.failed + self.cancelled

    def add(self, other: TaskTotals) -> None:
        self.succeeded += other.succeeded
        self.retried += other.retried
        self.snoozed += other.snoozed
        self.failed += other.failed
        self.cancelled += other.cancelled
        self.mean_ms += (other.mean_ms - self.mean_ms) * other.count / self.count
        self.max_ms = max(self.max_ms, other.max_ms)


class FinishedTask(FinishedAttempt, forbid_unknown_fields=False):
    """An attempt that has ended recently."""

    queue: str
    """The queue's name."""
    process: str
    """The `host:pid` of the worker. It is empty if the task was cancelled before it started."""


def staleness_ms(attempt: FinishedAttempt) -> float:
    """Return the age by which a task's attempts are ordered. The latest has the lowest.

    An attempt sends its retry before it ends, so a quick retry can end first. Such an attempt
    therefore counts from its start.
    """
    is_sent_again = attempt.outcome in ("retried", "snoozed")
    return attempt.ago_ms + (attempt.duration_ms + 1 if is_sent_again else 0)


class FinishedTasks(msgspec.Struct):
    """The attempts that workers have reported to the queue nodes since those nodes started."""

    totals: list[TaskTotals]
    """The 1,000 most frequent tasks, most frequent first."""
    recent: list[FinishedTask]
    """The last 10 attempts that succeeded, and the last 10 that did not, newest first."""
    missing_nodes: list[str]
    """The queue nodes whose share is missing, because they do not respond."""


LIST: Final = Method[list[str], FinishedTasks]("queue.finished", 1_500)


class Finished:
    """Sums up the attempts in this node's heartbeats, and reads the sums of all nodes."""

    def __init__(self, transport: Transport, view: MetadataView) -> None:
        self._transport = transport
        self._view = view
        self._totals = OrderedDict[tuple[str, str], TaskTotals]()
        """The totals by (queue, task name), least recently updated first."""
        self._recent = defaultdict[tuple[str, bool], deque[tuple[float, FinishedTask]]](
            lambda: deque(maxlen=RECENT_TASKS_MAX)
        )
        """The attempts and their end times, by queue and success, so that failures stay listed."""
        self._last = OrderedDict[tuple[str, str], tuple[float, FinishedTask]]()
        """Each task's last attempt and its end time, by (queue, task id), oldest first."""

    def start(self) -> None:
        LIST.serve(self._transport, lambda _, queues: self._local(set(queues)))
        self._view.on_change(self._forget_deleted_queues)

    def record(self, queue: str, process: str, heartbeat: Heartbeat) -> None:
        for one in heartbeat.counts:
            new = TaskTotals(queue, one.name, mean_ms=one.total_ms / one.count, max_ms=one.max_ms)
            setattr(new, one.outcome, one.count)
            self._totals.setdefault((queue, one.name), TaskTotals(queue, one.name)).add(new)
            self._totals.move_to_end((queue, one.name))
            if len(self._totals) > TASK_TOTALS_MAX:
                self._totals.popitem(last=False)
        for attempt in heartbeat.recent:
            # mypy cannot count the fields that `astuple` returns.
            task = FinishedTask(*astuple(attempt), queue, process)  # type: ignore[call-arg]
            self._remember(task)

    def record_cancelled(self, queue: str, name: str, task_id: str) -> None:
        """List a task that was cancelled before any worker had started it."""
        name, task_id = name[:HEARTBEAT_CHARS_MAX], task_id[:HEARTBEAT_CHARS_MAX]
        self._remember(FinishedTask(name, task_id, "cancelled", 0, 0, "", queue, ""))

    def _remember(self, task: FinishedTask) -> None:
        ended_s = monotonic() - task.ago_ms / 1_000
        self._recent[task.queue, task.outcome == "succeeded"].append((ended_s, task))
        key = task.queue, task.task_id
        # A heartbeat lists its successes before its failures, whatever their order was.
        last = self.last_attempt(*key)
        if last is None or staleness_ms(task) <= staleness_ms(last):
            self._last[key] = ended_s, task
            self._last.move_to_end(key)
        if len(self._last) > LAST_ATTEMPTS_MAX:
            self._last.popitem(last=False)

    def last_attempt(self, queue: str, task_id: str) -> FinishedTask | None:
        """Return the task's last attempt that was reported to this node, if it is remembered."""
        if (found := self._last.get((queue, task_id))) is None:
            return None
        ended_s, task = found
        return replace(task, ago_ms=min(int(1_000 * (monotonic() - ended_s)), 2**40))

    def _forget_deleted_queues(self) -> None:
        for name in [key for key in self._totals if key[0] not in self._view.queues]:
            del self._totals[name]
        for kind in [key for key in self._recent if key[0] not in self._view.queues]:
            del self._recent[kind]
        for task in [key for key in self._last if key[0] not in self._view.queues]:
            del self._last[task]

    def _local(self, queues: Collection[str]) -> FinishedTasks:
        now_s = monotonic()
        recent = [
            replace(task, ago_ms=min(int(1_000 * (now_s - ended_s)), 2**40))
            for (queue, _), tasks in self._recent.items()
            if queue in queues
            for ended_s, task in tasks
        ]
        return _bounded((one for one in self._totals.values() if one.queue in queues), recent, [])

    async def collect(self, queues: list[str]) -> FinishedTasks:
        """Return the finished attempts of the queues, from the nodes that respond."""
        nodes = self._view.queue_nodes
        responses, _ = await LIST.call_each(self._transport, nodes, queues)
        parts = [self._local(set(queues)), *responses.values()]
        totals: dict[tuple[str, str], TaskTotals] = {}
        for one in (one for part in parts for one in part.totals):
            totals.setdefault((one.queue, one.name), TaskTotals(one.queue, one.name)).add(one)
        recent = [one for part in parts for one in part.recent]
        return _bounded(totals.values(), recent, [one for one in nodes if one not in responses])


def _bounded(
    totals: Iterable[TaskTotals], recent: list[FinishedTask], missing: list[str]
) -> FinishedTasks:
    kept = []
    for succeeded in (False, True):
        alike = [one for one in recent if (one.outcome == "succeeded") == succeeded]
        kept += nsmallest(RECENT_TASKS_MAX, alike, key=lambda one: one.ago_ms)
    kept.sort(key=lambda one: one.ago_ms)
    return FinishedTasks(nlargest(LIST_ITEMS_MAX, totals, key=lambda one: one.count), kept, missing)
