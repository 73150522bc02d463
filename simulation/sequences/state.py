"""The state of a cluster's nodes and links, and how each event changes it.

A node is named `ROLE-NUMBER`. The nodes with the same number share a machine.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Final

from simulation.sequences.events import ON_BANDWIDTH, STORE, Event, Kind

SIZES: Final = {"lock": range(3, 6), "queue": range(3, 7), "cache": range(1, 5)}
"""The node counts that scaling may lead to."""


def role_of(node: str) -> str:
    return node.partition("-")[0]


def machine_of(node: str) -> int:
    return int(node.partition("-")[2])


@dataclass(frozen=True)
class State:
    members: frozenset[str]
    down: frozenset[str] = frozenset()
    lost: frozenset[str] = frozenset()
    """The nodes of `down` that never return."""
    paused: frozenset[str] = frozenset()
    full: frozenset[str] = frozenset()
    old: frozenset[str] = frozenset()
    cuts: frozenset[tuple[str, str]] = frozenset()
    """The (sender, receiver) pairs whose traffic is dropped."""
    throttled: frozenset[frozenset[str]] = frozenset()
    initial: bool = True
    """True until the first event."""

    @classmethod
    def of(cls, *, lock: int = 0, queue: int = 0, cache: int = 0, first: int = 1) -> State:
        """Return a healthy cluster whose nodes are numbered from `first`."""
        counts = {"lock": lock, "queue": queue, "cache": cache}
        return cls(frozenset(f"{role}-{first + n}" for role in counts for n in range(counts[role])))

    @property
    def running(self) -> frozenset[str]:
        return self.members - self.down - self.paused

    def nodes(self, role: str) -> list[str]:
        return sorted(node for node in self.members if role_of(node) == role)

    def next_node(self, role: str) -> str:
        """Return the name of the node that scaling up would add."""
        return f"{role}-{machine_of(self.nodes(role)[-1]) + 1}"

    def links(self) -> list[tuple[str, str]]:
        """Return the links that the cluster uses, each with its ends in sorted order."""
        pairs = combinations(sorted(self.members), 2)
        peers = [pair for pair in pairs if set(map(role_of, pair)) != {"cache", "queue"}]
        return peers + [(node, STORE) for node in self.nodes("cache")]

    def connected(self, one: str, other: str) -> bool:
        """Return True if neither direction of a link is cut."""
        return (one, other) not in self.cuts and (other, one) not in self.cuts

    def is_throttled(self, one: str, other: str) -> bool:
        return frozenset((one, other)) in self.throttled

    def allows(self, event: Event) -> bool:
        """Return True if the event's precondition holds."""
        if event.kind in (Kind.CUT, Kind.HEAL):
            exists = tuple(sorted(event.nodes)) in self.links() and event.node != STORE
            return exists and self.connected(*event.nodes) == (event.kind is Kind.CUT)
        if event.kind in ON_BANDWIDTH:
            exists = tuple(sorted(event.nodes)) in self.links() and STORE not in event.nodes
            return exists and self.is_throttled(*event.nodes) == (event.kind is Kind.UNTHROTTLE)
        if event.kind in (Kind.ADD, Kind.REMOVE):
            return self._allows_scaling(event)
        if event.kind is Kind.FLUSH:
            return bool(self.nodes("cache"))
        return bool(event.nodes) and self.targets(event.kind).issuperset(event.nodes)

    def targets(self, kind: Kind) -> frozenset[str]:
        """Return the nodes to which a fault or repair of a node can apply."""
        present = self.members - self.lost
        return {
            Kind.KILL: self.members - self.down,
            Kind.STOP: self.running,
            Kind.START: self.down - self.lost,
            Kind.RESTART: self.running,
            Kind.PAUSE: self.running,
            Kind.OVERLOAD: self.running,
            Kind.RESUME: self.paused,
            Kind.FILL: present.difference(self.full, self.nodes("cache")),
            Kind.FREE: self.full - self.lost,
            Kind.OLD: present if self.initial else frozenset(),
            Kind.UPGRADE: self.old & self.running,
        }.get(kind, present)

    def _allows_scaling(self, event: Event) -> bool:
        """Scaling starts only while its role and the lock nodes are healthy."""
        role = role_of(event.node)
        nodes = self.nodes(role)
        faulty = self.down.union(self.paused, self.full, *self.cuts)
        if not nodes or faulty.intersection(nodes + self.nodes("lock")):
            return False
        if event.kind is Kind.ADD:
            return event.node == self.next_node(role) and len(nodes) + 1 in SIZES[role]
        return event.node == nodes[-1] and len(nodes) - 1 in SIZES[role]

    def apply(self, event: Event) -> State:
        """Return the state after `event`. Raises ValueError if its precondition does not hold."""
        if not self.allows(event):
            raise ValueError(
                f"'{event}' is not possible at its place in the sequence, "
                f"where the running nodes are: {', '.join(sorted(self.running)) or 'none'}"
            )
        if event.kind in (Kind.CUT, Kind.HEAL):
            one, other = event.nodes
            link = {(one, other)} if event.one_way else {(one, other), (other, one)}
            cuts = self.cuts | link if event.kind is Kind.CUT else self.cuts - link
            return replace(self, cuts=cuts, initial=False)
        nodes = frozenset(event.nodes)
        if event.kind in ON_BANDWIDTH:
            return replace(self, throttled=self.throttled ^ {nodes}, initial=False)
        killed = {"down": self.down | nodes, "paused": self.paused - nodes}
        started = {"down": self.down - nodes, "paused": self.paused - nodes}
        changes: dict[Kind, dict[str, frozenset[str]]] = {
            Kind.KILL: killed,
            Kind.STOP: killed,
            Kind.START: started,
            Kind.PAUSE: {"paused": self.paused | nodes},
            Kind.RESUME: started,
            Kind.LOSE: killed | {"lost": self.lost | nodes},
            Kind.REBOOT: started,
            Kind.COLD_START: {"down": self.members - nodes, "paused": frozenset()},
            Kind.FILL: {"full": self.full | nodes},
            Kind.FREE: {"full": self.full - nodes},
            Kind.ADD: {"members": self.members | nodes},
            Kind.REMOVE: {"members": self.members - nodes, "old": self.old - nodes},
            Kind.OLD: {"old": nodes},
            Kind.UPGRADE: {"old": self.old - nodes},
        }
        changed = changes.get(event.kind, {})
        return replace(self, cuts=self.cuts, throttled=self.throttled, initial=False, **changed)

    def after(self, events: Iterable[Event]) -> State:
        state = self
        for event in events:
            state = state.apply(event)
        return state
