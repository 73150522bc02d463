"""Generates a workflow as a tree of operations, and computes its result sequentially.

Each operation gets the value of its predecessor, so the result depends on all of them.
"""

import random
import zlib
from collections.abc import Iterator
from itertools import count
from typing import NamedTuple

ROOT_QUEUE = "runs"
CHILD_QUEUES = ("near", "far")
QUEUES = (ROOT_QUEUE, *CHILD_QUEUES)

STEPS = ("step", "flaky", "handled", "broken")
"""A `flaky` step fails once, a `handled` one always, and a `broken` one until it is fixed."""
TASKS = ("task", "rejected task", "broken task")
_SIMPLE = ("step", "flaky", "handled", "signal", "timeout", "sleep")
_SEQUENTIAL = ("run", "branch")


class Op(NamedTuple):
    kind: str
    name: str
    parts: tuple[Op, ...] = ()
    queue: str = ""
    """The queue of a child."""

    def walk(self) -> Iterator[Op]:
        yield self
        for part in self.parts:
            yield from part.walk()

    def owns(self, name: str) -> bool:
        """Return True if the operation is one of this run, and not of a descendant."""
        return any(part.name == name or (not part.queue and part.owns(name)) for part in self.parts)


def generate(seed: int) -> Op:
    """Return a program that has every kind of operation."""
    rng = random.Random(seed)
    numbers = count()

    def op(kind, *parts):
        queue = rng.choice(CHILD_QUEUES) if kind in ("run", *TASKS) else ""
        return Op(kind, f"{kind} {next(numbers)}", parts, queue)

    def shuffled(*ops):
        return rng.sample(ops, len(ops))

    def simple():
        return op(rng.choice(_SIMPLE))

    def gather(depth):
        nested = [op("run", *shuffled(simple(), gather(depth - 1)))] if depth else []
        return op("gather", *shuffled(op("task"), *nested))

    # A failure would cancel the other children of a gather, and those then start from scratch.
    broken = op("gather", op("run", op("step"), op("gather", op("broken task"))))
    branches = op("branch", op("step"), simple()), op("branch", *shuffled(simple(), gather(0)))
    return Op("run", "root", tuple(shuffled(
        *map(op, _SIMPLE), op("broken"), broken, gather(2), op("concurrent", *branches),
        op("collect", *shuffled(op("task"), op("rejected task"))),
    )))  # fmt: skip


def mixed(*values: object) -> int:
    return zlib.crc32(repr(values).encode())


def expected(op: Op, value: int) -> int:
    """Return the value of an operation, without a worker or a cluster."""
    if op.kind in _SEQUENTIAL:
        for part in op.parts:
            value = expected(part, value)
        return value
    if op.parts:
        return mixed(*(expected(part, value) for part in op.parts))
    if op.kind == "rejected task":
        return 0
    return mixed(op.name, value)


def trap_positions(program: Op) -> list[str]:
    """Return the places at which a run can be held: before and after each record, and in tasks."""
    ops = [op for op in program.walk() if op.kind not in _SEQUENTIAL]
    before = [f"before {op.name}" for op in ops]
    return before + [f"after {op.name}" for op in ops if op.kind not in TASKS]
