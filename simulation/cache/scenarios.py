"""The scenarios to explore. Each must be small, because all of its orders are checked.

pytest runs `QUICK`, and `LONG` has the larger ones. Node 0 (`A`) is always the home.
"""

from __future__ import annotations

from typing import Final

from simulation.cache.orders import Chances, Scenario
from simulation.cache.rules import Deed
from simulation.cache.things import Link

A, B, C = range(3)
SHARED: Final = (Deed(B, "put", b"0"), Deed(C, "get"))
"""The setup operations after which nodes B and C both have a copy."""
EVERYWHERE: Final = (*SHARED, Deed(A, "get"))
GONE_MS: Final = (350, 350, 700, 700)
"""The time steps of a takeover. The successor acquires the slot after the second step, while the
home still holds its ownership lease, and serves it after the fourth.
"""
COUNTER: Final = (Deed(B, "incr"),)

_WRITE: Final = ((Deed(B, "put", b"b"),),)
_WRITE_AND_READ: Final = ((Deed(B, "put", b"b"),), (Deed(C, "get"), Deed(C, "get")))
_ALL_DO_ALL: Final = (
    (Deed(A, "get"), Deed(A, "put", b"a")),
    (Deed(B, "put", b"b"), Deed(B, "get")),
    (Deed(C, "get"), Deed(C, "delete")),
)
_CONDITIONS: Final = (
    (Deed(B, "replace", b"b"), Deed(B, "get")),
    (Deed(C, "replace", b"c"), Deed(C, "create", b"d")),
    (Deed(A, "delete"),),
)
_LOADERS: Final = (
    (Deed(B, "load"), Deed(B, "fill", b"b")),
    (Deed(C, "load"), Deed(C, "fill", b"c")),
    (Deed(A, "delete"), Deed(A, "get")),
)
_WRITERS: Final = ((Deed(A, "put", b"a"),), (Deed(B, "put", b"b"), Deed(B, "get")))
_COUNTERS: Final = (
    (Deed(B, "incr"),),
    (Deed(B, "incr"),),
    (Deed(B, "incr"),),
    (Deed(C, "incr"), Deed(C, "get")),
)
_FILL_AND_DELETE: Final = (_LOADERS[1], (Deed(B, "delete"),))


def _taken_over(
    name: str, clients: tuple[tuple[Deed, ...], ...], chances: Chances, *before: Deed
) -> Scenario:
    """Build a scenario in which the home stays down until its successor serves the key."""
    chances = chances._replace(passes=len(GONE_MS))
    return Scenario(name, clients, chances, before, ordered=True, pace=GONE_MS, returns=())


QUICK: Final = (
    Scenario("reads, writes and a delete", _ALL_DO_ALL, before=EVERYWHERE),
    Scenario("conditions", _CONDITIONS, before=SHARED),
    Scenario("claims", _LOADERS),
    Scenario("a claim is given back", ((_LOADERS[0][0], Deed(B, "give back")), *_LOADERS[1:])),
    Scenario("counters", _COUNTERS, before=COUNTER),
    Scenario("no room for a copy", _ALL_DO_ALL[1:], before=EVERYWHERE, capacity_bytes=1),
    Scenario("a message comes twice", _WRITE_AND_READ, Chances(doubled=1), EVERYWHERE),
    Scenario("a message is lost", _WRITE_AND_READ, Chances(lost=1), EVERYWHERE),
    Scenario("main memory fails", _ALL_DO_ALL[1:], Chances(failures=1), SHARED),
    Scenario("main memory forgets", _ALL_DO_ALL[1:], Chances(forgets=1), SHARED),
    Scenario("time passes", _WRITE_AND_READ, Chances(passes=1), SHARED),
    Scenario("the home restarts", _WRITE_AND_READ, Chances(restarts=1), SHARED, ordered=True),
    Scenario("a client has a copy", _WRITERS, Chances(nears=1, passes=1), SHARED, near_at=B),
    Scenario("a client of the home has one", _WRITERS, Chances(nears=2), EVERYWHERE),
    _taken_over("the home is cut off", _WRITE, Chances(cuts=1), *EVERYWHERE),
)
LONG: Final = (
    Scenario("the home is stopped", _WRITE_AND_READ, Chances(stops=1), SHARED, ordered=True),
    Scenario(
        "the home is stopped and comes back",
        _WRITE_AND_READ[:1],
        Chances(stops=1, restarts=1),
        SHARED,
        ordered=True,
    ),
    Scenario("a node restarts", _WRITE_AND_READ, Chances(restarts=1), SHARED, B, ordered=True),
    Scenario(
        "a client has a copy, and the home restarts",
        _WRITERS[:1],
        Chances(nears=1, restarts=1),
        SHARED,
        ordered=True,
        near_at=B,
    ),
    Scenario(
        "a client has a copy, and the home is stopped",
        _WRITERS[:1],
        Chances(nears=1, stops=1),
        SHARED,
        ordered=True,
        near_at=B,
    ),
    Scenario(
        "the home is killed and comes back",
        _WRITE,
        Chances(kills=1, passes=2),
        SHARED,
        ordered=True,
        pace=GONE_MS[:2],
    ),
    Scenario(
        "the home is cut off and has a link again",
        _WRITE,
        Chances(cuts=1, passes=4),
        (Deed(A, "put", b"0"),),
        ordered=True,
        pace=GONE_MS,
        returns=(Link,),
    ),
    Scenario(
        "the home is cut off and has a new reader",
        (*_WRITE, (Deed(C, "get"),)),
        Chances(cuts=1, passes=4),
        (Deed(A, "put", b"0"),),
        ordered=True,
        pace=(350, 350, 290, 720),
        returns=(),
    ),
    Scenario("leases end", _WRITE_AND_READ, Chances(passes=2), SHARED, ordered=True),
    Scenario("main memory fails twice", _ALL_DO_ALL, Chances(failures=2), SHARED),
    Scenario("main memory forgets twice", _ALL_DO_ALL, Chances(forgets=2), SHARED),
    Scenario("a cache without room", _ALL_DO_ALL, before=EVERYWHERE, capacity_bytes=1),
    Scenario("messages come twice", _ALL_DO_ALL, Chances(doubled=1), EVERYWHERE),
    Scenario("a loader's message is lost", _LOADERS, Chances(lost=1)),
    Scenario("a loader's message comes twice", _LOADERS, Chances(doubled=1)),
    _taken_over(
        "a take-over loses a message", _WRITE, Chances(cuts=1, lost=1), Deed(C, "put", b"0")
    ),
    _taken_over(
        "a take-over doubles a message", _WRITE, Chances(cuts=1, doubled=1), Deed(C, "put", b"0")
    ),
    _taken_over("a loader's home is taken over", _FILL_AND_DELETE, Chances(kills=1)),
    Scenario("a loader's home restarts", _LOADERS[:2], Chances(restarts=1), ordered=True),
)
