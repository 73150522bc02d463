"""The cache model checker's scenarios. Each is small, because every event order is checked.

pytest runs `QUICK`, and `LONG` has the larger ones. All operations use the same cache key. Node 0
(`A`) is always that key's home: the node that coordinates access to it.
"""

from typing import Final

from simulation.cache.in_flight import Link
from simulation.cache.invariants import ClientOp
from simulation.cache.model import Budget, Scenario

A, B, C = range(3)
SHARED: Final = (ClientOp(B, "put", b"0"), ClientOp(C, "get"))
"""The setup operations after which nodes B and C have both cached the key."""
EVERYWHERE: Final = (*SHARED, ClientOp(A, "get"))
TAKEOVER_STEPS_MS: Final = (350, 350, 700, 700)
"""The clock steps for a scenario in which a failover node takes the key from its home node.

The failover node acquires the key's hash slot after the second step. At that point the home node's
ownership lease has not expired, so the home node still assumes that it owns the key. The failover
node serves the key after the fourth step.
"""
COUNTER: Final = (ClientOp(B, "incr"),)

_WRITE: Final = ((ClientOp(B, "put", b"b"),),)
_WRITE_AND_READ: Final = ((ClientOp(B, "put", b"b"),), (ClientOp(C, "get"), ClientOp(C, "get")))
_ALL_DO_ALL: Final = (
    (ClientOp(A, "get"), ClientOp(A, "put", b"a")),
    (ClientOp(B, "put", b"b"), ClientOp(B, "get")),
    (ClientOp(C, "get"), ClientOp(C, "delete")),
)
_CONDITIONS: Final = (
    (ClientOp(B, "replace", b"b"), ClientOp(B, "get")),
    (ClientOp(C, "replace", b"c"), ClientOp(C, "create", b"d")),
    (ClientOp(A, "delete"),),
)
_LOADERS: Final = (
    (ClientOp(B, "load"), ClientOp(B, "fill", b"b")),
    (ClientOp(C, "load"), ClientOp(C, "fill", b"c")),
    (ClientOp(A, "delete"), ClientOp(A, "get")),
)
_WRITERS: Final = ((ClientOp(A, "put", b"a"),), (ClientOp(B, "put", b"b"), ClientOp(B, "get")))
_COUNTERS: Final = (
    (ClientOp(B, "incr"),),
    (ClientOp(B, "incr"),),
    (ClientOp(B, "incr"),),
    (ClientOp(C, "incr"), ClientOp(C, "get")),
)
_FILL_AND_DELETE: Final = (_LOADERS[1], (ClientOp(B, "delete"),))
_AT_HOME: Final = (ClientOp(A, "put", b"0"),)
"""After this setup only the home holds the key, so its next put is a direct write."""
_DIRECT_AND_READ: Final = ((ClientOp(A, "put", b"a"),), (ClientOp(C, "get"), ClientOp(C, "get")))
_DIRECT_AND_ALL: Final = (
    (ClientOp(A, "put", b"a"), ClientOp(A, "get")),
    (ClientOp(A, "get"), ClientOp(A, "put", b"d")),
    (ClientOp(B, "get"), ClientOp(B, "put", b"b")),
)


def _taken_over(
    name: str, clients: tuple[tuple[ClientOp, ...], ...], budget: Budget, *before: ClientOp
) -> Scenario:
    """Build a scenario in which the node that coordinates the key fails, and another takes over."""
    budget = budget._replace(time_steps=len(TAKEOVER_STEPS_MS))
    return Scenario(
        name, clients, budget, before, ordered=True, time_steps_ms=TAKEOVER_STEPS_MS, recoveries=()
    )


