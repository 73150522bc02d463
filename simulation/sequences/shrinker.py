"""Reduces a failing sequence by delta debugging."""

from collections.abc import Callable, Iterator

from simulation.sequences.events import ON_SUBSETS, Event, Events
from simulation.sequences.state import State


def shrink(
    state: State, events: Events, fails: Callable[[Events], bool], *, runs_max: int = 300
) -> Events:
    """Return the simplest failing sequence that at most `runs_max` calls of `fails` can find.

    `fails` gets only sequences that are valid from `state` on, and none of them twice.
    """
    tried = {events}
    while True:
        for simpler in _simplifications(events):
            candidate = _valid_part(state, simpler)
            if not candidate or candidate in tried:
                continue
            if len(tried) > runs_max:
                return events
            tried.add(candidate)
            if fails(candidate):
                events = candidate
                break
        else:
            return events


def _simplifications(events: Events) -> Iterator[Events]:
    size = len(events)
    while size > 1:
        size = (size + 1) // 2
        for start in reversed(range(0, len(events), size)):
            yield events[:start] + events[start + size :]
    for index, event in enumerate(events):
        variants = [event._replace(gap_ms=None), event._replace(one_way=False)]
        if event.kind in ON_SUBSETS:
            nodes = event.nodes
            variants += [
                event._replace(nodes=nodes[:n] + nodes[n + 1 :]) for n in range(len(nodes))
            ]
        for variant in variants:
            yield (*events[:index], variant, *events[index + 1 :])


def _valid_part(state: State, events: Events) -> Events:
    """Drop the events whose precondition no longer holds, and make the last one settle."""
    kept: list[Event] = []
    for event in events:
        if state.allows(event):
            state = state.apply(event)
            kept.append(event)
    return (*kept[:-1], kept[-1]._replace(gap_ms=None)) if kept else ()
