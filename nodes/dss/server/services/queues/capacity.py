"""How much more a queue node can store, and the usage reports that queue nodes exchange.

A node divides its memory limit as follows:

    the idle process      NODE_BASE_BYTES, plus the shares of the other roles in `dss serve`
    the queues            what each takes while it is empty (`Queue.overhead`)
    the Raft logs         1/8, at most LOG_BUDGET_BYTES_MAX (engine/log_budget.py)
    requests in flight    1/8
    buffered payloads     half as much as the logs (engine/payloads.py)
    ended records         5/32, at most a third of what they would otherwise leave to messages
    capacity              the rest: the indexes of all partitions, plus a snapshot of the largest
                          (engine/snapshotter.py).

Memory usage is estimated from the partitions' contents, because the process's resident size (RSS)
does not fall reliably when messages are deleted. The RSS corrects that estimate in two ways:

* If the RSS stays higher than the messages and Raft logs account for, the excess is treated as
  fragmentation and subtracted from the capacity. For example, after a backlog of small messages,
  Python keeps arenas that large messages cannot use. What the logs and the buffered payloads
  have freed is no such excess, because their own shares cover it, and they will use it again.
* If the RSS leaves less than the 1/8 for requests free, the node counts as full.

On disk, sends must leave DISK_RESERVE_BYTES free (at most 1/8 of the volume), plus the space to
rewrite every snapshot. Payloads in files are not part of any snapshot, so they count only once.
Ended records may take a third of the remaining space (record_budget.py).
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from dss.base.limits import DISK_RESERVE_BYTES, KIB, MIB
from dss.base.tasks import TaskSet, supervised
from dss.server.common.internal_limits import (
    DISK_RESERVE_DIVISOR,
    NODE_BASE_BYTES,
    NODE_OVERDRAFT_DIVISOR,
    PAYLOAD_BUFFER_DIVISOR,
)
from dss.server.common.periodic import aligned_delay_s
from dss.server.core.queues.machine import QueueMachine
from dss.server.engine.ports import Consensus
from dss.server.observe.resources import (
    STATE_BYTES_MIN,
    Resources,
    Usage,
    log_budget,
    request_budget,
)
from dss.server.services.queues.replicas.census import Census
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Peer, Transport

REPORT: Final = "queue.capacity"
REPORT_EVERY_S: Final = 0.2
REPORT_STEP_BYTES: Final = 256 * KIB
"""A node sends its peers a new usage report when its free capacity has changed by this much.
Free disk space, which other programs keep changing, must also have changed by 1%.
"""
FRAGMENTATION_REPORTS: Final = 15
"""Resident memory that messages and Raft logs do not account for is treated as fragmentation once
it has persisted for this many usage report intervals. That time is long enough that a snapshot's
temporary buffer is not mistaken for fragmentation.
"""
MEASUREMENT_TTL_S: Final = 0.01
"""How long a measurement of this node's usage is cached."""
AMPLE_BYTES: Final = 128 * MIB
AMPLE_MEASUREMENT_TTL_S: Final = 0.1
"""How long a measurement is cached if it found AMPLE_BYTES free, which is more than a node can
store in this time. A measurement visits every non-empty partition, and costs more than a send.
"""
HOUSEKEEPING_EVERY_S: Final = 1.0
RECORD_MEMORY_SHARE: Final = 5 / 32
"""The part of the memory limit that is reserved for ended records: 80 of 512 MiB."""
RECORD_DIVISOR: Final = 3
"""Records get at most this fraction of the memory for state, and of the disk."""
_NO_RECORDS: Final = Usage(0, 1)


class Report(msgspec.Struct, frozen=True):
    """A node's memory and disk usage, which it sends to its peers."""

    node_id: str
    memory: Usage
    disk: Usage
    largest_queue: str = ""
    """The queue that used the most memory at the last check."""
    largest_on_disk: str = ""
    """The queue that used the most disk at the last check."""
    largest_copy: int = 0
    """The part of the used memory that is reserved for a snapshot of the largest partition."""
    queues_bytes: int = 0
    """The memory of the queues themselves, by which the capacity has been reduced."""
    record_memory: Usage = _NO_RECORDS
    record_disk: Usage = _NO_RECORDS
    """The budgets for ended records, which `memory` and `disk` do not count as used."""

    @property
    def free(self) -> int:
        return min(self.memory.free, self.disk.free)


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Report).decode


