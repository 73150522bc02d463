"""Keeps totals over a node's replicas, so that measuring its capacity skips the empty ones."""

from functools import partial

from dss.base.ids import partition_group
from dss.server.core.queues.machine import QueueMachine
from dss.server.engine.ports import Consensus
from dss.server.services.queues.replicas.partitions import Partitions


class Census:
    """Reads a replica again only after it has applied entries or installed a snapshot.

    Attributes:
        filled: the replicas that are not empty, as of the last `update`.
    """

    def __init__(self, consensus: Consensus, partitions: Partitions) -> None:
        self._consensus = consensus
        self._partitions = partitions
        self.filled: dict[QueueMachine, None] = {}
        self._machines: list[QueueMachine] = []
        self._overhead_bytes: dict[QueueMachine, int] = {}
        self._changed: dict[QueueMachine, None] = {}
        self._used: dict[QueueMachine, None] = {}

    @property
    def overhead_bytes(self) -> int:
        """The memory of the queues themselves, in all replicas."""
        return sum(self._overhead_bytes.values())

    @property
    def has_buffers(self) -> bool:
        """True if this node has a replica, and therefore a buffer for payloads."""
        return bool(self._machines)

    def update(self) -> None:
        """Bring the totals up to date."""
        machines = self._partitions.all_machines()
        if machines != self._machines:
            self._track(machines)
        for machine in self._changed:
            self._overhead_bytes[machine] = machine.overhead_bytes
            if machine.is_empty:
                self.filled.pop(machine, None)
            else:
                self.filled[machine] = None
        self._used |= self._changed
        self._changed.clear()

    def take_used(self) -> list[QueueMachine]:
        """Return the replicas that are not empty, or that have changed since the last call."""
        self.update()
        used, self._used = self._used | self.filled, {}
        return list(used)

    def _track(self, machines: list[QueueMachine]) -> None:
        """Start again, because a replica was added or replaced."""
        for machine in machines:
            if machine not in self._overhead_bytes:
                # The listener ends when the node leaves the partition.
                mark_changed = partial(self._changed.__setitem__, machine, None)
                self._consensus.on_applied(partition_group(machine.partition), mark_changed)
        self._machines = machines
        self._overhead_bytes, self.filled, self._used = {}, {}, {}
        self._changed.clear()
        self._changed.update(dict.fromkeys(machines))
