"""Keeps the leader of the lock group from granting locks while it doubts its data."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from dss.base.errors import DssError
from dss.core.locks.commands import WRITE_OPS, Acquire, AcquireMany, Keyed, Upgrade
from dss.core.machine import Result
from dss.engine.ports import Admission

_GRANTING: Final = frozenset((Acquire, AcquireMany, Upgrade))
_GRANTING_OPS: Final = frozenset(op for op, kind in WRITE_OPS.items() if kind in _GRANTING)


def refusing_grants(refusal: Callable[[int], DssError | None], then: Admission) -> Admission:
    """Return an admission check that applies `refusal` to grants, and `then` to what remains.

    Keepalives and releases always pass, so that no holder loses its lock while a node starts.
    """

    def check(group: int, command: Any) -> Result | None:
        kind = type(command)
        is_grant = kind in _GRANTING or (kind is Keyed and command.op in _GRANTING_OPS)
        if is_grant and (error := refusal(group)) is not None:
            return error.status, error.body()
        return then(group, command)

    return check
