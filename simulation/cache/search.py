"""Breadth-first search over all the global states (`World`) that a cache scenario can reach.

Every state is checked for safety. A state with nothing in flight is also checked for liveness: time
advances until every client has its result and every node can serve a read.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from dss.server.core.mesi.effects import FOREVER_MS
from simulation.cache.model import LEASE_MS, NAMES, Model, Scenario, World

ENDS_WITHIN_MS: Final = 60_000
"""The time within which every request must finish. It exceeds any chain of timeouts and leases."""

TAKEN_OVER_WITHIN_MS: Final = 4 * LEASE_MS
"""The time by which a failover of the key has completed, or its home node has taken it back."""


class SearchResult(NamedTuple):
    """The statistics of a search. `complete` is False if it stopped at the limit on states."""

    worlds: int
    ends: int
    """The number of explored states in which no message or operation is in flight."""
    steps: int
    """The number of distinct (node state, event, time) steps that the real cache core ran."""
    complete: bool


def search(
    scenario: Scenario,
    *,
    worlds_max: int = 0,
    progress: Callable[[int, int], None] = lambda seen, waiting: None,
) -> SearchResult:
    """Check every reachable global state, or only the first `worlds_max` if that is not 0.

    Raises:
        AssertionError: an invariant was violated. The message has the shortest trace to it.
    """
    model = Model(scenario)
    first = model.first()
    before: dict[World, World | None] = {first: None}
    level, ends = [first], 0
    while level:
        next_level: list[World] = []
        for world in level:
            count = len(before)
            model.steps_taken.clear()
            try:
                for after in model.next_worlds(world):
                    if after not in before:
                        model.check(after)
                        before[after] = world
                        next_level.append(after)
                    model.steps_taken.clear()
                if model.is_end(world):
                    ends += 1
                    settle(model, world)
            except Exception as error:
                last = [model.describe(step) for step in model.steps_taken]
                trace = "\n  ".join(_trace_to(model, before, world) + last)
                raise AssertionError(f"{scenario.name}: {error}\n  {trace}") from error
            if len(before) // 100_000 > count // 100_000:
                progress(len(before), len(next_level))
            if worlds_max and len(before) >= worlds_max:
                return SearchResult(len(before), ends, model.steps, False)
        level = next_level
    return SearchResult(len(before), ends, model.steps, True)


def settle(model: Model, world: World) -> None:
    """Check liveness: without further faults, all clients finish and each node serves a read."""
    until_ms = world.now_ms + ENDS_WITHIN_MS
    if model.scenario.takeover_enabled:
        world = model.recover(world)
        for _ in range(TAKEN_OVER_WITHIN_MS // LEASE_MS * 3):
            world = model.drain(world._replace(now_ms=world.now_ms + LEASE_MS // 3))
            model.check(world)
    users = len(model.ops) - len(NAMES)
    for clients in (range(users), *((client,) for client in range(users, len(model.ops)))):
        while True:
            world = model.drain(world)
            free = [client for client in clients if model.may_begin(world, client)]
            if free:
                world = model.begin(world, free[0])
                continue
            if all(world.clients[client].since < 0 for client in clients):
                break
            due_ms = min(model.view(world, node).due_ms for node in range(len(NAMES)))
            assert due_ms < FOREVER_MS, "a client is waiting, but no timer is pending"
            world = world._replace(now_ms=max(world.now_ms + 1, due_ms))
            assert world.now_ms < until_ms, "a client is still waiting at the deadline"
            model.check(world)


def _trace_to(model: Model, before: dict[World, World | None], world: World) -> list[str]:
    """Reconstruct the steps that lead to `world`, as lines of text."""
    trace: list[str] = []
    while (previous := before[world]) is not None:
        for after in model.next_worlds(previous):
            if after == world:
                trace.append(model.describe(model.steps_taken[-1]))
                break
        world = previous
    return trace[::-1]
