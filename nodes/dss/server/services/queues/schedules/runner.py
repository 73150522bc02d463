"""Sends the runs of stored schedules, on the leaders of their partitions.

Once a second, and at each due time, the runner compares each queue's earliest due time with the
clock. A queue with due schedules gets a *pass*, which proposes one bounded command at a time. A run
that cannot be sent stays due, so it counts as missed until a later pass sends it.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from dss.base.cron import is_too_late
from dss.base.errors import DssError, Invalid, RemoteError
from dss.base.limits import KIB
from dss.base.task_formats import scoped_unique_id
from dss.base.task_ids import ID_HEADER, KIND_HEADER, new_task_id, parse_kind, queue_tag
from dss.base.tasks import TaskSet, supervised
from dss.server.common.periodic import aligned_delay_s
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import MessageWithOptions
from dss.server.core.queues.schedule_commands import Advance, Position, RunSchedules, Schedule
from dss.server.core.queues.schedule_store import DueKey
from dss.server.core.queues.sizes import payload_bytes
from dss.server.services.queues.record_budget import RESULTS_FULL, stores_result
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.schedules.run_times import Interval, RunTimes
from dss.server.services.queues.send.queue_limits import QueueLimits, has_limits
from dss.server.services.queues.task_views import worker_task_name

log = logging.getLogger("dss.queues")

INTERVAL_S: Final = 1.0
RUNS_MAX: Final = 100
RUNS_BYTES_MAX: Final = 256 * KIB
"""The most schedules, and about the most bytes of messages, in one command."""
PASSES_MAX: Final = 8
"""How many passes of a node have a command in progress at once."""
BACKOFF_FACTOR: Final = 10
BACKOFF_S_MAX: Final = 30.0
"""After a pass has left runs unsent, the next one waits ten times as long as it took to skip them,
up to this long.
"""
LOG_EVERY_S: Final = 60.0


class Step(NamedTuple):
    """What a command does for one schedule."""

    advance: Advance
    message: MessageWithOptions | None


def run_message(queue: str, template: MessageWithOptions) -> MessageWithOptions:
    """Return the message of a schedule's run, which has a new id if it is a task."""
    headers = template.message.headers or {}
    if (kind := parse_kind(headers.get(KIND_HEADER, ""))) is None:
        return template
    task_id = new_task_id() + (queue_tag(queue) if kind.framework == "django" else "")
    message = replace(template.message, headers={**headers, ID_HEADER: task_id})
    return replace(template, message=message)


def plan(queue: str, schedule: Schedule, interval: Interval, now_ms: int) -> Step:
    """Decide what a due schedule sends. Of several missed runs, only the latest counts."""
    advance = Advance(schedule.name, schedule.version, Position(now_ms, interval.next_ms))
    run_ms = interval.latest_ms
    catch_up_s = math.inf if schedule.catch_up_ms is None else schedule.catch_up_ms / 1_000
    is_owed = run_ms > schedule.position.handled_ms
    if not is_owed or is_too_late(run_ms / 1_000, now_ms / 1_000, catch_up_s):
        return Step(advance, None)
    message = run_message(queue, schedule.template)
    # As in any other send, a `unique_id` merges only the calls of one task.
    if message.unique_id and (task := worker_task_name(message.message.body)) is not None:
        message = replace(message, unique_id=scoped_unique_id(task, message.unique_id))
    return Step(replace(advance, run_ms=run_ms), message)


