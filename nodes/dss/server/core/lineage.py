"""Compares the histories of two data directories (services/installation.py)."""

from typing import Final

RECOVERIES_MAX: Final = 32
"""How many ids of past recoveries a directory keeps. They must fit into a peer handshake."""
STARTS_MAX: Final = 32
"""A peer that has missed more of a node's starts cannot tell whether the node was reverted."""


def is_reverted(incarnation: str, starts: tuple[int, ...], seen: tuple[str, int] | None) -> bool:
    """Return True if a peer has `seen` a start that the directory should list, but does not."""
    if seen is None or seen[0] != incarnation:
        return False
    is_forgotten = len(starts) >= STARTS_MAX and seen[1] < starts[0]
    return seen[1] not in starts and not is_forgotten


def precedes(recoveries: tuple[str, ...], others: tuple[str, ...]) -> bool:
    """Return True if `others` continues `recoveries` with at least one further recovery."""
    return recoveries[-1] in others[:-1] if recoveries else bool(others)
