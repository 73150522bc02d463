"""What nodes and clients agree on about overload (docs/reference/streams.md#overload)."""

from __future__ import annotations

from typing import Any, Final

from dss.base.errors import Overloaded

ADMISSION_HEADER: Final = "DSS-Admission"
"""A node sends this handshake header if it accepts BACKLOG_OP, and urgent requests beyond the limit
on requests in flight.
"""
BACKLOG_OP: Final = "backlog"
"""The stream operation that reports a client's unsent and abandoned requests."""
SHED_REASON: Final = "queue_delay"
"""The `reason` of an `overloaded` error which asks the client to send fewer requests."""
MEMORY_REASON: Final = "memory"
"""The `reason` of one which asks for fewer large requests."""
ABANDONED_REASON: Final = "abandoned"
"""The `reason` for a request whose caller gave up before the node could start it."""

URGENT_OPS: Final = frozenset(
    (
        *("session.keepalive", "session.end", "release", "downgrade", "confirm"),
        *("ack", "nack", "reject", "extend"),
        *("claim_back", "near_renew", "near_gone"),
        *("session.get", "queue.stats", "homes", BACKLOG_OP),
    )
)
"""The operations that never wait behind others. They keep or end a lease, or they are the probes by
which a client tells a busy node from a faulty one.
"""
CANCEL_OP: Final = "cancel"
"""It is never refused either, but it must not overtake the request that it cancels."""


def is_shed(response: tuple[int, Any], reason: str = SHED_REASON) -> bool:
    """Return True if a node has refused a request, without any effect, for this reason."""
    status, body = response
    return status == Overloaded.status and type(body) is dict and body.get("reason") == reason
