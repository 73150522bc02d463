"""Redaction of session ids in responses to clients.

A session id is a credential: any client that knows it can release the session's locks and end it.
Only the session's creator, the nodes and administrators see the full id. Other clients see a short
prefix, which is still enough for a client to recognize its own session.
"""

from typing import Any

from dss.base.session_ids import displayed_owner, short_id
from dss.server.core.machine import Result


def redact_lock(lock: dict[str, Any]) -> None:
    """Shorten the session ids of the holders and waiters in a lock description, in place."""
    for each in (*lock["holders"], *lock["waiters"]):
        _redact(each)


def redact_result(result: Result) -> Result:
    """Hide the full session ids if `result` is a deadlock error, whose `cycle` lists sessions.

    Each id is cut to a short prefix. Any other result is returned unchanged.
    """
    status, body = result
    if status != 409 or "cycle" not in body:
        return result
    cycle = [dict(step) for step in body["cycle"]]
    for step in cycle:
        _redact(step)
    return status, {**body, "cycle": cycle}  # a copy: the machine may have stored the original


def _redact(row: dict[str, Any]) -> None:
    row["owner"] = displayed_owner(row["session"], row["owner"])
    row["session"] = short_id(row["session"])
