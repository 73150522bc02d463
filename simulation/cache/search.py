"""Breadth-first search over all the worlds that a scenario can reach.

Every world is checked for safety. A world with nothing in flight is also checked for liveness: time
advances until every client has its result and every node can serve a read.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from dss.core.mesi.effects import FOREVER_MS
from simulation.cache.orders import LEASE_MS, NAMES, Orders, Scenario, World

ENDS_WITHIN_MS: Final = 60_000
"""The time within which every request must finish. It exceeds any chain of timeouts and leases."""

TAKEN_OVER_WITHIN_MS: Final = 4 * LEASE_MS
"""The time after which a takeover has either completed or been reverted by the home."""


class Found(NamedTuple):
    """The statistics of a search. `complete` is False if it stopped at the limit on worlds."""

    worlds: int
    ends: int
    """The number of worlds in which nothing is in flight."""
    steps: int
    """The number of distinct node steps that were executed."""
    complete: bool


def search(
    scenario: Scenario,
    *,
    worlds_max: int = 0,
    progress: Callable[[int, int], None] = lambda seen, waiting: None,
) -> Found:
    """Check every reachable world, or only the first `worlds_max` if that is not 0.

    Raises:
        AssertionError: an invariant was violated. The message has the shortest trace to it.
    """
    orders = Orders(scenario)
    first = orders.first()
    before: dict[World, World | None] = {first: None}
    level, ends = [first], 0
    while level:
        following: list[World] = []
        for world in level:
            count = len(before)
            orders.steps_taken.clear()
            try:
                for after in orders.following(world):
                    if after not in before:
                        orders.check(after)
                        before[after] = world
                        following.append(after)
                    orders.steps_taken.clear()
                if orders.is_end(world):
                    ends += 1
                    settle(orders, world)
            except Exception as error:
                last = [orders.tell(step) for step in orders.steps_taken]
                way = "\n  ".join(_way(orders, before, world) + last)
                raise AssertionError(f"{scenario.name}: {error}\n  {way}") from error
            if len(before) // 100_000 > count // 100_000:
                progress(len(before), len(following))
            if worlds_max and len(before) >= worlds_max:
                return Found(len(before), ends, orders.steps, False)
        level = following
    return Found(len(before), ends, orders.steps, True)


def settle(orders: Orders, world: World) -> None:
    """Check liveness: without further faults, all clients finish and each node serves a read."""
    until_ms = world.now_ms + ENDS_WITHIN_MS
    if orders.scenario.takeover_enabled:
        world = orders.come_back(world)
        for _ in range(TAKEN_OVER_WITHIN_MS // LEASE_MS * 3):
            world = orders.flow(world._replace(now_ms=world.now_ms + LEASE_MS // 3))
            orders.check(world)
    users = len(orders.deeds) - len(NAMES)
    for clients in (range(users), *((client,) for client in range(users, len(orders.deeds)))):
        while True:
            world = orders.flow(world)
            free = [client for client in clients if orders.may_begin(world, client)]
            if free:
                world = orders.begin(world, free[0])
                continue
            if all(world.clients[client].since < 0 for client in clients):
                break
            due_ms = min(orders.view(world, node).due_ms for node in range(len(NAMES)))
            assert due_ms < FOREVER_MS, "somebody waits, and nothing is to come"
            world = world._replace(now_ms=max(world.now_ms + 1, due_ms))
            assert world.now_ms < until_ms, "somebody still waits"
            orders.check(world)


def _way(orders: Orders, before: dict[World, World | None], world: World) -> list[str]:
    """Reconstruct the steps that lead to `world`, as lines of text."""
    way: list[str] = []
    while (previous := before[world]) is not None:
        for after in orders.following(previous):
            if after == world:
                way.append(orders.tell(orders.steps_taken[-1]))
                break
        world = previous
    return way[::-1]
