"""Admission control: a partition's leader refuses a send if its replicas lack the capacity.

Every replica must have the memory for a send, but only a quorum needs the disk space. The other
replicas stop storing entries before their disks run out (engine/disk_space.py).

The check runs before a command is proposed and never in `apply`, because replicas differ in their
memory and disk. Receives and settlements are never checked, so consumers can drain a full node.

A queue may grow while its size is below QUEUE_HEADROOM_RATIO times the node's free capacity. A
large queue therefore stops accepting messages before the node is full, which leaves space for
smaller queues.
"""

import logging
import time
from collections import Counter
from collections.abc import Callable
from itertools import product
from typing import Any, Final

from dss.base.errors import DssError, Unavailable
from dss.base.ids import GroupId, group_partition
from dss.base.limits import MIB
from dss.base.task_formats import OUTBOX_HOLD_HEADER
from dss.base.task_ids import ID_HEADER, task_key
from dss.server.common.internal_limits import NODE_OVERDRAFT_DIVISOR, NODE_SMALL_QUEUE_DIVISOR
from dss.server.core.machine import Result
from dss.server.core.queues import views
from dss.server.core.queues.commands import (
    Message,
    Redrive,
    Restore,
    RestoreRecords,
    Send,
    SendBodies,
    SendWithOptions,
)
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.schedule_commands import PutSchedule
from dss.server.core.queues.sizes import messages_memory, send_memory
from dss.server.core.queues.task_lookup import look_up
from dss.server.core.queues.workflows.commands import RecordSteps, SendChildren, SignalRun
from dss.server.observe.resources import Usage
from dss.server.services.queues.capacity import Capacity, Report
from dss.server.services.queues.record_budget import RecordBudget, stores_result
from dss.server.services.queues.replicas.partitions import Partitions

log = logging.getLogger("dss.queues")

QUEUE_HEADROOM_RATIO: Final = 16
"""A queue may grow until it is this many times as large as the node's remaining free capacity. One
queue can therefore use 16/17 of the node's capacity, and the rest stays available to other queues.
"""
LOG_EVERY_S: Final = 60.0
OMITTED_REASON: Final = "(not stored: a queue node is out of memory)"
"""Replaces the reason of a failure. All dead letters with the same reason share its memory."""
_REMEDIES: Final = {
    "memory": "give the queue nodes more memory (their container's limit, or QUEUE_MEMORY_MIB)",
    "disk": "free or add disk space for the node's data directory",
}


