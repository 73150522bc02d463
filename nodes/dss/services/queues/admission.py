"""Admission control: a partition's leader refuses a send if a replica lacks the capacity for it.

The check runs before a command is proposed and never in `apply`, because replicas differ in their
memory and disk. Only sends are checked, so consumers can always drain a full node.

A queue may grow while its size is below QUEUE_HEADROOM_RATIO times the node's free capacity. A
large queue therefore stops accepting messages before the node is full, which leaves space for
smaller queues.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from typing import Any, Final

from dss.base.errors import Unavailable
from dss.base.ids import GroupId, group_partition
from dss.base.limits import (
    MIB,
    NODE_OVERDRAFT_DIVISOR,
    NODE_SMALL_QUEUE_DIVISOR,
    QUEUE_HEADROOM_RATIO,
)
from dss.core.machine import Result
from dss.core.queueing import views
from dss.core.queueing.commands import Send, SendBodies, SendWithOptions
from dss.core.queueing.machine import QueueMachine
from dss.core.queueing.sizes import (
    DEAD_LETTER_HEADERS_BYTES,
    DEDUP_ID_BYTES,
    FREE_REASON_BYTES,
    send_memory,
)
from dss.services.metadata.view import MetadataView
from dss.services.queues.capacity import Capacity, Report, Usage
from dss.services.queues.partitions import Partitions

log = logging.getLogger("dss.queues")

LOG_EVERY_S: Final = 60.0
_REMEDIES: Final = {
    "memory": "give the queue nodes more memory (their container's limit, or QUEUE_MEMORY_MIB)",
    "disk": "free or add disk space for the node's data directory",
}


class Admission:
    """Checks sends and partition moves against the memory and disk that the replicas have left.

    Attributes:
        refused: how many sends this node has refused as a leader, by resource.
    """

    def __init__(self, capacity: Capacity, partitions: Partitions, view: MetadataView) -> None:
        self._capacity = capacity
        self._partitions = partitions
        self._view = view
        self.refused: Counter[str] = Counter(dict.fromkeys(_REMEDIES, 0))
        self._logged_s = -LOG_EVERY_S
        self._measured: dict[str, tuple[int, int]] = {}
        self._measured_with: Report | None = None

    def __call__(self, group: int, command: Any) -> Result | None:
        """Return an error if `command` is a send that a replica has no memory or disk space for.

        Implements engine.ports.Admission.
        """
        if not isinstance(command, Send | SendBodies | SendWithOptions):
            return None
        added = send_memory(command)
        tight = [report for report in self._capacity.reports() if _is_tight(report, added)]
        if not tight:
            return None
        partition = group_partition(GroupId(group))
        members = self._partitions.members(partition)
        replicas = [member.node_id for member in members.voters + members.learners]
        for report in tight:
            if report.node_id in replicas and not self._fits(report, command.queue, added):
                if _is_duplicate(self._partitions.machines.get(partition), command):
                    return None
                return self._refusal(report, command.queue)
        return None

    def limit_reason(self, queue: str, reason: str) -> str:
        """Return the `reason` text of a nack or reject, truncated if `queue` is out of space.

        The queue is out of space if any node has no capacity left for it. The reason is stored with
        the dead letter, so it uses memory. These requests are never refused for lack of capacity,
        so truncation is the only way to limit that memory.
        """
        if len(reason) <= FREE_REASON_BYTES and reason.isascii():
            return reason
        tight = (report for report in self._capacity.reports() if _is_tight(report, 0))
        if all(self._fits(report, queue, 0) for report in tight):
            return reason
        return reason[: FREE_REASON_BYTES - 3].encode("ascii", "replace").decode() + "..."

    def check_move(self, node_id: str, partition: int) -> None:
        """Raise Unavailable if a replica of `partition` would overfill the node."""
        report, machine = self._capacity.of(node_id), self._partitions.machines.get(partition)
        if report is None or machine is None:
            return
        size = machine.memory_bytes
        largest = report.memory.used - report.disk.used
        needs = {"memory": size + max(0, size - largest), "disk": size}
        for resource, usage in (("memory", report.memory), ("disk", report.disk)):
            # With the overdraft, a replaced node can take as much as its full peers hold.
            if needs[resource] >= usage.free + usage.capacity // NODE_OVERDRAFT_DIVISOR:
                raise Unavailable(
                    f"{node_id} has too little {resource} left for a replica of {size // MIB} MiB. "
                    f"Drain the queues, or {_REMEDIES[resource]}"
                )

    def _fits(self, report: Report, queue: str, added: int) -> bool:
        """Return True if a node's usage `report` shows space for `added` more bytes of `queue`."""
        size, reserved = self._measure(queue)
        needed = added + reserved
        return _has_capacity(report.memory, size, needed) and _has_capacity(
            report.disk, size, needed
        )

    def _measure(self, queue: str) -> tuple[int, int]:
        """Return (bytes of memory that the queue uses, bytes to reserve for dead-lettering).

        The reserve covers the headers that the queue's messages would gain if they all moved to its
        dead-letter queue. Both figures are measured on this node's replicas, and also serve as
        estimates for other nodes. They are cached until this node's usage is measured again.
        """
        own = self._capacity.own()
        if own is not self._measured_with:
            self._measured, self._measured_with = {}, own
        if queue not in self._measured:
            machines = self._partitions.machines.values()
            entry, reserved = self._view.queues.get(queue), 0
            if entry is not None and entry.settings.dead_letter_queue is not None:
                reserved = DEAD_LETTER_HEADERS_BYTES * sum(each.length(queue) for each in machines)
            self._measured[queue] = sum(each.memory_of(queue) for each in machines), reserved
        return self._measured[queue]

    def _refusal(self, report: Report, queue: str) -> Result:
        resource = "memory" if report.memory.free <= report.disk.free else "disk"
        usage = report.memory if resource == "memory" else report.disk
        # The report can be a second old, so the refused queue may have become the largest since.
        largest = max(queue, report.largest_queue or queue, key=self._measure)
        message = (
            f"{report.node_id} has too little {resource} left for queue {queue!r}: "
            f"{usage.used // MIB} of the {usage.capacity // MIB} MiB for messages are in use. "
            + self._remedy(largest, _REMEDIES[resource])
        )
        self.refused[resource] += 1
        if time.monotonic() - self._logged_s >= LOG_EVERY_S:
            self._logged_s = time.monotonic()
            log.warning("refusing sends: %s", message)
        return 429, {
            "code": "queue_full",
            "message": message,
            "retry_after_ms": 1_000,
            "resource": resource,
            "node": report.node_id,
            "largest_queue": largest,
        }

    def _remedy(self, largest: str, raise_limit: str) -> str:
        machines = self._partitions.machines.values()
        memory, _ = self._measure(largest)
        if not memory:
            return f"To accept sends again, {raise_limit}"
        ids = sum(machine.dedup_ids(largest) for machine in machines)
        if 2 * ids * DEDUP_ID_BYTES > memory:
            contents = f"{ids} dedup_ids. Wait until they expire, shorten its dedup_window_ms"
        else:
            counts = self._partitions.counts(largest)
            contents = f"{views.describe_counts(counts)}. {views.suggest_remedy(largest, counts)}"
        return f"The largest queue is {largest!r}, with {contents}, or {raise_limit}"


def _has_capacity(usage: Usage, size: int, needed: int) -> bool:
    """Check whether a queue of `size` bytes may grow by `needed` bytes of memory or disk."""
    free = usage.free - needed
    is_small = size + needed <= usage.capacity // NODE_SMALL_QUEUE_DIVISOR
    overdraft = usage.capacity // NODE_OVERDRAFT_DIVISOR if is_small else 0
    return size <= QUEUE_HEADROOM_RATIO * (free + overdraft)


def _is_tight(report: Report, added: int) -> bool:
    """Return True if the node may be too full to store `added` more bytes.

    This is a cheap first test: if it returns False, the per-queue capacity check is skipped. It
    returns True if the free capacity would fall below twice the stored bytes. The factor 2 allows
    for the headers that messages gain when they move to a dead-letter queue.
    """
    return report.free - added < 2 * report.disk.used


def _is_duplicate(
    machine: QueueMachine | None, command: Send | SendBodies | SendWithOptions
) -> bool:
    """Return True if every message in `command` is a duplicate, so that none will be stored."""
    return (
        machine is not None
        and isinstance(command, SendWithOptions)
        and all(
            item.dedup_id is not None and machine.remembers(command.queue, item.dedup_id)
            for item in command.messages
        )
    )
