"""The SQL statements of an outbox, for PostgreSQL, MySQL and SQLite.

The table has these columns, besides those of `Row` and `NewRow`:

* `seq`: the primary key, which the database increments. It is the order of the sends.
* `due_ms`: for a pending row, 0, or when a refused row or a deferred signal is retried, or a
  negative number if the row is parked (`reader.py`). For other rows, when to delete them.

One index, on (state, due_ms, seq), serves the relay. Another one finds an `id`.
"""

import hashlib
from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple

from dss.base.limits import KIB, MIB
from dss.client.worker.outbox.connection import Connection
from dss.client.worker.outbox.database import TABLE, Database, Rows, Statement
from dss.client.worker.outbox.rows import (
    CANCELLED,
    EXPIRED,
    PENDING,
    SENT,
    NewRow,
    Row,
    now_ms,
)

BATCH_ROWS: Final = 200
"""An update needs four parameters per row, and SQLite before 3.32 allows only 999."""
BATCH_BYTES: Final = 4 * MIB
"""With the next limit, this bounds the messages that one read or one insert holds."""
_SMALL_BYTES: Final = 16 * KIB
_INSERT_ROWS: Final = 100
PARK_ROWS: Final = 900
"""Parking needs one parameter per row."""
COUNT_ROWS_MAX: Final = 1_000
"""A count stops at this many rows, so that its cost does not grow with the backlog."""
ERROR_CHARS_MAX: Final = 1_000
DEFER_MS: Final = 1_000
"""The backoff of a deferred signal (`signal_forwarding.py`)."""

_COLUMNS: Final = "seq, id, queue, state, created_ms, message_id, error"
_CANDIDATE_COLUMNS: Final = (
    f"{_COLUMNS}, CASE WHEN LENGTH(message) <= {_SMALL_BYTES} THEN message END, "
    "LENGTH(message), due_ms"
)
_IS_PENDING: Final = f"state = '{PENDING}'"
_IN_RANGE: Final = (
    f"FROM {TABLE} WHERE {_IS_PENDING} AND due_ms BETWEEN ? AND ? ORDER BY due_ms, seq"
)
"""The pending rows in a range of `due_ms`, in the order of the index."""
_DUE_MS_MIN: Final = -(2**62)
_DUE_MS_MAX: Final = 2**62

ROW_BY_ID: Final = f"SELECT {_COLUMNS}, message FROM {TABLE} WHERE id = ?"
ANY_PENDING: Final = f"SELECT seq FROM {TABLE} WHERE state = ? LIMIT 1", (PENDING,)


class Candidate(NamedTuple):
    """A pending row, which lacks its message if that is large."""

    row: Row
    size: int
    is_parked: bool


class Backlog(NamedTuple):
    """The rows that are not relayed yet. From `COUNT_ROWS_MAX`, a count is a lower bound."""

    rows: int = 0
    refused: int = 0
    """How many of them have an error."""
    oldest_ms: int | None = None
    """When the oldest row without an error was created."""


