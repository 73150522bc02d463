"""Searching a queue's messages or dead letters in steps of bounded effort. Nothing is changed."""

import re
from bisect import bisect_left
from collections.abc import Container, Iterable, Sequence
from itertools import chain, compress, islice
from operator import attrgetter
from typing import Final

import msgspec

from dss.server.core.queues.blocks import CODES, FAILURE, KEY, OUTCOME, READY_CODE, Block
from dss.server.core.queues.failures import Failures
from dss.server.core.queues.index import MessageIndex
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import DELAYED, NO_FAILURE, READY, STATES, Record
from dss.server.core.queues.task_selection import positions_of

STEP_EFFORT: Final = 1_000
"""The work of one step, in units of one comparison of a failure or of a block's states. That is
one or two milliseconds.
"""
UNPACK_EFFORT: Final = 50
"""The work of reading the failures or keys of one block, which is usually compressed."""

_STATE_BYTES: Final = {
    name: re.compile(b"[%s]" % re.escape(bytes(range(READY_CODE, CODES) if at == READY else [at])))
    for at, name in STATES.items()
}


class Filter(msgspec.Struct, frozen=True, omit_defaults=True):
    """The conditions that a message or dead letter must all meet. None means any value."""

    sequence: int | None = None
    state: str | None = None
    reason: str | None = None
    cause: str | None = None
    contains: str | None = None
    group: int | None = None
    """The id of a `FailureGroup`."""
    source: str | None = None
    """Selects the messages that were moved here from that queue, instead of the dead letters."""
    key: int | None = None
    """The `key_hash` of the messages. A node of an older release ignores it."""
    unknown_tasks: frozenset[int] | None = None
    """Selects the delayed messages that were released as one of these tasks. It is used alone."""
    between: tuple[int, int, int] | None = None
    """A column, and the lowest and the highest value of the rows in it. Never sent to a peer."""
    outcomes: frozenset[int] | None = None
    """Selects entries of the history by their outcome. Never sent to a peer."""
    unindexed: bool = False
    """If True, select only the rows without a task id. A node of 0.4.0 has no others."""
    task_key: bytes | None = None
    """Selects the rows of this task through the index."""
    task_name: str | None = None
    """Skips the rows whose task has another `fitting_name`. Rows without a task id remain."""
    skips_children: bool = False
    """Applies only to a selection for a redrive, and leaves out the children of workflows."""

    @property
    def reads_failures(self) -> bool:
        conditions = (self.reason, self.cause, self.contains, self.group, self.source)
        return any(condition is not None for condition in conditions)

    def accepts(self, failures: Failures, failure_id: int) -> bool:
        """Return True if a row with this failure meets the conditions on failures."""
        group = failures.group_of(failure_id)
        if self.group is not None and (group is None or group.id != self.group):
            return False
        death = failures.death(failures[failure_id] if failure_id else NO_FAILURE)
        return (
            death is not None
            and self.source == death.source
            and self.reason in (None, death.reason)
            and self.cause in (None, death.cause)
            and (self.contains or "") in death.reason
        )


EVERYTHING: Final = Filter()
Source = tuple[MessageIndex, Filter]
"""An index, and the rows that a search wants from it."""


def index_of(queue: Queue, dead: bool, wanted: Filter) -> MessageIndex:
    """Return the index that holds the queue's messages, or with `dead` the wanted dead letters."""
    return queue.dead if dead and wanted.source is None else queue.messages


def search_step(
    index: MessageIndex, wanted: Filter, after: int, limit: int, *, reverse: bool = False
) -> tuple[list[Record], int | None]:
    """Find up to `limit` rows beyond sequence number `after`, which is 0 for the first step.

    Return the rows, and the `after` of the next step or None if the search is complete. A step
    that has used up its effort may return no rows.
    """
    if wanted.sequence is not None:
        return _find_one(index, wanted, wanted.sequence, after, reverse), None
    if wanted.task_key is not None:
        rows = index.with_key(wanted.task_key, reverse=reverse)
        matches = (_find_one(index, wanted, row.sequence, after, reverse) for row in rows)
        of_task = list(islice(chain.from_iterable(matches), limit))
        return of_task, of_task[-1].sequence if len(of_task) == limit else None
    if wanted.group is not None and not reverse:
        group = index.failures.groups.get(wanted.group)
        if group is None:
            return [], None
        after = max(after, group.first - 1)
    blocks = index.blocks_before(after)[::-1] if reverse else index.blocks_after(after + 1)
    found: list[Record] = []
    effort = 0
    for number, block in enumerate(blocks):
        if effort >= STEP_EFFORT:
            return found, blocks[number - 1].first if reverse else block.first - 1
        positions, cost = _selected(index, block, wanted)
        effort += cost
        if positions:
            beyond = _beyond(block, positions, after, limit - len(found), reverse)
            records = index.records_at(block, beyond)
            found += reversed(records) if reverse else records
            if len(found) == limit:
                return found, found[-1].sequence
    return found, None


