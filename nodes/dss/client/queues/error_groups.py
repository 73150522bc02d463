"""Looks through exception groups, so that an error means the same inside a `TaskGroup`."""

import asyncio
from typing import Final

ORDINARY: Final = 1
"""The `_precedence` of a class without one. In a group, the error with the lowest comes first."""
LEAVES_NAMED_MAX: Final = 5
"""How many distinct errors of a group a reason or a span names."""


def leaves_of(error: BaseException) -> list[BaseException]:
    """Return the errors in a possibly nested group, or else `error` itself.

    The first one stands for the group. The order does not depend on which child task failed first,
    so that equal failures get equal reasons. Cancellations are omitted beside other errors, of
    which they are only a consequence.
    """
    if not isinstance(error, BaseExceptionGroup):
        return [error]
    found: dict[int, BaseException] = {}
    pending: list[BaseException] = [error]
    while pending:
        member = pending.pop()
        if id(member) not in found:
            found[id(member)] = member
            if isinstance(member, BaseExceptionGroup):
                pending += reversed(member.exceptions)
    leaves = [leaf for leaf in found.values() if not isinstance(leaf, BaseExceptionGroup)]
    errors = [leaf for leaf in leaves if not isinstance(leaf, asyncio.CancelledError)]
    return sorted(errors or leaves, key=_sort_key)


def _sort_key(leaf: BaseException) -> tuple[int, str]:
    precedence = getattr(type(leaf), "_precedence", ORDINARY)
    return precedence if isinstance(precedence, int) else ORDINARY, describe_leaf(leaf)


def describe_leaf(error: BaseException) -> str:
    """Return an error's type and text."""
    try:
        text = str(error)
    except Exception:  # a broken `__str__` must not keep the message from being settled
        text = ""
    return f"{type(error).__name__}: {text}" if text else type(error).__name__
