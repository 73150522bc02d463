"""A linearizability checker: Wing and Gong's search with Lowe's memoization, as in Porcupine.

A history is a list of operations with their call and return times. It is linearizable if each
operation can be assigned an instant between the two, such that executing the operations in that
order gives the results that the specification requires. An operation with an unknown outcome
(`returned` is infinite) may have taken effect at any time after its call, or never.

Callers should check each independent object separately: a history is linearizable if the history of
every object is.

Sources: Wing & Gong 1993; Lowe 2017 ("Testing for linearizability"); Horn & Kroening 2015;
Athalye's Porcupine for the linked list of events.
"""

import math
from collections.abc import Hashable, Sequence
from typing import Any, Final, Protocol

import msgspec

STEPS_MAX: Final = 500_000
"""The search raises Unknown after this many steps, which callers treat as a failure."""


class Operation(msgspec.Struct, frozen=True):
    """One operation in a history, with its call and return times.

    `what` describes the operation and its result to the specification. `returned` is infinite if
    the outcome is unknown.
    """

    called: float
    returned: float
    what: Any

    @property
    def optional(self) -> bool:
        return math.isinf(self.returned)


class Specification(Protocol):
    """The sequential model of an object, against which a history is checked."""

    def initial(self) -> Hashable: ...

    def step(self, state: Any, what: Any) -> Hashable | None:
        """Apply the operation `what` to `state`, and return the new state.

        `what` includes the observed result. Return None if `state` cannot produce that result.
        """


class Unknown(Exception):
    """The search reached its step limit without deciding whether the history is linearizable."""


class _Event:
    """The start (call) or end (return) of one operation, in a list that is ordered by time.

    When the linearizability check picks an operation to take effect next, it unlinks that
    operation's events from the list. It links them again when it backtracks.
    """

    __slots__ = ("match", "next", "number", "previous")

    def __init__(self, number: int) -> None:
        self.number = number
        self.match: _Event | None = None  # for a call, its return event
        self.previous: _Event | None = None
        self.next: _Event | None = None

    def lift(self) -> None:
        for event in (self, self.match):
            if event is not None:
                assert event.previous is not None
                event.previous.next = event.next
                if event.next is not None:
                    event.next.previous = event.previous

    def unlift(self) -> None:
        for event in (self.match, self):
            if event is not None:
                assert event.previous is not None
                event.previous.next = event
                if event.next is not None:
                    event.next.previous = event


def _events(history: Sequence[Operation]) -> tuple[_Event, dict[int, _Event]]:
    """Build a linked list of every operation's call event and return event, in time order.

    At equal times, call events come first. Return the head of the list, and a dict of the return
    events keyed by `id()`.
    """
    points: list[tuple[float, int, _Event]] = []
    returns: dict[int, _Event] = {}
    for number, operation in enumerate(history):
        assert operation.called <= operation.returned, operation
        call = _Event(number)
        points.append((operation.called, 0, call))
        if not operation.optional:
            call.match = _Event(number)
            returns[id(call.match)] = call.match
            points.append((operation.returned, 1, call.match))
    points.sort(key=lambda point: point[:2])
    head = last = _Event(-1)
    for _, _, event in points:
        last.next, event.previous = event, last
        last = event
    return head, returns


def is_linearizable(
    specification: Specification, history: Sequence[Operation], *, steps_max: int = STEPS_MAX
) -> bool:
    """Return True if `history` is linearizable with respect to `specification`.

    Raises:
        Unknown: the search did not finish within `steps_max` steps.
    """
    head, returns = _events(history)
    left = len(returns)
    state: Hashable = specification.initial()
    taken = 0
    seen: set[tuple[int, Hashable]] = set()
    stack: list[tuple[_Event, Hashable]] = []
    event = head.next
    steps = 0
    while left:
        if event is not None and id(event) not in returns:
            steps += 1
            if steps > steps_max:
                raise Unknown(f"no verdict over {len(history)} operations in {steps_max} steps")
            after = specification.step(state, history[event.number].what)
            if after is not None:
                mark = (taken | 1 << event.number, after)
                if mark not in seen:
                    seen.add(mark)
                    stack.append((event, state))
                    taken, state = mark
                    left -= event.match is not None
                    event.lift()
                    event = head.next
                    continue
            event = event.next
            continue
        # Backtrack: this return's call is not linearized yet, or only optional calls remain.
        if not stack:
            return False
        event, state = stack.pop()
        taken &= ~(1 << event.number)
        left += event.match is not None
        event.unlift()
        event = event.next
    return True
