"""The events of a fault sequence, and their text form.

An example is `kill cache-1 +200ms; cut lock-1>lock-2; cut cache-2 store; cold-start lock-1,lock-2`.
"""

import re
from collections.abc import Iterable
from enum import StrEnum
from typing import Final, NamedTuple

STORE: Final = "store"
"""The name of the cache's backing store, as the second end of a link."""


class Kind(StrEnum):
    KILL = "kill"
    STOP = "stop"
    """Shut a node down gracefully."""
    START = "start"
    RESTART = "restart"
    """Shut a node down gracefully, and start it."""
    PAUSE = "pause"
    RESUME = "resume"
    LOSE = "lose"
    """Kill the nodes of one machine. They never return."""
    REBOOT = "reboot"
    """Kill the named nodes together, and start them."""
    COLD_START = "cold-start"
    """Kill all nodes, and start only the named ones."""
    CUT = "cut"
    """Drop a link's traffic. The cut outlasts restarts of the link's ends."""
    HEAL = "heal"
    FILL = "fill"
    """Fill a node's disk. It stays full across restarts."""
    FREE = "free"
    ADD = "add"
    """Scale up by one node, which has an empty disk."""
    REMOVE = "remove"
    """Scale down by the last node of a role."""
    OLD = "old"
    """Bootstrap the cluster with the previous release on the named nodes. Only valid as the first
    event, because a cluster without such a node raises its level, and then refuses that release."""
    UPGRADE = "upgrade"
    """Restart a node of the previous release gracefully, with the current release."""
    FLUSH = "flush"
    """Delete all records of the backing store."""
    THROTTLE = "throttle"
    """Limit the bandwidth of a link between two nodes, and delay it. It still counts as working."""
    UNTHROTTLE = "unthrottle"
    OVERLOAD = "overload"
    """Send a node a burst of small and large requests, which saturates a throttled link."""


ON_BANDWIDTH: Final = frozenset({Kind.THROTTLE, Kind.UNTHROTTLE})
ON_LINKS: Final = ON_BANDWIDTH | {Kind.CUT, Kind.HEAL}
ON_SUBSETS: Final = frozenset({Kind.LOSE, Kind.REBOOT, Kind.COLD_START, Kind.OLD})
_EVENT: Final = re.compile(r"([a-z-]+)([\w ,>-]*?)(?: \+(\d+)ms)?")


class Event(NamedTuple):
    kind: Kind
    nodes: tuple[str, ...] = ()
    one_way: bool = False
    """If True, a cut drops only the traffic from the first node to the second."""
    gap_ms: int | None = None
    """The delay until the next event. If None, the cluster settles and the rule is checked."""

    @property
    def node(self) -> str:
        return self.nodes[0]

    def __str__(self) -> str:
        separator = ">" if self.one_way else " " if self.kind in ON_LINKS else ","
        gap = "" if self.gap_ms is None else f" +{self.gap_ms}ms"
        return f"{self.kind} {separator.join(self.nodes)}".strip() + gap


Events = tuple[Event, ...]


def to_text(events: Iterable[Event]) -> str:
    return "; ".join(map(str, events))


def parse(text: str) -> Events:
    """Parse the output of `to_text`. Raises ValueError."""
    return tuple(_parse_event(part.strip()) for part in text.split(";") if part.strip())


def _parse_event(text: str) -> Event:
    match = _EVENT.fullmatch(text)
    if not match or match[1] not in list(Kind):
        raise ValueError(
            f"cannot parse {text!r}: write KIND NODES [+DELAYms], with one of {', '.join(Kind)}"
        )
    kind, nodes = Kind(match[1]), tuple(re.findall(r"[\w-]+", match[2]))
    count = 2 if kind in ON_LINKS else 0 if kind is Kind.FLUSH else 1
    if len(nodes) != count and not (nodes and kind in ON_SUBSETS):
        raise ValueError(f"cannot parse {text!r}: {kind} takes {count} node name(s)")
    if ">" in text and kind is not Kind.CUT:
        raise ValueError(f"cannot parse {text!r}: only a cut has a direction")
    return Event(kind, nodes, ">" in text, int(match[3]) if match[3] else None)
