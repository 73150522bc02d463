"""What a new cluster makes of the groups' states in a backup (docs/backup.md).

Every replica does this by itself, so it depends on the backup and the `Origin` alone.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final

from dss.base.ids import LOCK_GROUP, META_GROUP, GroupId, group_partition
from dss.core.locks.machine import LockMachine
from dss.core.meta.commands import Origin
from dss.core.meta.machine import MetaMachine
from dss.core.queueing.machine import QueueMachine

AnyMachine = MetaMachine | LockMachine | QueueMachine

RESTORED_LEVEL: Final = 3
"""A restored group begins at this feature level at least. Below it a partition keeps no token, and
the old cluster may have risen and handed some out after the backup."""


def machine_from(group: int, data: bytes) -> AnyMachine:
    """The machine of `group` in the state of a snapshot."""
    machine: AnyMachine
    if group == META_GROUP:
        machine = MetaMachine()
    elif group == LOCK_GROUP:
        machine = LockMachine()
    else:
        machine = QueueMachine(group_partition(GroupId(group)))
    machine.restore(data)
    return machine


def loaded(group: int, data: bytes) -> AbstractContextManager[AnyMachine]:
    """Like `machine_from`, but free the machine at the end of the `with` block."""
    return _freed(machine_from(group, data))


@contextmanager
def _freed(machine: AnyMachine) -> Iterator[AnyMachine]:
    try:
        yield machine
    finally:
        # Its handlers refer to it, and messages do not count towards the next collection: one
        # partition after another would pile up.
        vars(machine).clear()


def first_state(machine: AnyMachine, log_ms: int, origin: Origin) -> tuple[list[bytes], int]:
    """Return the snapshot and the feature level with which a restored group begins.

    `machine` holds the backup's state at `log_ms`. This call frees it.
    """
    with _freed(machine):
        if machine.level < RESTORED_LEVEL:
            machine.set_level(0, log_ms, RESTORED_LEVEL)
        if isinstance(machine, MetaMachine):
            machine.begin_anew(origin)
            machine.check_invariants()
            return [machine.snapshot()], machine.level
        machine.begin_anew(log_ms, origin.floor)
        machine.check_invariants()
        return list(machine.snapshot_pieces()), machine.level
