"""The consistent-hash ring, which assigns the hash slots of cache keys to nodes.

Each node has 128 virtual nodes on a 64-bit circle (BLAKE2b-64). No node gets more than 1.25 times
the mean number of slots: further slots go to the next node on the ring. The same set of nodes
produces the same ring in every process, in whatever order the nodes are listed.

Sources: Karger et al. 1997, consistent hashing; Mirrokni, Thorup, Zadimoghaddam 2016, consistent
hashing with bounded loads. Here the bound is applied to a fixed set of slots, in slot order, so
that the result depends only on the nodes.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from typing import Final

from dss.base.slots import SLOTS, point, slot_of

VIRTUAL_NODES: Final = 128
"""Points on the ring per node. The nodes' shares differ by about 1/sqrt(128) = 9%."""
LOAD_PERCENT_MAX: Final = 125
"""The maximum load of a node, as a percentage of the mean."""


def fraction(position: int) -> float:
    """Return a position as a fraction of the ring, to six digits, with 0 <= fraction < 1."""
    return position * 10**6 // 2**64 / 10**6


def node_points(node: str) -> list[int]:
    """Return the positions of a node's virtual nodes."""
    return [point(f"node\0{node}\0{number}".encode()) for number in range(VIRTUAL_NODES)]


def load_max(items: int, nodes: int) -> int:
    """Return the most hash slots, replicas or leaderships that one node may be assigned.

    The limit is 1.25 times the mean (`items / nodes`), rounded up.
    """
    return -(-items * LOAD_PERCENT_MAX // (100 * nodes))


class Ring:
    """An immutable consistent-hash ring over a set of nodes.

    Args:
        nodes: the node ids, in any order. Duplicates are ignored.

    Raises:
        ValueError: `nodes` is empty.
    """

    __slots__ = ("_owners", "_points", "_positions", "nodes", "owner_indexes")

    def __init__(self, nodes: Iterable[str]) -> None:
        self.nodes: tuple[str, ...] = tuple(sorted(dict.fromkeys(nodes)))
        if not self.nodes:
            raise ValueError("a ring needs at least one node")
        self._points: list[tuple[int, str]] = sorted(
            (position, node) for node in self.nodes for position in node_points(node)
        )
        self._positions = [position for position, _ in self._points]
        self._owners = self._assign_slots()
        self.owner_indexes = tuple(map(self.nodes.index, self._owners))
        """For each hash slot, the index of its owner in `nodes`."""

    def owner(self, slot: int) -> str:
        """Return the node that owns the hash slot `slot` (0 <= slot < SLOTS)."""
        return self._owners[slot]

    def home(self, key: str) -> str:
        """Return the cache node responsible for `key`: the owner of the key's hash slot."""
        return self._owners[slot_of(key)]

    def walk(self, position: int) -> Iterator[str]:
        """Yield every node once, in ring order starting after `position`."""
        points = self._points
        start = bisect_right(self._positions, position)
        seen: dict[str, None] = {}
        for step in range(len(points)):
            node = points[(start + step) % len(points)][1]
            if node not in seen:
                seen[node] = None
                yield node
                if len(seen) == len(self.nodes):
                    return

    def _assign_slots(self) -> tuple[str, ...]:
        bound = load_max(SLOTS, len(self.nodes))
        load = dict.fromkeys(self.nodes, 0)
        owners = []
        for slot in range(SLOTS):
            for node in self.walk(point(f"slot\0{slot}".encode())):
                if load[node] < bound:
                    load[node] += 1
                    owners.append(node)
                    break
        return tuple(owners)
