"""The SQL statements of an outbox, for PostgreSQL, MySQL and SQLite.

The table has these columns, besides those of `Row` and `NewRow`:

* `seq`: the primary key, which the database increments. It is the order of the sends.
* `due_ms`: for a pending row, 0, or when a refused row is retried. For others, when to delete them.

One index, on (state, due_ms, seq), serves the relay. Another one finds an `id`.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import chain
from typing import Any, Final, NamedTuple

from dss.base.limits import KIB, MIB
from dss.client.worker.outbox.connection import Connection
from dss.client.worker.outbox.database import Database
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
ERROR_CHARS_MAX: Final = 1_000

_COLUMNS: Final = "seq, id, queue, state, created_ms, message_id, error"
_IS_PENDING: Final = f"state = '{PENDING}'"

Statement = tuple[str, Sequence[Any]]


class Backlog(NamedTuple):
    """The rows that are not relayed yet."""

    rows: int = 0
    refused: int = 0
    """How many of them have an error."""
    oldest_ms: int | None = None
    """When the oldest row without an error was created."""


def insertions(database: Database, rows: Sequence[NewRow]) -> Iterator[Statement]:
    """Yield the statements that insert the rows in their order."""
    start = f"INSERT INTO {database.table} ({', '.join(NewRow._fields)}, state, due_ms) VALUES "
    size_max = max([len(row.message) for row in rows], default=1)
    count = min(_INSERT_ROWS, max(1, BATCH_BYTES // 4 // size_max))
    # aiomysql cannot escape bytes with recent versions of PyMySQL.
    is_hex = database.dialect == "mysql"
    marks = f"(?, ?, {'UNHEX(?)' if is_hex else '?'}, ?, ?, '{PENDING}', 0)"
    for first in range(0, len(rows), count):
        part = rows[first : first + count]
        values = [
            (
                row.id,
                row.queue,
                row.message.hex() if is_hex else row.message,
                row.created_ms,
                row.keep_ms,
            )
            for row in part
        ]
        sql = start + ", ".join([marks] * len(part))
        yield _in_style(database, sql), tuple(chain.from_iterable(values))


def qualified_name(database: Database) -> str:
    """Return a PostgreSQL table's name with the schema in which a new connection finds it."""
    sql = "SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = to_regclass(?)"
    with closing(database.connect()) as link:
        found = link.execute(_in_style(database, sql), [database.table]).rows
    schema = found[0][0] if found else ""
    is_plain = schema and "%" not in schema and "?" not in schema
    return f"{schema}.{database.table}" if is_plain else database.table


def _in_style(database: Database, sql: str) -> str:
    """Replace each `?` with the driver's placeholder."""
    if database.paramstyle == "qmark":
        return sql
    if database.paramstyle in ("format", "pyformat"):
        return sql.replace("?", "%s")
    mark = "$" if database.paramstyle == "numeric_dollar" else ":"
    first, *others = sql.split("?")
    return first + "".join(f"{mark}{number}{text}" for number, text in enumerate(others, 1))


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
        self._database = database = connection.database
        self._name = database.table
        # For a small table, MySQL prefers a scan. That would wait for the rows of open
        # transactions, and its gap locks would block the application's inserts.
        self._by_key = self._name + (
            " FORCE INDEX (PRIMARY)" if database.dialect == "mysql" else ""
        )

    async def _select(self, sql: str, *parameters: Any) -> Sequence[Sequence[Any]]:
        return (await self.connection.execute(_in_style(self._database, sql), parameters)).rows

    async def _change(
        self, start: str, values: Sequence[Any], rows: Sequence[Row], only: str
    ) -> int:
        """Execute an UPDATE or DELETE for some rows, and return how many it has changed."""
        # After a failover or a restore, the database may have given a `seq` to another row.
        marks = _marks(len(rows))
        sql = f"{start} WHERE seq IN ({marks}) AND id IN ({marks}) AND {_unindexed(only)}"
        parameters = (*values, *[row.seq for row in rows], *[row.id for row in rows])
        return (await self.connection.execute(_in_style(self._database, sql), parameters)).count

    async def get(self, row_id: str) -> Row | None:
        found = await self._select(
            f"SELECT {_COLUMNS}, message FROM {self._name} WHERE id = ?", row_id
        )
        return Row.of(found[0]) if found else None

    async def due(self, excluded: Collection[str]) -> list[Row]:
        """Return the next pending rows in their order, except those of some queues."""
        others = f" AND queue NOT IN ({_marks(len(excluded))})" if excluded else ""
        found = await self._select(
            f"SELECT {_COLUMNS}, CASE WHEN LENGTH(message) <= {_SMALL_BYTES} THEN message END, "
            f"LENGTH(message) FROM {self._name} WHERE {_IS_PENDING} AND due_ms <= ?{others} "
            f"ORDER BY due_ms, seq LIMIT {BATCH_ROWS}",
            now_ms(), *excluded,
        )  # fmt: skip
        rows: list[Row] = []
        total = 0
        for *values, size in found:
            total += size or 0
            if rows and total > BATCH_BYTES:
                break
            rows.append(Row.of(values))
        return await self._with_large_messages(rows)

    async def _with_large_messages(self, rows: list[Row]) -> list[Row]:
        large = [row.id for row in rows if row.message is None]
        if not large:
            return rows
        found = await self._select(
            f"SELECT {_COLUMNS}, message FROM {self._name} WHERE id IN ({_marks(len(large))}) "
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

    async def backlog(self) -> Backlog:
        [(rows, refused, oldest_ms)] = await self._select(
            "SELECT COUNT(*), COUNT(error), MIN(CASE WHEN error IS NULL THEN created_ms END) "
            f"FROM {self._name} WHERE {_IS_PENDING}"
        )
        return Backlog(rows, refused, oldest_ms)

    async def first_errors(self, count: int) -> list[str]:
        found = await self._select(
            f"SELECT id, error FROM {self._name} WHERE {_IS_PENDING} AND error IS NOT NULL "
            f"ORDER BY seq LIMIT {count}"
        )
        return [f"{row_id}: {error}" for row_id, error in found]

    async def delete_old(self) -> bool:
        """Delete some rows that have been kept long enough. Return True if more may be left."""
        has_ended = f"state IN ('{SENT}', '{CANCELLED}', '{EXPIRED}')"
        found = await self._select(
            f"SELECT {_COLUMNS}, NULL FROM {self._name} WHERE {has_ended} AND due_ms <= ? "
            f"LIMIT {2 * BATCH_ROWS}",
            now_ms(),
        )
        if found:
            target = self._name if self._database.dialect == "mysql" else ""
            start = f"DELETE {target} FROM {self._by_key}"
            await self._change(start, [], list(map(Row.of, found)), has_ended)
        return len(found) == 2 * BATCH_ROWS
