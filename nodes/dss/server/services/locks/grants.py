"""Keeps the leader of the lock group from granting locks while it doubts its data."""

from typing import Any, Final

from dss.server.core.locks import commands as c
from dss.server.core.machine import Result
from dss.server.engine.ports import Admission
from dss.server.services.rollback.check import RollbackCheck

_GRANTING: Final = frozenset((c.Acquire, c.AcquireMany, c.Upgrade))
_PASSING_ON: Final = frozenset((c.Release, c.Downgrade, c.Cancel, c.Break, c.SessionEnd))
"""The commands that can give a lock to a waiter."""
_KIND_OF_OP: Final = c.WRITE_OPS | {"break": c.Break}


def refusing_grants(rollback: RollbackCheck, then: Admission) -> Admission:
    """Return an admission check that refuses grants in doubt, and applies `then` to the rest.

    A node that only waits for a witness accepts releases, so that its start blocks no lock for a
    whole TTL. Keepalives always pass.
    """

    def check(group: int, command: Any) -> Result | None:
        kind = _KIND_OF_OP.get(command.op) if type(command) is c.Keyed else type(command)
        may_grant = kind in _GRANTING or (kind in _PASSING_ON and rollback.is_rolled_back())
        if may_grant and (error := rollback.refusal(group)) is not None:
            return error.status, error.body()
        return then(group, command)

    return check