def search_newest(
    sources: Iterable[Source], after: int, limit: int
) -> tuple[list[Record], int | None]:
    """Do as `search_step` with `reverse`, in several indexes of one partition at once."""
    steps = [search_step(*source, after, limit, reverse=True) for source in sources]
    # Below the highest position of any index, another index may have rows that were not reached.
    position = max([reached for _, reached in steps if reached is not None], default=None)
    found = [one for records, _ in steps for one in records if one.sequence >= (position or 0)]
    found = sorted(found, key=attrgetter("sequence"), reverse=True)[:limit]
    return found, found[-1].sequence if len(found) == limit else position


def _find_one(
    index: MessageIndex, wanted: Filter, sequence: int, after: int, reverse: bool
) -> list[Record]:
    span = index.find(sequence)
    if span is None or (after and (sequence >= after if reverse else sequence <= after)):
        return []
    positions, _ = _selected(index, span.block, wanted)
    return [index.record(span.block, span.start)] if span.start in positions else []


def _selected(index: MessageIndex, block: Block, wanted: Filter) -> tuple[Sequence[int], int]:
    """Do as `_matching`, and also apply `unindexed` and `task_name`."""
    if not wanted.unindexed and wanted.task_name is None:
        return _matching(index.failures, block, wanted)
    allowed, effort = positions_of(index, block, unindexed=True)
    if not wanted.unindexed:
        named, cost = positions_of(index, block, wanted.task_name)
        allowed, effort = [*allowed, *named], effort + cost
    positions, cost = _matching(index.failures, block, wanted) if allowed else ((), 0)
    return sorted(set(allowed).intersection(positions)), effort + cost


def _matching(failures: Failures, block: Block, wanted: Filter) -> tuple[Sequence[int], int]:
    """Return the positions of the block's wanted rows, and the effort that it took to find them."""
    if (tasks := wanted.unknown_tasks) is not None:
        if DELAYED not in block.states or not block.has(FAILURE):
            return (), 1
        hashes = enumerate(map(failures.unknown_tasks.get, block.transient_column(FAILURE)))
        delayed = [at for at, task in hashes if task in tasks and block.states[at] == DELAYED]
        return delayed, UNPACK_EFFORT
    if wanted.between is not None:
        number, low, high = wanted.between
        others = msgspec.structs.replace(wanted, between=None)
        return _narrowed(failures, block, others, number, range(low, high + 1))
    if wanted.outcomes is not None:
        others = msgspec.structs.replace(wanted, outcomes=None)
        return _narrowed(failures, block, others, OUTCOME, wanted.outcomes)
    if wanted.key is not None:
        if not block.has(KEY):
            return (), 1
        keys, others = block.transient_column(KEY), msgspec.structs.replace(wanted, key=None)
        positions, effort = _matching(failures, block, others) if wanted.key in keys else ((), 0)
        return [at for at in positions if keys[at] == wanted.key], effort + UNPACK_EFFORT
    if wanted.state is not None:
        return [match.start() for match in _STATE_BYTES[wanted.state].finditer(block.states)], 1
    if not wanted.reads_failures:
        return range(len(block)), 1
    if not block.has(FAILURE):
        return range(len(block) if wanted.accepts(failures, 0) else 0), 1
    column = block.transient_column(FAILURE)
    distinct = dict.fromkeys(column)
    accepted = {each for each in distinct if wanted.accepts(failures, each)}
    rows = compress(range(len(block)), map(accepted.__contains__, column)) if accepted else ()
    return list(rows), UNPACK_EFFORT + len(distinct)


def _narrowed(
    failures: Failures, block: Block, others: Filter, number: int, values: Container[int]
) -> tuple[Sequence[int], int]:
    """Do as `_matching` for the rows that have one of `values` in column `number`."""
    column = block.transient_column(number) or bytes(len(block))
    accepted = set(filter(values.__contains__, dict.fromkeys(column)))
    positions, effort = _matching(failures, block, others) if accepted else ((), 0)
    return [at for at in positions if column[at] in accepted], effort + UNPACK_EFFORT


def _beyond(
    block: Block, positions: Sequence[int], after: int, limit: int, reverse: bool
) -> Sequence[int]:
    """Return the next `limit` of the ascending `positions` that the search has not passed yet."""
    if reverse:
        end = bisect_left(positions, block.position(after)) if after else len(positions)
        return positions[max(0, end - limit) : end]
    start = bisect_left(positions, block.position(after + 1))
    return positions[start : start + limit]
