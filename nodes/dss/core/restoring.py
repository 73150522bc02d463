"""Converts the group states in a backup into the initial states of a new cluster.

Every replica runs the conversion independently, so the result must depend only on the backup and
the `Origin`. See docs/operations/backup.md.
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
"""The minimum feature level of a restored group.

Below this level a partition does not store fencing tokens, and the old cluster may have been
upgraded and issued such tokens after the backup was taken.
"""


def machine_from(group: int, data: bytes) -> AnyMachine:
    """Create the right state machine for `group` and restore the snapshot `data` into it."""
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
        # The machine's handlers form a reference cycle with it, and queued messages do not count
        # towards triggering the garbage collector. Without this, old partitions would pile up in
        # memory.
        vars(machine).clear()


def initial_state(machine: AnyMachine, log_ms: int, origin: Origin) -> tuple[list[bytes], int]:
    """Return the snapshot and the feature level with which a restored group begins.

    `machine` holds the backup's state at `log_ms`. This call frees it.
    """
    with _freed(machine):
        if machine.level < RESTORED_LEVEL:
            machine.set_level(0, log_ms, RESTORED_LEVEL)
        if isinstance(machine, MetaMachine):
            machine.reset_for_restore(origin)
            machine.check_invariants()
            return [machine.snapshot()], machine.level
        machine.reset_for_restore(log_ms, origin.floor)
        machine.check_invariants()
        return list(machine.snapshot_pieces()), machine.level
