"""Admission control: a partition's leader refuses sends that one of the replicas has no room for.

The check runs before a command is proposed and never in `apply`, because replicas differ in their
memory and disk. Only sends are checked, so a full node can always be drained.

A queue may grow while it is smaller than QUEUE_HEADROOM_RATIO times the remaining capacity. A large
queue is therefore refused before the node is full, and smaller queues continue to work. Source:
Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches" (1998).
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
from dss.core.queueing.commands import Send, SendBodies, SendPlanned
from dss.core.queueing.machine import QueueMachine
from dss.core.queueing.sizes import (
    DEATH_HEADERS_BYTES,
    DEDUP_ID_BYTES,
    FREE_REASON_BYTES,
    send_memory,
)
from dss.services.metadata.view import MetadataView
from dss.services.queues.capacity import Capacity, Report, Usage
from dss.services.queues.partitions import Partitions

log = logging.getLogger("dss.queues")

LOG_EVERY_S: Final = 60.0
_RAISE: Final = {
    "memory": "give the queue nodes more memory (their container's limit, or QUEUE_MEMORY_MIB)",
    "disk": "free or add disk space for the node's data directory",
}


class Admission:
    """See the module.

    Attributes:
        refused: how many sends this node has refused as a leader, by resource.
    """

    def __init__(self, capacity: Capacity, partitions: Partitions, view: MetadataView) -> None:
        self._capacity = capacity
        self._partitions = partitions
        self._view = view
        self.refused: Counter[str] = Counter(dict.fromkeys(_RAISE, 0))
        self._logged_s = -LOG_EVERY_S

    def __call__(self, group: int, command: Any) -> Result | None:
        """Implement engine.ports.Admission."""
        if not isinstance(command, Send | SendBodies | SendPlanned):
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
        """Shorten the reason of a failed attempt while `queue` may not grow.

        A nack or reject is never refused, but its reason stays in memory with the dead letter.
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
        if (
            report is not None
            and machine is not None
            and machine.memory_bytes > max(0, report.free)
        ):
            resource = _scarcest(report)
            raise Unavailable(
                f"{node_id} has too little {resource} left for a replica of "
                f"{machine.memory_bytes // MIB} MiB. Drain the queues, or {_RAISE[resource]}"
            )

    def _fits(self, report: Report, queue: str, added: int) -> bool:
        """Check whether the node of `report` has room for `added` more bytes of `queue`.

        This node's replicas stand in for the other node's when the queue's size is computed.
        """
        machines = self._partitions.machines.values()
        size = sum(machine.memory_of(queue) for machine in machines)
        needed = added
        entry = self._view.queues.get(queue)
        if entry is not None and entry.settings.dead_letter_queue is not None:
            needed += DEATH_HEADERS_BYTES * sum(machine.length(queue) for machine in machines)
        return _has_room(report.memory, size, needed) and _has_room(report.disk, size, needed)

    def _refusal(self, report: Report, queue: str) -> Result:
        resource = _scarcest(report)
        usage = report.memory if resource == "memory" else report.disk
        machines = self._partitions.machines.values()
        # The report can be a second old, so the refused queue may have become the largest since.
        largest = max(
            (queue, report.largest_queue or queue),
            key=lambda name: sum(machine.memory_of(name) for machine in machines),
        )
        message = (
            f"{report.node_id} has too little {resource} left for queue {queue!r}: "
            f"{usage.used // MIB} of the {usage.capacity // MIB} MiB for messages are in use. "
            + self._remedy(largest, _RAISE[resource])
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
        memory = sum(machine.memory_of(largest) for machine in machines)
        if not memory:
            return f"To accept sends again, {raise_limit}"
        ids = sum(machine.dedup_ids(largest) for machine in machines)
        if 2 * ids * DEDUP_ID_BYTES > memory:
            contents = f"{ids} dedup_ids. Wait until they expire, shorten its dedup_window_ms"
        else:
            counts = self._partitions.counts(largest)
            contents = f"{views.in_words(counts)}. {views.makes_room(largest, counts)}"
        return f"The largest queue is {largest!r}, with {contents}, or {raise_limit}"


def _has_room(usage: Usage, size: int, needed: int) -> bool:
    """Check whether a queue of `size` bytes may take `needed` more of one resource."""
    free = usage.free - needed
    is_small = size + needed <= usage.capacity // NODE_SMALL_QUEUE_DIVISOR
    overdraft = usage.capacity // NODE_OVERDRAFT_DIVISOR if is_small else 0
    return size <= QUEUE_HEADROOM_RATIO * (free + overdraft)


def _scarcest(report: Report) -> str:
    return "memory" if report.memory.free <= report.disk.free else "disk"


def _is_tight(report: Report, added: int) -> bool:
    """Check cheaply whether a queue could be too large for the node's remaining capacity.

    The factor 2 covers the headers that messages gain in a `dead_letter_queue`.
    """
    return report.free - added < 2 * report.disk.used


def _is_duplicate(machine: QueueMachine | None, command: Send | SendBodies | SendPlanned) -> bool:
    """Check whether the send only repeats known dedup ids, and so needs no room."""
    return (
        machine is not None
        and isinstance(command, SendPlanned)
        and all(
            planned.dedup_id is not None and machine.remembers(command.queue, planned.dedup_id)
            for planned in command.messages
        )
    )
