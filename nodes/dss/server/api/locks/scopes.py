"""Hides the locks outside a token's scope from listings, explanations and errors."""

from typing import Any

from msgspec.structs import replace

from dss.server.api.common.callers import Caller
from dss.server.config.scopes import LOCK_READ
from dss.server.core.locks.commands import ExplainLock, ListLocks, ListWaits
from dss.server.core.locks.rejections import format_lock_names
from dss.server.core.machine import Result
from dss.server.services.locks.redaction import redact_result


def restrict(command: Any, caller: Caller) -> Any:
    """Return `command`, limited to the locks that the caller may read if it can reveal others."""
    if caller.scope is None:
        return command
    if isinstance(command, ExplainLock | ListLocks | ListWaits):
        return replace(command, within=caller.prefixes(LOCK_READ))
    return command


def redact(result: Result, caller: Caller) -> Result:
    """Remove from a deadlock error the session ids, and the names that the caller may not read."""
    status, body = redact_result(result)
    if status != 409 or "cycle" not in body:
        return status, body
    within = caller.prefixes(LOCK_READ)
    if all(name.startswith(within) for step in body["cycle"] for name in step.get("names", ())):
        return status, body
    cycle, waits = [], []
    for step in body["cycle"]:
        names = [name for name in step["names"] if name.startswith(within)]
        cycle.append(step | {"name": names[0] if names else "", "names": names})
        locks = format_lock_names(names) if names else "a lock outside this token's scope"
        waits.append(f"{step['label']} waits for {locks}")
    message = f"deadlock: {', '.join(waits)}. Release your locks, or retry."
    return status, body | {"message": message, "cycle": cycle}
