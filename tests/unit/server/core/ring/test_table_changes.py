"""Rebalancing the table after nodes change: balanced, with the fewest possible new replicas."""

import random
from collections import Counter, deque

import pytest

from dss.server.core.ring.placement import Table, place, rebalance

NODES = [f"queue-{number}" for number in range(1, 10)]


def new_replicas(before: Table, after: Table) -> int:
    return sum(node not in old for old, new in zip(before, after, strict=True) for node in new)


def spread(nodes: list[str], assigned: list[str]) -> int:
    load = Counter(assigned)
    return max(load[node] for node in nodes) - min(load[node] for node in nodes)


def fewest(before: Table, nodes: list[str], copies: int) -> int:
    """Return the minimum number of new replicas that any balanced table needs.

    This is a minimum-cost flow from the nodes (each with its fair share, some with one more) to the
    partitions. An existing replica costs 0 and a new one costs 1.
    """
    share, over = divmod(len(before) * copies, len(nodes))
    source, extra, sink = "source", "extra", "sink"
    residual: dict[object, dict[object, int]] = {sink: {}}
    price: dict[tuple[object, object], int] = {}

    def arc(start: object, end: object, capacity: int, cost: int = 0) -> None:
        residual.setdefault(start, {})[end] = capacity
        residual.setdefault(end, {}).setdefault(start, 0)
        price[start, end], price[end, start] = cost, -cost

    arc(source, extra, over)
    for node in nodes:
        arc(source, node, share)
        arc(extra, node, 1)
        for number, row in enumerate(before):
            arc(node, number, 1, int(node not in row))
    for number in range(len(before)):
        arc(number, sink, copies)
    total = 0
    for _ in range(len(before) * copies):
        cost: dict[object, int] = {source: 0}
        came: dict[object, object] = {}
        waiting = deque([source])
        while waiting:
            start = waiting.popleft()
            for end, capacity in residual[start].items():
                if capacity and cost[start] + price[start, end] < cost.get(end, 1 << 30):
                    cost[end], came[end] = cost[start] + price[start, end], start
                    waiting.append(end)
        total += cost[sink]
        at: object = sink
        while at != source:
            residual[came[at]][at] -= 1
            residual[at][came[at]] += 1
            at = came[at]
    return total


def check(before: Table, after: Table, nodes: list[str], replication_factor: int) -> None:
    copies = min(replication_factor, len(nodes))
    assert len(after) == len(before)
    assert all(len(row) == len(set(row)) == copies and set(row) <= set(nodes) for row in after)
    assert spread(nodes, [node for row in after for node in row]) <= 1
    # Leaders may differ by one more than replicas: a leader must be one of its partition's nodes.
    assert spread(nodes, [row[0] for row in after]) <= 2


@pytest.mark.parametrize("replication_factor", [1, 2, 3, 5])
@pytest.mark.parametrize("partitions", [1, 5, 8])
def test_from_any_nodes_to_any_others__balanced_with_the_fewest_new_replicas(
    partitions: int, replication_factor: int
) -> None:
    rng = random.Random(partitions * 10 + replication_factor)
    for count in range(1, 10):
        table = place(partitions, rng.sample(NODES, count), replication_factor)
        for size in rng.sample(range(1, 10), 5):
            nodes = rng.sample(NODES, size)
            after = rebalance(table, nodes, replication_factor)
            check(table, after, nodes, replication_factor)
            least = fewest(table, nodes, min(replication_factor, size))
            assert new_replicas(table, after) == least, (table, nodes, after)
            table = after


@pytest.mark.parametrize("replication_factor", [1, 2, 3])
@pytest.mark.parametrize("partitions", [7, 32, 256])
def test_scaling_to_nine_nodes_and_back__each_step_moves_only_one_nodes_share(
    partitions: int, replication_factor: int
) -> None:
    table = rebalance(
        place(partitions, NODES[:1], replication_factor), NODES[:1], replication_factor
    )
    for count in range(2, 10):
        before, table = table, rebalance(table, NODES[:count], replication_factor)
        check(before, table, NODES[:count], replication_factor)
        if count > replication_factor:
            share = partitions * replication_factor // count
            assert new_replicas(before, table) == share
            assert sum(NODES[count - 1] in row for row in table) == share
    for count in range(8, 0, -1):
        left = NODES[9 - count :]
        before, table = table, rebalance(table, left, replication_factor)
        check(before, table, left, replication_factor)
        if count >= replication_factor:
            given_up = sum(NODES[8 - count] in row for row in before)
            # The removed node's replicas move. Rarely one more does, if the least loaded nodes
            # already have that partition.
            assert given_up <= new_replicas(before, table) <= given_up + 1


def test_three_to_four_nodes__a_quarter_of_the_replicas_moves_all_to_the_new_one() -> None:
    for partitions in (4, 32, 256):
        before = place(partitions, NODES[:3], 3)
        after = rebalance(before, NODES[:4], 3)
        assert new_replicas(before, after) == partitions * 3 // 4
        assert sum(NODES[3] in row for row in after) == partitions * 3 // 4


def test_same_nodes_in_any_order_and_number__same_table() -> None:
    before = place(32, NODES[:5], 3)
    nodes = NODES[1:7]
    after = rebalance(before, nodes, 3)
    for seed in range(5):
        random.Random(seed).shuffle(nodes)
        assert rebalance(before, nodes + nodes[:2], 3) == after
    assert rebalance(after, nodes, 3) == after, "once it is balanced nothing moves again"


def test_nodes_that_stay__keep_leading_where_that_is_balanced() -> None:
    before = rebalance(place(32, NODES[:3], 3), NODES[:3], 3)
    after = rebalance(before, NODES[:4], 3)
    others = sum(old[0] != new[0] for old, new in zip(before, after, strict=True))
    assert 8 <= others <= 9, "the new node's quarter, and one for the balance"


def test_nothing_to_place_on__refused() -> None:
    for table, nodes, replicas in (((("a",),), [], 1), ((), ["a"], 1), ((("a",),), ["a"], 0)):
        with pytest.raises(ValueError, match="at least one"):
            rebalance(table, nodes, replicas)
