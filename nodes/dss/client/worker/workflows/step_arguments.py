"""Notices that a replay gives the items of a loop to other steps than the first execution did.

A set has another order in each process. With names such as `f"pay {number}"`, a replay would skip
the items that now have a recorded number, and repeat those that now have a new one.

Arguments may change for harmless reasons, such as a deploy. So a replay stops only if an argument
has *moved*: a recorded step no longer has it, and a later step with the same function does.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import blake2b
from itertools import islice
from pathlib import PurePath
from types import CellType, FunctionType, MethodType
from typing import Any, Final
from uuid import UUID

from dss.base.journals import STEP_ARGUMENTS_MAX
from dss.client.typed_values.reflection import fields_of, is_record

_PARTS_MAX: Final = 64
"""How many parts of a call are examined, so that large arguments do not slow a replay."""
_TEXT_CHARS_MAX: Final = 1_024
_LEAVES: Final = (str, bytes, int, float, Decimal, UUID, date, time, timedelta, PurePath, Enum)


def digests_of(call: partial[Any]) -> tuple[int, ...]:
    """Return a digest of each of a call's first simple values, with its function and position."""
    function: Callable[..., Any] = call.func
    name = getattr(function, "__qualname__", "")
    digests: list[int] = []
    parts = [*call.args, *call.keywords.values(), function]
    for part in parts:  # The list grows during the loop.
        if len(digests) == STEP_ARGUMENTS_MAX:
            break
        if not isinstance(part, _LEAVES):
            parts += islice(_parts_of(part), max(0, _PARTS_MAX - len(parts)))
        elif not isinstance(part, bool):  # Equal flags say nothing about an item.
            text = f"{name} {len(digests)} {_text_of(part)}".encode(errors="backslashreplace")
            digests.append(int.from_bytes(blake2b(text, digest_size=4).digest()))
    return tuple(digests)


def _text_of(leaf: object) -> str:
    if isinstance(leaf, str | bytes):
        return ascii(leaf[:_TEXT_CHARS_MAX])
    return hex(leaf) if isinstance(leaf, int) else str(leaf)  # `str` refuses a huge int.


def _parts_of(value: Any) -> Iterable[Any]:
    """Return the parts that have a fixed order. Other objects, such as connections, have none."""
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, dict):
        return tuple(islice(value.values(), _PARTS_MAX))
    if isinstance(value, MethodType):
        return (value.__self__,)
    if isinstance(value, FunctionType):
        return (*(value.__closure__ or ()), *(value.__defaults__ or ()))
    if isinstance(value, CellType):
        with suppress(ValueError):  # The variable has no value yet.
            return (value.cell_contents,)
    if not is_record(type(value)):
        return ()
    # Reading an attribute of an ORM's row could run a query.
    return _parts_of(vars(value) if hasattr(value, "__dict__") else fields_of(value))


class MovedArguments:
    """Follows the arguments of one execution's steps."""

    def __init__(self) -> None:
        self._lost: dict[int, str] = {}
        """The recorded arguments that their steps no longer have, with the names of those steps."""

    def former_step(self, name: str, recorded: Sequence[int], current: Sequence[int]) -> str | None:
        """Note a step's arguments. Return the step from which one of them has moved, if any."""
        for digest in current:
            if digest in self._lost and digest not in recorded:
                return self._lost[digest]
        self._lost.update((digest, name) for digest in recorded if digest not in current)
        return None
