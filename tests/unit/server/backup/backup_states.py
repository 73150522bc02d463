"""Sample state machines for the backup tests."""

from dss.base.levels import BACKUP_MARKS_LEVEL, SERVED_LEVEL_MIN
from dss.server.core.locks.commands import Acquire, SessionCreate
from dss.server.core.locks.machine import LockMachine
from dss.server.core.metadata.commands import Partition, PutQueue, RegisterNode, Replica, SetTable
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.payloads import Payloads
from dss.server.core.queues.commands import (
    Configure,
    MarkBackup,
    Message,
    QueueSettings,
    Receive,
    Send,
)
from dss.server.core.queues.machine import QueueMachine
from dss.server.storage.manifest import Part, digest

LOG_MS = 5_000


class Marks:
    """Marks the partitions of `States`."""

    backup, is_supported = "test", True

    def __init__(self, machines) -> None:
        self._machines = machines

    def _step(self, group, step):
        return self._machines[group].apply(9, LOG_MS, [MarkBackup(self.backup, step, 60_000)])[0][1]

    def begin(self, group):
        is_supported = self._machines[group].level >= BACKUP_MARKS_LEVEL
        return self._step(group, "begin").began_ms if is_supported else None

    def seal(self, group):
        self._step(group, "seal")

    def renew(self):
        """Do nothing, because log time stands still."""

    def end(self, groups):
        for group in groups:
            self._step(group, "end")


class States:
    """A small cluster's state: one partition with a leased message, and a lock with a waiter."""

    def __init__(self, level: int = SERVED_LEVEL_MIN) -> None:
        self.machines = {0: MetaMachine(), 1: LockMachine(), 16: QueueMachine(0)}
        self.marks = Marks(self.machines)
        table = SetTable(0, (Partition((Replica("old", "disk"),)),))
        messages = (Message(b"leased"), Message(b"ready"), Message(b"later", delay_ms=1_000))
        commands = {
            0: [RegisterNode("old", "queue", "disk"), table, PutQueue("q")],
            1: [
                *(SessionCreate(session=name, name=name) for name in "ab"),
                *(Acquire(session=name, name="x", wait_ms=1_000) for name in "ab"),
            ],
            16: [Configure("q", 3, 3, QueueSettings()), Send("q", 3, messages), Receive("q")],
        }
        for group, machine in self.machines.items():
            machine.set_level(1, 0, level)
            machine.apply(2, LOG_MS, commands[group])

    def state(self, group: int) -> tuple[Part, bytes]:
        data = self.machines[group].snapshot()
        return Part(group, 2, LOG_MS, len(data), digest(data)), data


class SpilledStates(States):
    """A cluster with six spilled messages and a buffered one.

    Attributes:
        spilled: the payloads in the partition's files.
        requests: where each requested range of payloads started.
    """

    def __init__(self) -> None:
        super().__init__()
        self.partition = self.machines[16]
        self.partition.apply(3, LOG_MS, [Send("q", 3, (Message(b"more"),) * 3)])
        self.spilled = self.partition.payloads.copy()
        self.partition.payloads.evict(6)
        self.partition.apply(4, LOG_MS, [Send("q", 3, (Message(b"buffered"),))])
        self.requests: list[int] = []
        self.released: list[int] = []

    def release(self, group: int) -> None:
        self.released.append(group)

    def payloads(self, group: int, after: int, through: int) -> tuple[int, Payloads]:
        """Return the payloads of the next two sequence numbers."""
        self.requests.append(after)
        end = min(through, after + 2)
        return end, {n: payload for n, payload in self.spilled.items() if after < n <= end}