class Capacity:
    """Measures this node's capacity for messages, and exchanges usage reports with its peers.

    A peer that has sent no report yet is assumed to have capacity.
    """

    def __init__(
        self,
        consensus: Consensus,
        transport: Transport,
        partitions: Partitions,
        resources: Resources,
        node_id: str,
        queue_nodes: Callable[[], Iterable[str]],
    ) -> None:
        self.resources = resources
        self._consensus = consensus
        self._transport = transport
        self._census = Census(consensus, partitions)
        self._me = node_id
        self._queue_nodes = queue_nodes
        self._loop = asyncio.get_running_loop()
        self._own: Report | None = None
        self._measure_at_s = 0.0
        self._checked_records: Report | None = None
        self._has_tight_records = False
        self.largest_copy = 0
        """The memory that a snapshot of the largest partition needed, at the last measurement."""
        self._unexplained = 0
        """The resident memory beyond the idle process that neither messages nor Raft logs
        explain.
        """
        self._unexplained_history = deque([0], maxlen=FRAGMENTATION_REPORTS)
        self._transient = 0
        """The memory of the logs and the buffered payloads, including what they have freed but the
        process has kept.
        """
        self._largest = ("", "")
        """The queues that use the most memory and the most disk."""
        self._peers: dict[str, Report] = {}
        self._sent: dict[str, Report] = {}
        """The last usage report sent to each peer over its current connection."""
        self._tasks = TaskSet()
        # A peer reports as soon as its link is up, which can be before `start`.
        transport.on_cast(REPORT, self._on_report)
        transport.on_link(self._on_link)

    def start(self) -> None:
        self._tasks.spawn(self._report())
        self._tasks.spawn(self._housekeep())

    def stop(self) -> None:
        self._tasks.cancel()

    def own(self) -> Report:
        """Return this node's memory and disk usage."""
        now_s = self._loop.time()
        if self._own is None or now_s >= self._measure_at_s:
            self._own = self._measure()
            is_ample = self._own.free >= AMPLE_BYTES
            ttl_s = AMPLE_MEASUREMENT_TTL_S if is_ample else MEASUREMENT_TTL_S
            self._measure_at_s = now_s + ttl_s
        return self._own

    def of(self, node_id: str) -> Report | None:
        """Return a node's usage, or None if the node is not connected or does not report."""
        return self.own() if node_id == self._me else self._peers.get(node_id)

    def reports(self) -> list[Report]:
        """Return the usage of this node and of all connected peers."""
        return [self.own(), *self._peers.values()]

    def has_tight_records(self) -> bool:
        """Return True if any node has used half of a budget for records."""
        own = self.own()
        if own is not self._checked_records:
            self._checked_records = own
            self._has_tight_records = any(
                2 * usage.used > usage.capacity
                for report in self.reports()
                for usage in (report.record_memory, report.record_disk)
            )
        return self._has_tight_records

    def check_new_queue(self) -> None:
        """Raise Overloaded if another queue would leave a node without memory for messages."""
        for report in self.reports():
            memory = report.memory
            overdraft = memory.capacity // NODE_OVERDRAFT_DIVISOR
            if memory.free + overdraft < 0 or report.queues_bytes > memory.capacity:
                raise self.resources.full(
                    "queues",
                    f"On {report.node_id}, queues take {report.queues_bytes // MIB} MiB, and "
                    f"messages {memory}. Delete or drain some queues",
                )

    def _measure(self) -> Report:
        census = self._census
        census.update()
        overhead = census.overhead_bytes // MIB * MIB
        machines = list(census.filled)
        copy_bytes = [machine.copy_bytes for machine in machines]
        self.largest_copy = self.resources.snapshot_bytes = max(copy_bytes, default=0)
        reserve = min(DISK_RESERVE_BYTES, self.resources.disk_total // DISK_RESERVE_DIVISOR)
        record_memory = sum(machine.record_totals.memory for machine in machines)
        record_disk = sum(machine.record_totals.disk for machine in machines)
        stored = sum(machine.payload_bytes for machine in machines) - record_disk
        disk_free = self.resources.disk_free - reserve - sum(copy_bytes) - record_memory
        disk = Usage(stored, max(0, stored + disk_free))
        usable_disk = max(0, stored + record_disk + disk_free)
        records = Usage(record_memory, record_memory_budget(self.resources))
        return Report(
            self._me,
            self._memory(machines, census.has_buffers, overhead, records),
            disk,
            self._largest[0],
            self._largest[1],
            self.largest_copy,
            overhead,
            records,
            Usage(record_disk, usable_disk // RECORD_DIVISOR),
        )

    def _memory(
        self, machines: list[QueueMachine], has_buffers: bool, overhead: int, records: Usage
    ) -> Usage:
        limit, resident = self.resources.memory_limit, self.resources.resident
        logs, requests = self._consensus.log_bytes(), request_budget(limit)
        stored = sum(machine.memory_bytes for machine in machines)
        buffered = sum(machine.payloads.memory for machine in machines if machine.can_spill)
        buffers = log_budget(limit) // PAYLOAD_BUFFER_DIVISOR if has_buffers else 0
        base = NODE_BASE_BYTES + self.resources.reserved + overhead
        budget = self.resources.state_budget - buffers - records.capacity
        capacity = max(STATE_BYTES_MIN, budget) - overhead
        used = stored - min(buffers, buffered) + self.largest_copy
        used += max(0, logs - log_budget(limit))
        excess = resident - base - (stored - buffered) - records.used
        # Only the shares of the logs and the buffers can be kept for them.
        kept = min(self._transient, excess, log_budget(limit) + buffers)
        self._transient = max(logs + buffered, kept)
        self._unexplained = max(0, excess - self._transient)
        # A long backup also looks like fragmentation, so this alone never blocks small queues.
        capacity = max(capacity - min(self._unexplained_history), min(capacity, used), MIB)
        return Usage(max(used, capacity - (limit - requests - resident)), capacity)

    @supervised
    async def _report(self) -> None:
        while True:
            own = self.own()
            self._unexplained_history.append(self._unexplained)
            for node in self._queue_nodes():
                if self._transport.peer(node) is not None and _differs(self._sent.get(node), own):
                    self._sent[node] = own
                    self._transport.cast(node, REPORT, _encode(own))
            await asyncio.sleep(aligned_delay_s(REPORT_EVERY_S))

    @supervised
    async def _housekeep(self) -> None:
        """Periodically free unused memory, and find the queues that use the most memory and disk.

        Each partition shrinks the dicts that grew during a backlog and are now mostly empty. The
        task yields to the event loop after each partition that holds messages.
        """
        while True:
            await asyncio.sleep(aligned_delay_s(HOUSEKEEPING_EVERY_S))
            memory: Counter[str] = Counter()
            disk: Counter[str] = Counter()
            for machine in self._census.take_used():
                machine.shrink()
                if machine.memory_bytes:
                    for queue in machine.queues_in_use():
                        memory[queue] += machine.memory_of(queue)
                        disk[queue] += machine.disk_of(queue)
                    await asyncio.sleep(0)
            self._largest = _largest(memory), _largest(disk)

    def _on_report(self, peer: Peer, body: bytes) -> None:
        self._peers[peer.node_id] = _decode(body)

    def _on_link(self, node_id: str, up: bool, reason: str) -> None:
        self._sent.pop(node_id, None)
        if not up:
            self._peers.pop(node_id, None)


def record_memory_budget(resources: Resources) -> int:
    """Return the memory that a node reserves for ended records."""
    share = int(RECORD_MEMORY_SHARE * resources.memory_limit)
    buffers = log_budget(resources.memory_limit) // PAYLOAD_BUFFER_DIVISOR
    return min(share, max(STATE_BYTES_MIN, resources.state_budget - buffers) // RECORD_DIVISOR)


def _largest(sizes: Counter[str]) -> str:
    return max(sizes, key=sizes.__getitem__, default="")


def _differs(sent: Report | None, now: Report) -> bool:
    return (
        sent is None
        or (sent.largest_queue, sent.largest_on_disk) != (now.largest_queue, now.largest_on_disk)
        or abs(sent.memory.free - now.memory.free) >= REPORT_STEP_BYTES
        or abs(sent.disk.free - now.disk.free) >= max(REPORT_STEP_BYTES, now.disk.free // 100)
        or _percent(sent.record_memory) != _percent(now.record_memory)
        or _percent(sent.record_disk) != _percent(now.record_disk)
    )


def _percent(usage: Usage) -> int:
    return 100 * usage.used // max(1, usage.capacity)
