"""The states of a cache line, and the phases of a transaction at the key's home.

The transitions are in agent.py and directory.py.

Source: Nagarajan, Sorin, Hill, Wood, "A Primer on Memory Consistency and Cache Coherence" (2nd
ed.), ch. 8 (directory protocols, blocking directory, transient states named `FROM_TO`).
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import Final


class State(IntEnum):
    """The MESI state of a cache line on this node.

    A line is readable exactly when its state is S, E or M, its TTL has not expired, and this node's
    lease from the key's home node has not expired.
    """

    I = 0  # noqa: E741 (the field's own name)
    """Invalid: this node has no copy."""
    S = 1
    """Shared: this node has a copy, and other nodes may have one too."""
    E = 2
    """Exclusive: this node has the only copy."""
    M = 3
    """Modified: this node wrote the value and has the only copy. The backing store has it too."""
    I_S = 4
    """A read request is pending at the key's home node."""
    I_M = 5
    """A write request is pending at the key's home node, and this node has no cached copy."""
    S_M = 6
    """A write is pending. The old cached value is not served, but is kept in case the write is
    refused.
    """


STABLE_MAX: Final = State.M
# The transitions use these names, because a global is faster to look up than an enum member.
STATES: Final = tuple(State)
INVALID, SHARED, EXCLUSIVE, MODIFIED, I_S, I_M, S_M = STATES


class Phase(IntEnum):
    """The step that a request has reached at its key's home node.

    The member names appear in the HTTP API, which reports WRITING_DIRECTLY as WRITING.
    """

    IDLE = 0
    READING = 1
    """Waiting for a read from the backing store."""
    FETCHING = 2
    """Waiting for a node that caches the key to send its value. In state E or M, that node also
    downgrades to S.
    """
    INVALIDATING = 3
    """Waiting for the other nodes that cache the key to confirm that they dropped their copies."""
    WRITING = 4
    EXPIRING = 5
    """Waiting for the backing store to delete a value whose TTL has expired."""
    RESOLVING = 6
    """A write's outcome is unknown. Waiting for the backing store to fence it and read the key."""
    GRANTED = 7
    """The response has been sent. Waiting for the requester to acknowledge it (GrantAck), or for
    the requester's lease on its cached copies to expire.
    """
    WRITING_DIRECTLY = 8
    """Waiting for the backing store to execute a direct write (see directory.py)."""


IDLE, READING, FETCHING, INVALIDATING, WRITING, EXPIRING, RESOLVING, GRANTED, WRITING_DIRECTLY = (
    Phase
)


class IllegalTransition(AssertionError):
    """An event arrived in a state that has no transition for it.

    This always indicates a bug in this node, because stale and duplicate messages from peers are
    filtered out before the table lookup.
    """

    def __init__(self, where: str, state: str, event: str, trace: Sequence[str]) -> None:
        lines = "\n  ".join(trace)
        super().__init__(f"{where}: {event} in state {state}. Trace, oldest first:\n  {lines}")
