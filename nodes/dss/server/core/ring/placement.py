"""The partition table, which assigns queue partitions to nodes: initial placement and rebalancing.

The replicas of a partition are on distinct nodes, and the first is the preferred leader. The
initial placement uses the consistent-hash ring, and caps each node's replicas and leaderships at
1.25 times the mean. When nodes are added or removed, as few replicas as possible move, and
afterwards the nodes' replica counts differ by at most one.
"""

from collections.abc import Iterable, Sequence

from dss.base.slots import point
from dss.server.core.ring.ring import Ring, load_max

Table = tuple[tuple[str, ...], ...]
"""For each partition, the node ids of its replicas. The first is the preferred leader."""


def partition_point(partition: int) -> int:
    """Return a partition's position on the ring."""
    return point(f"partition\0{partition}".encode())


def place(partitions: int, nodes: Iterable[str], replication_factor: int) -> Table:
    """Compute the initial assignment of partitions to `nodes`, whose order does not matter.

    Args:
        replication_factor: the number of replicas per partition, capped at the number of nodes.

    Raises:
        ValueError: there are no nodes, or `partitions` or `replication_factor` is below 1.
    """
    if partitions < 1 or replication_factor < 1:
        raise ValueError("a table needs at least one partition and one replica")
    ring = Ring(nodes)
    count = min(replication_factor, len(ring.nodes))
    replica_load = dict.fromkeys(ring.nodes, 0)
    leader_load = dict.fromkeys(ring.nodes, 0)
    replica_bound = load_max(partitions * count, len(ring.nodes))
    leader_bound = load_max(partitions, len(ring.nodes))
    table = []
    for partition in range(partitions):
        walk = list(ring.walk(partition_point(partition)))
        replicas = _pick(walk, count, replica_load, replica_bound)
        leader = _pick(replicas, 1, leader_load, leader_bound)[0]
        table.append((leader, *(node for node in replicas if node != leader)))
    return tuple(table)


def rebalance(table: Table, nodes: Iterable[str], replication_factor: int) -> Table:
    """Reassign the partitions in `table` to a new set of `nodes`, moving as few as possible.

    Raises:
        ValueError: `table` or `nodes` is empty, or `replication_factor` is below 1.
    """
    names = sorted(dict.fromkeys(nodes))
    if not (names and table and replication_factor > 0):
        raise ValueError("a table needs at least one node, one partition and one replica")
    count = min(replication_factor, len(names))
    rows = [[node for node in row if node in names] for row in table]
    load = dict.fromkeys(names, 0)
    for node in (node for row in rows for node in row):
        load[node] += 1
    for row in rows:
        while len(row) < count:
            node = min((node for node in names if node not in row), key=load.__getitem__)
            row.append(node)
            load[node] += 1
    while _even_out(table, rows, load):
        pass
    return _with_leaders(rows, names)


def _even_out(table: Table, rows: list[list[str]], load: dict[str, int]) -> bool:
    """Move one replica from a node to another node that has at least two fewer replicas.

    Return False if no replica can move. Replicas that this rebalance has only just assigned are
    preferred. Their data has not been copied yet, so reassigning them costs nothing.
    """
    new: dict[str, list[list[str]]] = {node: [] for node in load}
    for before, row in zip(table, rows, strict=True):
        for node in row:
            if node not in before:
                new[node].append(row)
    for only_new in (True, False):
        for source in sorted(load, key=load.__getitem__, reverse=True):
            for target in sorted(load, key=load.__getitem__):
                if load[source] - load[target] < 2:
                    break
                if _move_new(new, source, target) if only_new else _move_any(rows, source, target):
                    load[source] -= 1
                    load[target] += 1
                    return True
    return False


def _move_new(new: dict[str, list[list[str]]], source: str, target: str) -> bool:
    """Give `source` one replica fewer and `target` one more, without copying any extra data.

    Only replicas that this rebalance has just assigned may move, because they hold no data yet. If
    none can move directly, a breadth-first search looks for a chain of moves through other nodes.
    Return False if there is no such chain.

    Args:
        new: maps each node to the partitions just assigned to it. A partition is represented by the
            list of its nodes.
    """
    parents: dict[str, tuple[str, list[str]]] = {}
    reached = [source]
    for node in reached:
        for row in new[node]:
            for other in new:
                if other not in row and other not in parents and other != source:
                    parents[other] = (node, row)
                    reached.append(other)
    if target not in parents:
        return False
    while target != source:
        node, row = parents[target]
        row[row.index(node)] = target
        target = node
    return True


def _move_any(rows: list[list[str]], source: str, target: str) -> bool:
    """Move any one replica from node `source` to node `target`. Return False if none can move.

    Each row lists one partition's nodes, leader first. A follower replica is preferred, to avoid a
    leadership transfer.
    """
    fitting = [row for row in rows if source in row and target not in row]
    if fitting:
        row = max(fitting, key=lambda row: row.index(source))
        row[row.index(source)] = target
    return bool(fitting)


def _with_leaders(rows: list[list[str]], names: Sequence[str]) -> Table:
    """Choose each partition's preferred leader, and list it first among the partition's nodes.

    To even out the load, leadership moves to another of the partition's nodes if that node leads at
    least two fewer partitions than the current leader does.
    """
    leads = dict.fromkeys(names, 0)
    for row in rows:
        leads[row[0]] += 1
    changed = True
    while changed:
        changed = False
        for row in rows:
            least = min(row, key=leads.__getitem__)
            if leads[row[0]] - leads[least] >= 2:
                leads[row[0]] -= 1
                leads[least] += 1
                row.remove(least)
                row.insert(0, least)
                changed = True
    return tuple(tuple(row) for row in rows)


def _pick(walk: Sequence[str], count: int, load: dict[str, int], bound: int) -> list[str]:
    """Choose `count` nodes for one partition's replicas, and increment their counts in `load`.

    `walk` lists the nodes in ring order. The first nodes with fewer than `bound` replicas are
    chosen. If there are too few of those, the least loaded other nodes make up the difference.
    """
    chosen = [node for node in walk if load[node] < bound][:count]
    if len(chosen) < count:
        others = [node for node in walk if node not in chosen]
        others.sort(key=load.__getitem__)  # The sort is stable, so ties stay in ring order.
        chosen += others[: count - len(chosen)]
    for node in chosen:
        load[node] += 1
    return chosen