DIRECT: Final = (
    Scenario("direct writes", _DIRECT_AND_ALL, before=_AT_HOME),
    Scenario("a direct write and loaders", (*_LOADERS[:2], _DIRECT_AND_READ[0])),
    Scenario("a direct write and conditions", (*_CONDITIONS[:2], _WRITERS[0]), before=_AT_HOME),
    Scenario("a direct write finds no capacity", _DIRECT_AND_ALL, capacity_bytes=1),
    Scenario("a direct write fails", _DIRECT_AND_READ, Budget(failures=1), _AT_HOME),
    Scenario("a direct write is lost", _DIRECT_AND_READ, Budget(data_losses=1), _AT_HOME),
    Scenario("a direct write and a near copy", _DIRECT_AND_READ, Budget(near_copies=2), _AT_HOME),
    Scenario(
        "a direct write and a restart", _DIRECT_AND_READ, Budget(restarts=1), _AT_HOME, ordered=True
    ),
    Scenario(
        "a direct write and a handover", _DIRECT_AND_READ, Budget(stops=1), _AT_HOME, ordered=True
    ),
    _taken_over("a direct write and a takeover", _WRITERS[:1], Budget(cuts=1), *_AT_HOME),
)
"""The scenarios in which a client of the home writes while no other node holds the key."""
QUICK: Final = (
    Scenario("reads, writes and a delete", _ALL_DO_ALL, before=EVERYWHERE),
    Scenario("conditions", _CONDITIONS, before=SHARED),
    Scenario("load leases", _LOADERS),
    Scenario("a load lease is released", ((_LOADERS[0][0], ClientOp(B, "release")), *_LOADERS[1:])),
    Scenario("counters", _COUNTERS, before=COUNTER),
    Scenario("no capacity for a copy", _ALL_DO_ALL[1:], before=EVERYWHERE, capacity_bytes=1),
    Scenario("a message is duplicated", _WRITE_AND_READ, Budget(duplicated=1), EVERYWHERE),
    Scenario("a message is lost", _WRITE_AND_READ, Budget(lost=1), EVERYWHERE),
    Scenario("the store fails", _ALL_DO_ALL[1:], Budget(failures=1), SHARED),
    Scenario("the store loses data", _ALL_DO_ALL[1:], Budget(data_losses=1), SHARED),
    Scenario("time passes", _WRITE_AND_READ, Budget(time_steps=1), SHARED),
    Scenario("the home restarts", _WRITE_AND_READ, Budget(restarts=1), SHARED, ordered=True),
    Scenario(
        "a client has a copy", _WRITERS, Budget(near_copies=1, time_steps=1), SHARED, near_at=B
    ),
    Scenario("a client of the home has a copy", _WRITERS, Budget(near_copies=2), EVERYWHERE),
    _taken_over("the home is cut off", _WRITE, Budget(cuts=1), *EVERYWHERE),
    *DIRECT,
)
LONG: Final = (
    Scenario("the home is stopped", _WRITE_AND_READ, Budget(stops=1), SHARED, ordered=True),
    Scenario(
        "the home is stopped and comes back",
        _WRITE_AND_READ[:1],
        Budget(stops=1, restarts=1),
        SHARED,
        ordered=True,
    ),
    Scenario("a node restarts", _WRITE_AND_READ, Budget(restarts=1), SHARED, B, ordered=True),
    Scenario(
        "a client has a copy, and the home restarts",
        _WRITERS[:1],
        Budget(near_copies=1, restarts=1),
        SHARED,
        ordered=True,
        near_at=B,
    ),
    Scenario(
        "a client has a copy, and the home is stopped",
        _WRITERS[:1],
        Budget(near_copies=1, stops=1),
        SHARED,
        ordered=True,
        near_at=B,
    ),
    Scenario(
        "the home is killed and comes back",
        _WRITE,
        Budget(kills=1, time_steps=2),
        SHARED,
        ordered=True,
        time_steps_ms=TAKEOVER_STEPS_MS[:2],
    ),
    Scenario(
        "the home is cut off and has a link again",
        _WRITE,
        Budget(cuts=1, time_steps=4),
        (ClientOp(A, "put", b"0"),),
        ordered=True,
        time_steps_ms=TAKEOVER_STEPS_MS,
        recoveries=(Link,),
    ),
    Scenario(
        "the home is cut off and has a new reader",
        (*_WRITE, (ClientOp(C, "get"),)),
        Budget(cuts=1, time_steps=4),
        (ClientOp(A, "put", b"0"),),
        ordered=True,
        time_steps_ms=(350, 350, 290, 720),
        recoveries=(),
    ),
    Scenario("leases expire", _WRITE_AND_READ, Budget(time_steps=2), SHARED, ordered=True),
    Scenario("the store fails twice", _ALL_DO_ALL, Budget(failures=2), SHARED),
    Scenario("the store loses data twice", _ALL_DO_ALL, Budget(data_losses=2), SHARED),
    Scenario("a cache without capacity", _ALL_DO_ALL, before=EVERYWHERE, capacity_bytes=1),
    Scenario("messages are duplicated", _ALL_DO_ALL, Budget(duplicated=1), EVERYWHERE),
    Scenario("a loader's message is lost", _LOADERS, Budget(lost=1)),
    Scenario("a loader's message is duplicated", _LOADERS, Budget(duplicated=1)),
    _taken_over(
        "a takeover loses a message", _WRITE, Budget(cuts=1, lost=1), ClientOp(C, "put", b"0")
    ),
    _taken_over(
        "a takeover duplicates a message",
        _WRITE,
        Budget(cuts=1, duplicated=1),
        ClientOp(C, "put", b"0"),
    ),
    _taken_over("a loader's home is taken over", _FILL_AND_DELETE, Budget(kills=1)),
    Scenario("a loader's home restarts", _LOADERS[:2], Budget(restarts=1), ordered=True),
)
