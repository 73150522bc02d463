"""Generates workflows, and checks their results against a sequential execution."""

import random
from dataclasses import dataclass, field
from typing import Any, Final

ROOT_QUEUE: Final = "roots"
CHILD_QUEUES: Final = (ROOT_QUEUE, "wide", "fair", "lettered", "doomed")


@dataclass
class Action:
    name: str
    type: str
    """`step`, `sleep`, `signal` or `gather`."""
    children: list[Program] = field(default_factory=list)
    fail_fast: bool = True
    is_sent: bool = True
    """False for a signal that never comes, so that only a cancellation ends the run."""


@dataclass
class Program:
    """A task, or with `actions` a workflow. Its message's body is its path."""

    path: str
    queue: str
    actions: list[Action] | None = None
    is_faulty: bool = False
    """True if the task fails while the faults last."""
    ttl_ms: int | None = None

    def tree(self) -> list[Program]:
        children = [child for action in self.actions or () for child in action.children]
        return [self, *(each for child in children for each in child.tree())]

    @property
    def never_ends(self) -> bool:
        return any(not one.is_sent for each in self.tree() for one in each.actions or ())

    def check(self, result: Any) -> None:
        if self.actions is None:
            assert result == self.path, (self.path, result)
            return
        for action, value in zip(self.actions, result, strict=True):
            if action.type != "gather":
                assert value == value_of(self, action), (self.path, action.name, value)
                continue
            for child, own in zip(action.children, value, strict=True):
                if own is not None or action.fail_fast:
                    child.check(own)


def value_of(program: Program, action: Action) -> str:
    """Return the value of a step or a signal. Some are too long to be stored inline."""
    return f"{program.path}/{action.name}" * (60 if action.name.endswith("1") else 1)


def generate(rng: random.Random, path: str, *, may_hang: bool, depth: int = 0) -> Program:
    queue = rng.choice(CHILD_QUEUES) if depth else ROOT_QUEUE
    if depth and (depth > 2 or rng.random() < 0.75):
        ttl_ms = rng.choice([None] * 9 + [40])
        return Program(path, queue, is_faulty=rng.random() < 0.08, ttl_ms=ttl_ms)
    actions = []
    for number in range(rng.randint(1, 4)):
        kind = rng.choice(["step", "step", "sleep", "signal", "gather", "gather", "gather"])
        action = Action(f"{kind}{number}", kind, fail_fast=rng.random() < 0.75)
        action.is_sent = not (kind == "signal" and may_hang and rng.random() < 0.7)
        for index in range(rng.randint(1, 6) if kind == "gather" else 0):
            child = generate(rng, f"{path}/{number}.{index}", may_hang=may_hang, depth=depth + 1)
            action.children.append(child)
        actions.append(action)
    return Program(path, queue, actions)