class ScheduleRunner:
    """Sends the due runs in the partitions that this node leads.

    Args:
        entry_of: returns a queue's definition, if this node has it.
    """

    def __init__(
        self,
        partitions: Partitions,
        limits: QueueLimits,
        run_times: RunTimes,
        entry_of: Callable[[str], QueueEntry | None],
    ) -> None:
        self._partitions = partitions
        self._limits = limits
        self._run_times = run_times
        self._entry_of = entry_of
        self._passes: set[tuple[int, str]] = set()
        """The partitions and queues that have a pass, or wait after one."""
        self._slots = asyncio.Semaphore(PASSES_MAX)
        self._logged_s = -math.inf
        self._tasks = TaskSet()

    def start(self) -> None:
        self._tasks.spawn(self._run())

    def stop(self) -> None:
        self._tasks.cancel()

    @supervised
    async def _run(self) -> None:
        while True:
            delay_s = aligned_delay_s(INTERVAL_S)
            for partition, queue, due_ms in self._due_times():
                left_ms = due_ms - self._partitions.unix_ms()
                if left_ms > 0:
                    delay_s = min(delay_s, (left_ms + 1) / 1_000)
                elif (partition, queue) not in self._passes:
                    self._passes.add((partition, queue))
                    self._tasks.spawn(self._pass(partition, queue))
            await asyncio.sleep(delay_s)

    def _due_times(self) -> Iterator[tuple[int, str, int]]:
        for partition in self._partitions.led:
            for queue, table in self._partitions.machines[partition].schedules.tables.items():
                if (due_ms := table.due_ms) is not None:
                    yield partition, queue, due_ms

    async def _pass(self, partition: int, queue: str) -> None:
        """Visit each schedule that is due now once, in the order of their due times."""
        clock = asyncio.get_running_loop().time
        until_ms = self._partitions.unix_ms()
        after: DueKey = (0, "")
        wasted_s = 0.0
        try:
            while True:
                async with self._slots:
                    started_s = clock()
                    entry = self._entry_of(queue)
                    due = self._due(partition, entry, until_ms, after) if entry else []
                    if entry is None or not due:
                        break
                    last, is_complete = await self._advance(partition, entry, due)
                after = (last.position.next_ms, last.name)
                wasted_s += 0.0 if is_complete else clock() - started_s
                await asyncio.sleep(0)
            if wasted_s:
                await asyncio.sleep(min(BACKOFF_FACTOR * wasted_s, BACKOFF_S_MAX))
        except DssError as error:
            if partition in self._partitions.led:
                self._log_delay(queue, error.message)
        finally:
            self._passes.discard((partition, queue))

    def _due(
        self, partition: int, entry: QueueEntry, until_ms: int, after: DueKey
    ) -> list[Schedule]:
        if partition not in self._partitions.led:
            return []
        table = self._partitions.machines[partition].schedules.tables.get(entry.name)
        return table.due(until_ms, after, RUNS_MAX) if table else []

    async def _advance(
        self, partition: int, entry: QueueEntry, due: Sequence[Schedule]
    ) -> tuple[Schedule, bool]:
        """Advance the first few due schedules.

        Return the last one that was visited, and False if any visited one is still due.
        """
        now_ms = max(self._partitions.unix_ms(), due[-1].position.next_ms)
        intervals = await self._run_times.around([schedule.timing for schedule in due], now_ms)
        steps: list[Step] = []
        visited = size = 0
        for schedule in due:
            interval = intervals.get(schedule.timing)
            if interval is None or size >= RUNS_BYTES_MAX:
                break
            visited += 1
            if isinstance(interval, Invalid):
                # The schedule stays due, because another leader may have its time zone.
                self._log_delay(entry.name, f"schedule {schedule.name!r}: {interval.message}")
            else:
                steps.append(plan(entry.name, schedule, interval, now_ms))
                size += payload_bytes(schedule.template)
        return due[visited - 1], await self._submit(partition, entry, steps) == visited

    async def _submit(self, partition: int, entry: QueueEntry, steps: list[Step]) -> int:
        """Propose the steps, and return how many were accepted. Raise if the queue is full."""
        if not steps:
            return 0
        messages = tuple([step.message for step in steps if step.message is not None])
        advances = tuple([step.advance for step in steps])
        if messages and has_limits(entry.settings):
            try:
                await self._limits.check(entry, messages)
            except RemoteError:
                if len(steps) == 1:
                    raise
                half = len(steps) // 2  # The queue may have space for some of the runs.
                accepted = await self._submit(partition, entry, steps[:half])
                return accepted + await self._submit(partition, entry, steps[half:])
        command = RunSchedules(entry.name, entry.incarnation, messages, advances)
        status, body = await self._partitions.submit(partition, command)
        if status < 400:
            return len(steps)
        others = [step for step in steps if not (step.message and stores_result(step.message))]
        if body.get("code") != RESULTS_FULL or len(others) == len(steps):
            raise RemoteError(status, body)
        self._log_delay(entry.name, body["message"])
        return await self._submit(partition, entry, others)

    def _log_delay(self, queue: str, reason: str) -> None:
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._logged_s + LOG_EVERY_S:
            self._logged_s = now_s
            log.warning("queue %r: the runs of stored schedules are delayed: %s", queue, reason)