class Admission:
    """Checks sends and partition moves against the memory and disk that the replicas have left.

    Args:
        doubt: returns the error for a send to a Raft group whose data may be the wrong copy. The
            message would be lost when the right copy is put back.

    Attributes:
        refused: how many sends this node has refused as a leader, by resource.
        left_behind: the peers whose disks are full, or that cannot catch up.
        is_common_queue: returns True if every client may know a queue's name. A refusal names no
            other queue, because the leader does not know the scope of the producer's token.
    """

    def __init__(
        self,
        capacity: Capacity,
        partitions: Partitions,
        records: RecordBudget,
        doubt: Callable[[int], DssError | None],
    ) -> None:
        self._doubt = doubt
        self._records = records
        self._capacity = capacity
        self._partitions = partitions
        self.refused: Counter[str] = Counter(dict.fromkeys(_REMEDIES, 0))
        self.left_behind: set[str] = set()
        self.is_common_queue: Callable[[str], bool] = lambda name: True
        self._logged_s = -LOG_EVERY_S
        self._measured: dict[str, dict[str, int]] = {}
        self._measured_with: Report | None = None

    def __call__(self, group: int, command: Any) -> Result | None:
        """Return an error if `command` is a send that the replicas have no capacity for.

        Implements engine.ports.Admission.
        """
        if not isinstance(command, (Send, SendBodies, SendWithOptions, Restore)):
            if isinstance(command, (RecordSteps, SignalRun, SendChildren)):
                return self._check_run(group, command)
            if type(command) is PutSchedule:  # It takes about as much memory as one of its runs.
                message = Message(command.schedule.template.message.body)
                return self(group, Send(command.queue, command.incarnation, (message,)))
            if type(command) is RestoreRecords:
                return self._records.refusal(group_partition(GroupId(group)))
            return self._check_redrive(group, command) if type(command) is Redrive else None
        if (error := self._doubt(group)) is not None:
            return error.status, error.body()
        if self._capacity.has_tight_records() and isinstance(command, (Send, SendWithOptions)):
            partition = group_partition(GroupId(group))
            machine = self._partitions.machines.get(partition)
            has_result = any(map(stores_result, command.messages)) and _adds_data(machine, command)
            if has_result and (refusal := self._records.refusal(partition)):
                return refusal
        added = send_memory(command)
        tight = _tight(self._capacity.reports(), added)
        if not tight:
            return None
        partition = group_partition(GroupId(group))
        replicas = self._replicas(partition)
        resources = ["disk", "memory"]
        if self._has_disk_quorum(partition, command.queue, added):
            resources.remove("disk")
            # A suspended replica takes no more memory, and draining the queues frees none there.
            tight = [r for r in tight if r.disk.free > 0 or r.node_id not in self.left_behind]
        for report, resource in product(tight, resources):
            if report.node_id in replicas and self._lacks(report, resource, command.queue, added):
                if not _adds_data(self._partitions.machines.get(partition), command):
                    return None
                return self._refusal(report, resource, command.queue)
        return None

    def _check_run(
        self, group: int, command: RecordSteps | SignalRun | SendChildren
    ) -> Result | None:
        """Admit the work of existing runs for longer than sends, because it lets them end.

        New children stop when a node is full. Other work may use the overdraft of small queues.
        """
        if (error := self._doubt(group)) is not None:
            return error.status, error.body()
        partition = group_partition(GroupId(group))
        has_children = False
        if isinstance(command, RecordSteps):
            has_children = command.gather is not None and bool(command.gather.parts)
            added = command.size
        elif isinstance(command, SignalRun):
            added = command.entry.size
        else:
            has_result = self._capacity.has_tight_records() and any(
                map(stores_result, command.messages)
            )
            if has_result and (refusal := self._records.refusal(partition)):
                return refusal
            added = messages_memory(command.messages)
        for report in _tight(self._capacity.reports(), added) if added else ():
            if (
                report.node_id not in self._replicas(partition)
                or report.node_id in self.left_behind
            ):
                continue
            for resource, usage in (("memory", report.memory), ("disk", report.disk)):
                if _has_capacity(usage, 0, added) and not (has_children and usage.free < added):
                    continue
                if resource == "memory" or not self._has_disk_quorum(partition, "", added):
                    return self._refusal(report, resource, command.queue)
        return None

    def _has_disk_quorum(self, partition: int, queue: str, added: int) -> bool:
        """Return True if the partition can store a send without the replicas that lack space."""
        members = self._partitions.members(partition)
        ids = (voter.node_id for voter in members.voters if voter.node_id not in self.left_behind)
        reports = filter(None, map(self._capacity.of, ids))
        count = sum(not self._lacks(report, "disk", queue, added) for report in reports)
        return partition in self._partitions.led and 2 * count > len(members.voters)

    def _check_redrive(self, group: int, command: Redrive) -> Result | None:
        """Refuse a redrive into a fair queue on a full node, because its keys need new memory."""
        partition = group_partition(GroupId(group))
        machine = self._partitions.machines.get(partition)
        if machine is None or (queue := machine.queue(command.queue)) is None:
            return None
        origins = [name for name, _ in queue.messages.failures.origins]
        targets = map(machine.queue, [command.to] if command.to else [queue.name, *origins])
        if fair := [target.name for target in targets if target and target.settings.fair]:
            for report in self._capacity.reports():
                is_full = not _has_capacity(report.memory, 0, 0)
                if is_full and report.node_id in self._replicas(partition):
                    return self._refusal(report, "memory", fair[0])
        return None

    def _replicas(self, partition: int) -> list[str]:
        members = self._partitions.members(partition)
        return [member.node_id for member in members.voters + members.learners]

    def limit_reason(self, reason: str) -> str:
        """Return a nack's or reject's `reason`, or a short substitute if a node is out of memory.

        A nack or reject is never refused, but its reason stays in memory with the dead letter.
        """
        has_memory = all(report.memory.free > 0 for report in self._capacity.reports())
        return reason if has_memory or not reason else OMITTED_REASON

    def check_move(self, node_id: str, partition: int) -> None:
        """Raise Unavailable if a replica of `partition` would overfill the node."""
        report, machine = self._capacity.of(node_id), self._partitions.machines.get(partition)
        if report is None or machine is None:
            return
        size = machine.memory_bytes - (machine.payloads.memory if machine.can_spill else 0)
        memory = size + max(0, machine.copy_bytes - report.largest_copy)
        needs = {"memory": memory, "disk": machine.payload_bytes}
        records = report.record_memory
        spare = records.free + records.capacity // NODE_OVERDRAFT_DIVISOR
        if machine.record_totals.memory > max(0, spare):
            raise Unavailable(
                f"{node_id} has too little memory left for a replica's task records. Wait until "
                f"results expire, or {_REMEDIES['memory']}"
            )
        for resource, usage in (("memory", report.memory), ("disk", report.disk)):
            # With the overdraft, a replaced node can take as much as its full peers hold.
            if needs[resource] >= usage.free + usage.capacity // NODE_OVERDRAFT_DIVISOR:
                raise Unavailable(
                    f"{node_id} has too little {resource} left for a replica of "
                    f"{needs[resource] // MIB} MiB. Drain the queues, or {_REMEDIES[resource]}"
                )

    def _lacks(self, report: Report, resource: str, queue: str, added: int) -> bool:
        """Return True if a node has too little of a resource for `added` more bytes of `queue`."""
        usage = report.memory if resource == "memory" else report.disk
        return not _has_capacity(usage, self._measure(queue)[resource], added)

    def _measure(self, queue: str) -> dict[str, int]:
        """Return the memory and the disk space that `queue` uses.

        Both figures are measured on this node's replicas, and also serve as estimates for other
        nodes. They are cached until this node's usage is measured again.
        """
        own = self._capacity.own()
        if own is not self._measured_with:
            self._measured, self._measured_with = {}, own
        if queue not in self._measured:
            machines = self._partitions.machines.values()
            self._measured[queue] = {
                "memory": sum(each.memory_of(queue) for each in machines),
                "disk": sum(each.disk_of(queue) for each in machines),
            }
        return self._measured[queue]

    def _refusal(self, report: Report, resource: str, queue: str) -> Result:
        usage = report.memory if resource == "memory" else report.disk
        reported = report.largest_queue if resource == "memory" else report.largest_on_disk
        # The report can be a second old, so the refused queue may have become the largest since.
        largest = max(queue, reported or queue, key=lambda name: self._measure(name)[resource])
        message = (
            f"{report.node_id} has too little {resource} left for queue {queue!r}: "
            f"{usage.used // MIB} of the {usage.capacity // MIB} MiB for messages are in use. "
        )
        remedy = self._remedy(largest, resource)
        self.refused[resource] += 1
        if time.monotonic() - self._logged_s >= LOG_EVERY_S:
            self._logged_s = time.monotonic()
            log.warning("refusing sends: %s%s", message, remedy)
        is_named = largest == queue or self.is_common_queue(largest)
        if not is_named:
            remedy = (
                "Another queue is the largest. An administrator finds it with `dss queue list`, "
                f"and can drain it, or {_REMEDIES[resource]}"
            )
        return 429, {
            "code": "queue_full",
            "message": message + remedy,
            "retry_after_ms": 1_000,
            "resource": resource,
            "node": report.node_id,
            **({"largest_queue": largest} if is_named else {}),
        }

    def _remedy(self, largest: str, resource: str) -> str:
        machines = self._partitions.machines.values()
        size, raise_limit = self._measure(largest)[resource], _REMEDIES[resource]
        if not size:
            return f"To accept sends again, {raise_limit}"
        if resource == "memory" and 2 * sum(one.dedup_memory(largest) for one in machines) > size:
            ids = sum(machine.dedup_ids(largest) for machine in machines)
            contents = f"{ids} dedup_ids. Wait until they expire, shorten its dedup_window_ms"
        elif 2 * sum(one.schedules.memory_of(largest) for one in machines) > size:
            count = sum(machine.schedules.count(largest) for machine in machines)
            contents = f"{count} stored schedules. Delete some of them"
        elif not any(machine.counts(largest) for machine in machines):
            contents = (
                "the token buckets of past keys. Wait until they are full, raise its key_rate"
            )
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


