"""Checks that the lock operations that clients recorded during a fault test are linearizable.

It uses the simulator's specification of a lock. The clients never acquire a lock that they already
hold, so a second grant to the same holder is a violation.
"""

import math
from collections.abc import Sequence

from simulation.linearize import Operation, is_linearizable
from simulation.locks import spec

SEMAPHORE_LIMIT = 3
LOCK = spec.LockSpecification(reentrant=False)


def check(name: str, operations: Sequence[Operation]) -> None:
    """Assert that a lock's history is linearizable, and that a corrupted copy is not."""
    assert is_linearizable(LOCK, operations), f"{name} is not linearizable"
    first = min(operation.called for operation in operations)
    # Prepend a holder that never releases the lock.
    phantom_holder = spec.AcquireOp("stranger", "stranger", "exclusive", spec.GRANTED, 1)
    before = Operation(first - 2, first - 1, phantom_holder)
    assert not is_linearizable(LOCK, [before, *operations])


def tokens_increase(operations: Sequence[Operation]) -> bool:
    """Return True if the fencing tokens are unique and increase over time.

    If one acquire completed before another began, the later one must have the larger token. This
    check uses only timestamps, so it is independent of the linearizability search.
    """
    grants = [
        operation
        for operation in operations
        if isinstance(operation.what, spec.AcquireOp) and operation.what.token
    ]
    tokens = [grant.what.token for grant in grants]
    if len(set(tokens)) != len(tokens):
        return False
    newest, ended = 0, sorted(grants, key=lambda grant: grant.returned)
    index = 0
    for grant in sorted(grants, key=lambda grant: grant.called):
        while index < len(ended) and ended[index].returned < grant.called:
            newest = max(newest, ended[index].what.token)
            index += 1
        if grant.what.token <= newest:
            return False
    return True


def count_unknown(operations: Sequence[Operation]) -> int:
    return sum(math.isinf(operation.returned) for operation in operations)
