"""What nodes and clients agree on about overload (docs/reference/streams.md#overload)."""

from typing import Final

ADMISSION_HEADER: Final = "DSS-Admission"
"""A node sends this handshake header if it accepts BACKLOG_OP, and urgent requests beyond the limit
on requests in flight.
"""
TAGS_HEADER: Final = "DSS-Receive-Tags"
"""A node sends this handshake header if CANCEL_OP can undo a receive that has a `tag`."""
BACKLOG_OP: Final = "backlog"
"""The stream operation that reports a client's unsent and abandoned requests."""
SHED_REASON: Final = "queue_delay"
"""The `reason` of an `overloaded` error which asks the client to send fewer requests."""
MEMORY_REASON: Final = "memory"
"""The `reason` of one which asks for fewer large requests."""
ABANDONED_REASON: Final = "abandoned"
"""The `reason` for a request whose caller gave up before the node could start it."""
CANCEL_OP: Final = "cancel"
"""A node never refuses this operation, but it must not overtake the request that it cancels."""