def _tight(reports: list[Report], added: int) -> list[Report]:
    """Return the nodes that are about half full, so that a send needs the exact check."""
    return [
        report
        for report in reports
        if 2 * report.memory.used + added > report.memory.capacity
        or 2 * report.disk.used + added > report.disk.capacity
    ]


def _adds_data(
    machine: QueueMachine | None, command: Send | SendBodies | SendWithOptions | Restore
) -> bool:
    """Return False for the retry of a command that was applied. A full node still accepts that."""
    return not _is_duplicate(machine, command) or _adds_alias(machine, command)


def _is_duplicate(
    machine: QueueMachine | None, command: Send | SendBodies | SendWithOptions | Restore
) -> bool:
    """Return True if every message in `command` is a duplicate, so that none will be stored."""
    if isinstance(command, Restore):
        queue = machine.queue(command.queue) if machine else None
        reached = queue.restores.get(command.id, 0) if queue else 0
        return all(item.position <= reached for item in (*command.messages, *command.history))
    return (
        machine is not None
        and isinstance(command, SendWithOptions)
        and all(
            # A merged send would still store a new `dedup_id`.
            machine.remembers(
                command.queue, item.dedup_id, None if item.dedup_id else item.unique_id
            )
            and OUTBOX_HOLD_HEADER not in (item.message.headers or ())
            for item in command.messages
        )
    )


def _adds_alias(
    machine: QueueMachine | None, command: Send | SendBodies | SendWithOptions | Restore
) -> bool:
    """Return True if a duplicate has a new task id, which takes memory. A retried send has none."""
    if machine is None or not isinstance(command, SendWithOptions):
        return False
    ids = [(item.message.headers or {}).get(ID_HEADER) for item in command.messages]
    return any(look_up(machine, command.queue, task_key(each), 0) is None for each in ids if each)
