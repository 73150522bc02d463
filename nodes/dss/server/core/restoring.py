"""Converts the Raft group states in a backup into the initial states of a new cluster.

Every replica runs the conversion independently, so the result must depend only on the backup and on
the `Origin`, which holds the backup's name and the starting value for fencing tokens. See
docs/operations/backup.md.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from dss.base.ids import LOCK_GROUP, META_GROUP, GroupId, group_partition
from dss.base.levels import SERVED_LEVEL_MIN
from dss.server.core.locks.machine import LockMachine
from dss.server.core.machine import SnapshotData
from dss.server.core.metadata.commands import Origin
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.queues.machine import QueueMachine

AnyMachine = MetaMachine | LockMachine | QueueMachine


def machine_from(group: int, data: SnapshotData | None) -> AnyMachine:
    """Load the snapshot `data` into a new metadata, lock or queue machine, depending on `group`."""
    machine: AnyMachine
    if group == META_GROUP:
        machine = MetaMachine()
    elif group == LOCK_GROUP:
        machine = LockMachine()
    else:
        machine = QueueMachine(group_partition(GroupId(group)))
    if data is not None:
        machine.restore(data)
    return machine


def loaded(group: int, data: SnapshotData | None) -> AbstractContextManager[AnyMachine]:
    """Load the snapshot `data` into a state machine that is freed when the `with` block ends."""
    return freed(machine_from(group, data))


@contextmanager
def freed[Machine: AnyMachine](machine: Machine) -> Iterator[Machine]:
    """Free a state machine when the `with` block ends."""
    try:
        yield machine
    finally:
        # The machine's handlers form a reference cycle with it, and queued messages do not count
        # towards triggering the garbage collector. Without this, old partitions would pile up in
        # memory.
        vars(machine).clear()
        for name in getattr(machine, "__slots__", ()):
            delattr(machine, name)


def initial_state(machine: AnyMachine, log_ms: int, origin: Origin) -> tuple[list[bytes], int]:
    """Convert a Raft group's state from a backup into its first snapshot in the new cluster.

    Return the snapshot's chunks and its feature level (state machine version). `machine` holds the
    state from the backup, and is freed by this call. `log_ms` is the timestamp of the last log
    entry in that state.
    """
    with freed(machine):
        if machine.level < SERVED_LEVEL_MIN:
            machine.set_level(0, log_ms, SERVED_LEVEL_MIN)
        if isinstance(machine, MetaMachine):
            machine.reset_for_restore(origin)
            machine.check_invariants()
            return [machine.snapshot()], machine.level
        machine.reset_for_restore(log_ms, origin.floor)
        machine.check_invariants()
        return list(machine.snapshot_pieces()), machine.level
