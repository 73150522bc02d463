"""Draws a valid sequence of events from a seed."""

import random
from collections.abc import Callable, Collection
from typing import Final

from simulation.sequences.events import ON_LINKS, ON_SUBSETS, STORE, Event, Events, Kind
from simulation.sequences.oracle import all_must_work
from simulation.sequences.state import State, machine_of, role_of

REPAIRS: Final = frozenset({Kind.START, Kind.RESUME, Kind.HEAL, Kind.FREE})
WEIGHTS: Final = {
    Kind.CUT: 3.0,
    Kind.START: 3.0,
    Kind.ADD: 3.0,
    Kind.REMOVE: 3.0,
    Kind.LOSE: 0.4,
    Kind.THROTTLE: 3.0,
    Kind.OVERLOAD: 2.0,
}
GAPS_MS: Final = (0, 5, 50, 200, 500, 1_000, 2_000)
OVERLAP_CHANCE: Final = 0.35
OUTAGE_CHANCE: Final = 0.15
"""How often an event is accepted although the rule then allows an outage, which proves nothing."""
OLD_RELEASE_CHANCE: Final = 0.2
DRAWS_MAX: Final = 5_000


def generate(
    seed: int,
    state: State,
    kinds: Collection[Kind] = tuple(Kind),
    *,
    cuts_max: int = 1,
    accept: Callable[[State, Event], bool] = lambda _state, _event: True,
) -> Events:
    """Return 5 to 20 events that are valid from `state` on. The last one settles.

    Args:
        cuts_max: how many links may be cut at one time.
        accept: returns False for an event that the caller cannot inject in the given state.
    """
    rng = random.Random(seed)
    length = rng.randint(5, 20)
    enabled = [kind for kind in Kind if kind in kinds and kind is not Kind.OLD]
    # Each seed favours a few kinds of fault (swarm testing), so that they meet more often.
    weights = [
        WEIGHTS.get(kind, 1.0) * (1 if kind in REPAIRS else rng.choice((0.1, 1, 2)))
        for kind in enabled
    ]
    mixed = Kind.OLD in kinds and rng.random() < OLD_RELEASE_CHANCE
    events: list[Event] = []
    for draw in range(DRAWS_MAX):
        kind = Kind.OLD if mixed and not draw else rng.choices(enabled, weights)[0]
        event = _draw(rng, state, kind)
        if event is None or not state.allows(event) or not accept(state, event):
            continue
        after = state.apply(event)
        if len(set(map(frozenset, after.cuts))) > cuts_max or not _recoverable(after):
            continue
        if kind not in REPAIRS and not all_must_work(after) and rng.random() > OUTAGE_CHANCE:
            continue
        if len(events) + 1 == length:
            return (*events, event)
        if kind is not Kind.OLD and rng.random() < OVERLAP_CHANCE:
            event = event._replace(gap_ms=rng.choice(GAPS_MS))
        events.append(event)
        state = after
    raise ValueError(f"no event is possible after {len(events)} events: enable more kinds")


def _recoverable(state: State) -> bool:
    return all_must_work(State(state.members, down=state.lost))


def _draw(rng: random.Random, state: State, kind: Kind) -> Event | None:
    if kind is Kind.FLUSH:
        return Event(kind)
    if kind in ON_LINKS:
        return _draw_link(rng, state, kind)
    targets = sorted(state.targets(kind))
    if not targets:
        return None
    if kind is Kind.OVERLOAD:  # A burst matters most at the end of a throttled link.
        targets += 4 * [each for each in targets if any(each in link for link in state.throttled)]
    node = rng.choice(targets)
    nodes = [node]
    if kind is Kind.ADD:
        nodes = [state.next_node(role_of(node))]
    elif kind is Kind.REMOVE:
        nodes = state.nodes(role_of(node))[-1:]
    elif kind is Kind.LOSE:
        nodes = [each for each in targets if machine_of(each) == machine_of(node)]
    elif kind in ON_SUBSETS:
        share = 0.7 if kind is Kind.COLD_START else 0.3
        nodes = [each for each in targets if each == node or rng.random() < share]
    return Event(kind, tuple(nodes))


def _draw_link(rng: random.Random, state: State, kind: Kind) -> Event | None:
    links = [link for link in state.links() if state.allows(Event(kind, link))]
    if not links:
        return None
    # Links between roles are the most numerous, but carry the least.
    weights = [4 if role_of(other) in (role_of(one), STORE) else 1 for one, other in links]
    link = rng.choices(links, weights)[0]
    if kind is Kind.CUT and STORE not in link and rng.random() < 0.5:
        return Event(kind, tuple(rng.sample(link, 2)), one_way=True)
    return Event(kind, link)
