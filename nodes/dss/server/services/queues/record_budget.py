"""A leader's decisions about the budget for ended records, which it writes to the log.

A state machine cannot know how full the other replicas are. docs/internals/tasks.md has the rules.
"""

import asyncio
import math
from typing import Final

from dss.base.levels import TASK_RECORDS_LEVEL
from dss.base.limits import MIB
from dss.base.task_ids import KIND_HEADER, parse_kind
from dss.base.tasks import TaskSet, supervised
from dss.server.common.periodic import aligned_delay_s
from dss.server.core.machine import Result
from dss.server.core.queues.commands import (
    BulkResult,
    MessageWithOptions,
    RefuseResults,
    TrimRecords,
)
from dss.server.core.queues.machine import QueueMachine
from dss.server.observe.resources import Usage
from dss.server.services.queues.capacity import Capacity, Report
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.types import AnyMessage, as_kind

INTERVAL_S: Final = 1.0
TRIM_FROM: Final = 0.5
"""From this share of the budget on, the oldest records without a result TTL are dropped."""
OPTIONAL_SHARE_MIN: Final = 0.05
"""Those records always keep this share, so that a waiting caller still finds its task's end."""
REFUSE_SENDS_FROM: Final = 0.9
RESULTS_FULL: Final = "results_full"
"""The error code of a send whose result would probably not fit."""


def stores_result(message: AnyMessage) -> bool:
    """Return True if a message is a task whose kind has a result TTL."""
    headers = (message.message if isinstance(message, MessageWithOptions) else message).headers
    kind = parse_kind(headers.get(KIND_HEADER, "")) if headers else None
    return kind is not None and kind.result_ttl_ms > 0


class RecordBudget:
    """Keeps the records of the partitions that this node leads within their replicas' budgets.

    Attributes:
        refused: how many send commands this node has refused as a leader.
    """

    def __init__(self, partitions: Partitions, capacity: Capacity) -> None:
        self._partitions = partitions
        self._capacity = capacity
        self._tasks = TaskSet()
        self._is_refusing: set[int] = set()
        """The partitions whose `RefuseResults` is in flight."""
        self.refused = 0

    def start(self) -> None:
        self._tasks.spawn(self._run())

    def stop(self) -> None:
        self._tasks.cancel()

    def refusal(self, partition: int) -> Result | None:
        """Return the error for work that would add results, if the budget is nearly full."""
        usage, resource, node = self._fullest(partition)
        if usage.used < REFUSE_SENDS_FROM * usage.capacity:
            return None
        self.refused += 1
        return 429, {
            "code": RESULTS_FULL,
            "message": f"{node} has too little {resource} left for the results of tasks: "
            f"{usage.used // MIB} of the {usage.capacity // MIB} MiB are in use. Wait until "
            f"results expire, shorten their result_ttl, or give the queue nodes more {resource}",
            "retry_after_ms": 1_000,
            "resource": resource,
            "node": node,
        }

    def before_results(self, partition: int) -> None:
        """Stop storing results as soon as the budget is full, not at the next interval."""
        machine = self._partitions.machines.get(partition)
        if machine is None or machine.refuses_results or partition in self._is_refusing:
            return
        if self._capacity.has_tight_records() and _share(self._fullest(partition)[0]) >= 1:
            self._is_refusing.add(partition)
            refusing = self._partitions.submit(partition, RefuseResults(True))
            refusing.add_done_callback(lambda _: self._is_refusing.discard(partition))

    def _reports(self, partition: int) -> list[Report]:
        members = self._partitions.members(partition)
        nodes = [member.node_id for member in members.voters + members.learners]
        return list(filter(None, map(self._capacity.of, nodes)))

    def _fullest(self, partition: int) -> tuple[Usage, str, str]:
        """Return the usage, the resource and the node of a partition's fullest budget."""
        reports = self._reports(partition) or [self._capacity.own()]
        usages = [(report.record_memory, "memory", report.node_id) for report in reports]
        # As for messages, a minority of full disks does not stop the partition.
        with_space = [report for report in reports if report.disk.free > 0]
        for report in with_space if 2 * len(with_space) > len(reports) else reports:
            usages.append((report.record_disk, "disk", report.node_id))
        return max(usages, key=lambda usage: _share(usage[0]))

    @supervised
    async def _run(self) -> None:
        while True:
            await asyncio.sleep(aligned_delay_s(INTERVAL_S))
            machines = self._partitions.machines
            led = [machines[partition] for partition in self._partitions.led]
            due = [machine for machine in led if _has_work(machine)]
            if due:
                await asyncio.gather(*map(self._maintain, due))

    async def _maintain(self, machine: QueueMachine) -> None:
        partition = machine.partition
        if partition not in self._partitions.led:
            return
        usage, resource, _ = self._fullest(partition)
        if machine.refuses_results != (_share(usage) >= 1):
            await self._partitions.submit(partition, RefuseResults(not machine.refuses_results))
        optional = math.ceil(
            self._excess_share(usage, resource) * machine.optional_record_totals.records
        )
        due_ms = machine.records_due_ms()
        has_work = optional > 0 or (due_ms is not None and due_ms <= self._partitions.unix_ms())
        while has_work:
            status, body = await self._partitions.submit(partition, TrimRecords(optional))
            if status >= 400:
                return
            result = as_kind(BulkResult, body)
            has_work, optional = result.more, result.until or 0

    def _excess_share(self, usage: Usage, resource: str) -> float:
        """Return the share of its records without a result TTL that each partition must drop."""
        excess = usage.used - TRIM_FROM * usage.capacity
        if excess <= 0:
            return 0.0
        # This node's replicas also serve as an estimate for other nodes.
        machines = self._partitions.machines.values()
        optional = sum(getattr(machine.optional_record_totals, resource) for machine in machines)
        droppable = optional - OPTIONAL_SHARE_MIN * usage.capacity
        return max(0.0, min(excess, droppable)) / max(1, optional)


def _has_work(machine: QueueMachine) -> bool:
    if machine.level < TASK_RECORDS_LEVEL:
        return False
    return machine.refuses_results or machine.records_due_ms() is not None


def _share(usage: Usage) -> float:
    return usage.used / max(1, usage.capacity)