def insertions(database: Database, rows: Sequence[NewRow]) -> Iterator[Statement]:
    """Yield the statements that insert the rows in their order."""
    start = f"INSERT INTO {TABLE} ({', '.join(NewRow._fields)}, state, due_ms) VALUES "
    size_max = max([len(row.message) for row in rows], default=1)
    count = min(_INSERT_ROWS, max(1, BATCH_BYTES // 4 // size_max))
    # aiomysql cannot escape bytes with recent versions of PyMySQL.
    is_hex = database.dialect == "mysql"
    marks = f"(?, ?, {'UNHEX(?)' if is_hex else '?'}, ?, ?, ?, '{PENDING}', 0)"
    for first in range(0, len(rows), count):
        part = rows[first : first + count]
        values = [
            (
                row.id,
                row.queue,
                row.message.hex() if is_hex else row.message,
                row.created_ms,
                row.keep_ms,
                row.message_id,
            )
            for row in part
        ]
        sql = start + ", ".join([marks] * len(part))
        yield sql, tuple(chain.from_iterable(values))


def _parked_range(queue: str) -> tuple[int, int]:
    """Return the range of `due_ms` of a queue's parked rows, which all have its lower end.

    For a single value, a database might get the order from the primary key, and scan the table.
    """
    digest = hashlib.blake2b(queue.encode(), digest_size=8).digest()
    due_ms = _DUE_MS_MIN + 2 * (int.from_bytes(digest) >> 4)
    return due_ms, due_ms + 1


def _candidates(found: Rows) -> list[Candidate]:
    return [Candidate(Row.of(values), size or 0, due_ms < 0) for *values, size, due_ms in found]


def _marks(count: int) -> str:
    return ", ".join("?" * count)


def _unindexed(condition: str) -> str:
    """Keep a condition on the state from using its index, in a statement that names its rows.

    Statistics usually say that no row is pending, so the database would search the whole backlog.
    """
    return f"CASE WHEN {condition} THEN 1 ELSE 0 END = 1"


class Table:
    """Reads and updates an outbox's rows. Each method raises DatabaseError if that fails."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self._is_mysql = connection.database.dialect == "mysql"
        # For a small table, MySQL prefers a scan. That would wait for the rows of open
        # transactions, and its gap locks would block the application's inserts.
        self._by_key = TABLE + (" FORCE INDEX (PRIMARY)" if self._is_mysql else "")

    async def _select(self, sql: str, *parameters: Any) -> Rows:
        return (await self.connection.execute(sql, parameters)).rows

    async def _change(
        self, start: str, values: Sequence[Any], rows: Sequence[Row], only: str
    ) -> int:
        """Execute an UPDATE or DELETE for some rows, and return how many it has changed."""
        # After a failover or a restore, the database may have given a `seq` to another row.
        marks = _marks(len(rows))
        sql = f"{start} WHERE seq IN ({marks}) AND id IN ({marks}) AND {_unindexed(only)}"
        parameters = (*values, *[row.seq for row in rows], *[row.id for row in rows])
        return (await self.connection.execute(sql, parameters)).count

    async def get(self, row_id: str) -> Row | None:
        found = await self._select(ROW_BY_ID, row_id)
        return Row.of(found[0]) if found else None

    async def get_many(self, row_ids: Sequence[str]) -> dict[str, Row]:
        """Return up to `BATCH_ROWS` rows by their ids, without their messages."""
        if not row_ids:
            return {}
        sql = f"SELECT {_COLUMNS}, NULL FROM {TABLE} WHERE id IN ({_marks(len(row_ids))})"
        return {row.id: row for row in map(Row.of, await self._select(sql, *row_ids))}

    async def first_deferred(self, signals: Sequence[Row]) -> dict[str, int]:
        """Map the runs of one queue's signals to the `seq` of their first other one that waits."""
        marks = _marks(len(signals))
        is_other = _unindexed(f"error IS NULL AND message_id IN ({marks}) AND seq NOT IN ({marks})")
        sql = (
            f"SELECT message_id, MIN(seq) FROM {TABLE} WHERE {_IS_PENDING} "
            f"AND due_ms BETWEEN ? AND ? AND {is_other} GROUP BY message_id"
        )
        others = [*[row.message_id for row in signals], *[row.seq for row in signals]]
        # Another relay may have deferred a signal, by a clock that is ahead. A deferred signal may
        # be parked at any moment, so the parked ones are read second.
        first: dict[str, int] = {}
        for due_range in ((1, now_ms() + 5 * DEFER_MS), _parked_range(signals[0].queue)):
            for run_id, seq in await self._select(sql, *due_range, *others):
                first[run_id] = min(first.get(run_id) or seq, seq)
        return first

    async def first_due(self) -> list[Candidate]:
        """Return the first rows that are due. Parked rows come first."""
        return await self._first(_DUE_MS_MIN, now_ms())

    async def first_unparked(self) -> list[Candidate]:
        return await self._first(0, now_ms())

    async def first_parked(self, queue: str, after_seq: int = 0) -> list[Candidate]:
        return await self._first(*_parked_range(queue), after_seq)

    async def _first(self, low_ms: int, high_ms: int, after_seq: int = 0) -> list[Candidate]:
        selection = _IN_RANGE
        if after_seq:
            selection = selection.replace(
                "ORDER", f"AND {_unindexed(f'seq > {after_seq:d}')} ORDER"
            )
        found = await self._select(
            f"SELECT {_CANDIDATE_COLUMNS} {selection} LIMIT {BATCH_ROWS}", low_ms, high_ms
        )
        return _candidates(found)

    async def pending_rows(self, queue: str) -> AsyncIterator[Row]:
        """Yield a queue's pending rows in their order, whether they are due, parked or refused."""
        after_seq = 0
        while True:
            found = await self._select(
                f"SELECT {_CANDIDATE_COLUMNS} FROM {TABLE} WHERE {_IS_PENDING} AND queue = ? "
                f"AND {_unindexed(f'seq > {after_seq:d}')} ORDER BY seq LIMIT {BATCH_ROWS}",
                queue,
            )
            rows = await self.load(_candidates(found))
            for row in rows:
                yield row
                after_seq = row.seq
            if len(rows) == len(found) < BATCH_ROWS:
                return

    async def park(self, queues: Collection[str]) -> list[str]:
        """Park the first due rows, if they belong to one of the queues. Return their queues."""
        found = await self._select(f"SELECT seq, queue {_IN_RANGE} LIMIT {PARK_ROWS}", 0, now_ms())
        by_queue: dict[str, list[int]] = {}
        for seq, queue in found:
            if queue in queues:
                by_queue.setdefault(queue, []).append(seq)
        is_own = _unindexed(f"{_IS_PENDING} AND queue = ?")
        for queue, seqs in by_queue.items():
            await self.connection.execute(
                f"UPDATE {self._by_key} SET due_ms = ? WHERE seq IN ({_marks(len(seqs))}) "
                f"AND {is_own}",
                [_parked_range(queue)[0], *seqs, queue],
            )
        return [*by_queue]

    async def having_parked(self, queues: Collection[str]) -> list[str]:
        """Return those of up to `BATCH_ROWS` queues that have parked rows."""
        if not queues:
            return []
        probes = ", ".join([f"(SELECT seq {_IN_RANGE} LIMIT 1)"] * len(queues))
        ranges = chain.from_iterable(map(_parked_range, queues))
        [firsts] = await self._select(f"SELECT {probes}", *ranges)
        return [queue for queue, seq in zip(queues, firsts, strict=True) if seq is not None]

    async def parked_queues(self, count: int) -> dict[str, int]:
        """Return about `count` of the queues that have parked rows, or all if there are fewer.

        Each has the `created_ms` of its first row.
        """
        queues: dict[str, int] = {}
        sql = f"SELECT queue, created_ms, due_ms {_IN_RANGE} LIMIT {BATCH_ROWS}"
        low_ms = _DUE_MS_MIN
        while len(queues) < count and (found := await self._select(sql, low_ms, -1)):
            for queue, created_ms, due_ms in found:
                queues.setdefault(queue, created_ms)
                low_ms = due_ms + 1  # This skips the other rows of the last queue.
        return queues

    async def load(self, candidates: Sequence[Candidate]) -> list[Row]:
        """Return the first rows that fit into a batch, with their messages."""
        rows: list[Row] = []
        total = 0
        for candidate in candidates:
            total += candidate.size
            if rows and total > BATCH_BYTES:
                break
            rows.append(candidate.row)
        return await self._with_large_messages(rows)

    async def _with_large_messages(self, rows: list[Row]) -> list[Row]:
        large = [row.id for row in rows if row.message is None]
        if not large:
            return rows
        found = await self._select(
            f"SELECT {_COLUMNS}, message FROM {TABLE} WHERE id IN ({_marks(len(large))}) "
            f"AND {_unindexed(_IS_PENDING)}",
            *large,
        )
        whole = {row.id: row for row in map(Row.of, found)}
        return [
            whole.get(row.id, row) for row in rows if row.message is not None or row.id in whole
        ]

    async def mark_sent(self, message_ids: Mapping[Row, str]) -> int:
        """Record the rows' messages. Return how many of them no other relay had recorded."""
        start = (
            f"UPDATE {self._by_key} SET state = '{SENT}', error = NULL, due_ms = keep_ms + ?, "
            f"message = NULL, message_id = CASE id {'WHEN ? THEN ? ' * len(message_ids)}END"
        )
        pairs = [value for row, sent in message_ids.items() for value in (row.id, sent)]
        # This overrides another end, which was wrong if the message has reached its queue.
        return await self._change(start, [now_ms(), *pairs], [*message_ids], f"state <> '{SENT}'")

    async def mark_ended(self, rows: Sequence[Row], state: str) -> int:
        """Give up rows that are still pending, and return their number."""
        assert state in (CANCELLED, EXPIRED)
        start = f"UPDATE {self._by_key} SET state = '{state}', due_ms = keep_ms + ?"
        return await self._change(start, [now_ms()], rows, _IS_PENDING)

    async def mark_refused(self, rows: Sequence[Row], error: str, retry_at_ms: int) -> int:
        # The column's character set is the application's choice.
        text = error.replace("\0", " ").encode("ascii", "backslashreplace")[:ERROR_CHARS_MAX]
        start = f"UPDATE {self._by_key} SET error = ?, due_ms = ?"
        return await self._change(start, [text.decode(), retry_at_ms], rows, _IS_PENDING)

    async def mark_deferred(self, rows: Sequence[Row]) -> int:
        start = f"UPDATE {self._by_key} SET due_ms = ?"
        return await self._change(start, [now_ms() + DEFER_MS], rows, _IS_PENDING)

    async def backlog(self) -> Backlog:
        # Refused rows are last in the index, so they are counted by themselves.
        ranges = ((_DUE_MS_MIN, -1), (0, 0), (1, _DUE_MS_MAX))
        samples = " UNION ALL ".join(
            f"SELECT * FROM (SELECT created_ms, error {_IN_RANGE} LIMIT {COUNT_ROWS_MAX}) s{number}"
            for number in range(len(ranges))
        )
        [(rows, refused, oldest_ms)] = await self._select(
            "SELECT COUNT(*), COUNT(error), MIN(CASE WHEN error IS NULL THEN created_ms END) "
            f"FROM ({samples}) samples",
            *chain.from_iterable(ranges),
        )
        if rows >= COUNT_ROWS_MAX and oldest_ms is not None:
            # The sample may have missed the queue that has waited longest.
            parked = await self.parked_queues(COUNT_ROWS_MAX)
            oldest_ms = min([oldest_ms, *parked.values()])
        return Backlog(rows, refused, oldest_ms)

    async def first_errors(self, count: int) -> list[str]:
        found = await self._select(
            f"SELECT id, error FROM {TABLE} WHERE state = ? AND error IS NOT NULL "
            f"ORDER BY seq LIMIT {count}",
            PENDING,
        )
        return [f"{row_id}: {error}" for row_id, error in found]

    async def delete_old(self) -> bool:
        """Delete some rows that have been kept long enough. Return True if more may be left."""
        has_ended = f"state IN ('{SENT}', '{CANCELLED}', '{EXPIRED}')"
        found = await self._select(
            f"SELECT {_COLUMNS}, NULL FROM {TABLE} WHERE {has_ended} AND due_ms <= ? "
            f"LIMIT {2 * BATCH_ROWS}",
            now_ms(),
        )
        if found:
            target = TABLE if self._is_mysql else ""
            start = f"DELETE {target} FROM {self._by_key}"
            await self._change(start, [], list(map(Row.of, found)), has_ended)
        return len(found) == 2 * BATCH_ROWS
