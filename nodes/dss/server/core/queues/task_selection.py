"""Selects rows by their task's name in steps of bounded effort, without reading any payload."""

from collections.abc import Sequence
from typing import Final

import msgspec

from dss.server.core.queues.blocks import KEY, KIND, Block
from dss.server.core.queues.index import MessageIndex
from dss.server.core.queues.records import LEASED, Record

STEP_EFFORT: Final = 1_000
UNPACK_EFFORT: Final = 50
"""These have the units of search.py."""


class Selection(msgspec.Struct, frozen=True, omit_defaults=True):
    """The conditions that a row must all meet. None means any value."""

    name: str | None = None
    """The name in the task's kind. A row without a task id has none."""
    key: int | None = None
    """The `key_hash` of the message."""
    leased: bool | None = None
    unindexed: bool = False
    """If True, select only the rows without a task id."""


def positions_of(
    index: MessageIndex, block: Block, name: str | None = None, unindexed: bool = False
) -> tuple[Sequence[int], int]:
    """Return the positions of a block's rows that meet these conditions, and the effort."""
    if name is None and not (unindexed and block.has(KIND)):
        return range(len(block)), 1
    if not block.has(KIND) or (unindexed and (name is not None or index.tasks.count == len(index))):
        return (), 1
    column, kinds = block.transient_column(KIND), index.tasks.kinds
    present = dict.fromkeys(column)
    numbers = {0} if unindexed else {one for one in present if one and kinds[one].name == name}
    return [at for at, number in enumerate(column) if number in numbers], UNPACK_EFFORT


def select_step(
    index: MessageIndex, wanted: Selection, after: int, limit: int, through: int | None = None
) -> tuple[list[Record], int | None]:
    """Find up to `limit` rows above sequence number `after`, and up to `through`.

    Return the rows, and the `after` of the next step or None if the selection is complete.
    """
    found: list[Record] = []
    effort = 0
    for block in index.blocks_after(after + 1):
        if through is not None and block.first > through:
            break
        if effort >= STEP_EFFORT:
            return found, block.first - 1
        positions, cost = _matching(index, block, wanted)
        effort += cost
        for record in (index.record(block, position) for position in positions):
            if after < record.sequence and (through is None or record.sequence <= through):
                found.append(record)
                if len(found) == limit:
                    return found, record.sequence
    return found, None


def _matching(index: MessageIndex, block: Block, wanted: Selection) -> tuple[Sequence[int], int]:
    states = block.states
    if (wanted.leased and LEASED not in states) or (wanted.key is not None and not block.has(KEY)):
        return (), 1
    positions, effort = positions_of(index, block, wanted.name, wanted.unindexed)
    if wanted.leased is not None:
        positions = [at for at in positions if (states[at] == LEASED) == wanted.leased]
    if wanted.key is not None and positions:
        keys = block.transient_column(KEY)
        return [at for at in positions if keys[at] == wanted.key], effort + UNPACK_EFFORT
    return positions, effort
