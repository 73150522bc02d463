"""A guard for SQL databases: checks the fencing token in the same transaction as the writes.

It works with any DB-API 2.0 driver, with asyncio drivers and with SQLAlchemy.
"""

import sys
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final, Protocol, overload

from dss.guards import databases
from dss.guards.awaiting import require_await
from dss.guards.databases import PLACEHOLDERS, Algorithm, Database, Executor, Statement, Steps
from dss.guards.tokens import StaleToken, check_mode

_IGNORE_DUPLICATE: Final = {
    Database.POSTGRES: " ON CONFLICT DO NOTHING",
    Database.MYSQL: " ON DUPLICATE KEY UPDATE uses = uses",
}
"""Maps each kind of database to the clause that makes an INSERT skip an existing row. Two lock
holders may race to insert the row that stores a lock's fencing token. SQLite needs no clause,
because it allows only one writer at a time.
"""
_NO_TRANSACTION: Final = (
    "no transaction is open: the connection commits each statement by itself, so an older holder "
    "could write between this check and your writes. Put both into one transaction: turn "
    "autocommit off, or begin one first (psycopg: `with connection.transaction():`, Django: "
    "`with transaction.atomic():`, asyncpg: `async with connection.transaction():`, SQLAlchemy: "
    "an isolation level other than AUTOCOMMIT, else BEGIN)"
)


# The overloads try these protocols in this order. `Cursor` precedes `AsyncConnection`, because a
# blocking `execute` that is declared to return Any would match that too. `IterableCursor` is first,
# because mypy gives a `functools.partial` the result of the first overload.


class IterableCursor(Protocol):
    """A cursor that is certainly a blocking one."""

    def fetchone(self) -> Any: ...

    def __next__(self) -> Any: ...


class AsyncContext(Protocol):
    """An asyncio cursor, or SQLAlchemy's `AsyncSession` or `AsyncConnection`."""

    @property
    def execute(self) -> Callable[..., Awaitable[Any]]: ...

    def __aenter__(self) -> Awaitable[Any]: ...


class Cursor(Protocol):
    """The subset of the DB-API cursor interface that the guard uses."""

    @property
    def rowcount(self) -> int: ...

    def execute(self, sql: str, parameters: Sequence[Any] = ..., /) -> Any: ...

    def fetchone(self) -> Any: ...


class AsyncConnection(Protocol):
    """An asyncio connection that is no context manager, such as asyncpg's."""

    @property
    def execute(self) -> Callable[..., Awaitable[Any]]: ...


class Connection(Protocol):
    """A blocking connection, or SQLAlchemy's `Session`."""

    @property
    def execute(self) -> Callable[..., object]: ...


class SqlGuard:
    """Rejects stale fencing tokens inside the caller's own transaction.

    The check locks the token's row until the transaction ends. A newer holder's check therefore
    waits for an older holder's writes to finish, and no older holder can write afterwards.

    The methods take a DB-API cursor, or SQLAlchemy's `Session` or `Connection`. Await them with an
    `AsyncSession`, an `AsyncConnection`, an asyncpg connection, or a cursor of psycopg, aiomysql or
    aiosqlite. A call that lacks its `await` raises TypeError. If the caller keeps the coroutine and
    awaits something else first, its task is cancelled.

    Args:
        table: the name of the table that stores the tokens. Call `create` to create the table. The
            default is `dss_fences`, or `dss_shared_fences` if `shared` is True.
        paramstyle: the driver's parameter style: `qmark` (sqlite3), `format` or `pyformat`
            (psycopg, PyMySQL), `numeric`, `numeric_dollar` or `named`. SQLAlchemy and asyncpg need
            none.
        shared: True to also accept the tokens of shared (read) locks, with `mode="shared"`. All
            guards of one lock must use the same setting. Each check locks the row, so even readers'
            transactions run one at a time.

    Example:
        database = sqlite3.connect(":memory:")
        guard = SqlGuard(paramstyle=sqlite3.paramstyle)
        guard.create(database.cursor())
        with database:
            guard.check(database.cursor(), "orders/42", 7)
        database.close()
    """

    def __init__(self, table: str = "", *, paramstyle: str = "qmark", shared: bool = False) -> None:
        table = table or ("dss_shared_fences" if shared else "dss_fences")
        if not all(part.isidentifier() for part in table.split(".")):
            raise ValueError(f"not a table's name: {table!r}")
        if paramstyle not in PLACEHOLDERS:
            raise ValueError(f"paramstyle is one of {', '.join(PLACEHOLDERS)}, not {paramstyle!r}")
        self._table = table
        self._paramstyle = paramstyle
        self._shared = shared

    @overload
    def create(self, cursor: IterableCursor) -> None: ...

    @overload
    def create(self, cursor: AsyncContext) -> Coroutine[Any, Any, None]: ...  # type: ignore[overload-overlap]

    @overload
    def create(self, cursor: Cursor) -> None: ...

    @overload
    def create(self, cursor: AsyncConnection) -> Coroutine[Any, Any, None]: ...  # type: ignore[overload-overlap]

    @overload
    def create(self, cursor: Connection) -> None: ...

    def create(self, cursor: Any) -> Coroutine[Any, Any, None] | None:
        """Create the SQL table for fencing tokens if it is missing. Concurrent calls are safe."""
        return self._run("create", self._create, cursor)

    @overload
    def check(
        self, cursor: IterableCursor, name: str, token: int, mode: str = "exclusive"
    ) -> None: ...

    @overload
    def check(  # type: ignore[overload-overlap]
        self, cursor: AsyncContext, name: str, token: int, mode: str = "exclusive"
    ) -> Coroutine[Any, Any, None]: ...

    @overload
    def check(self, cursor: Cursor, name: str, token: int, mode: str = "exclusive") -> None: ...

    @overload
    def check(  # type: ignore[overload-overlap]
        self, cursor: AsyncConnection, name: str, token: int, mode: str = "exclusive"
    ) -> Coroutine[Any, Any, None]: ...

    @overload
    def check(self, cursor: Connection, name: str, token: int, mode: str = "exclusive") -> None: ...

    def check(
        self, cursor: Any, name: str, token: int, mode: str = "exclusive"
    ) -> Coroutine[Any, Any, None] | None:
        """Check and record `token`. Call this in the transaction, before its other statements.

        Args:
            cursor: the cursor, session or connection of the transaction.
            mode: `exclusive` for a writer, or `shared` for a reader (requires `shared=True`).

        Raises:
            StaleToken: a newer fencing token has been seen. The caller must roll back.
            ValueError: no transaction is open. Not every driver can detect this.
        """
        reads = check_mode(mode)
        if reads and not self._shared:
            raise ValueError("mode='shared' requires SqlGuard(…, shared=True)")
        return self._run("check", partial(self._check, name, token, reads), cursor)

    def _run(
        self, method: str, algorithm: Algorithm, target: Any
    ) -> Coroutine[Any, Any, None] | None:
        if databases.is_async(target):
            work = databases.run_async(algorithm, target, self._paramstyle)
            return require_await(work, method, sys._getframe(2))  # noqa: SLF001
        databases.run(algorithm, target, self._paramstyle)
        return None

    def _create(self, executor: Executor) -> Steps:
        # MySQL's default collation would treat `orders/a` and `orders/A` as the same name.
        text = "VARBINARY" if executor.database is Database.MYSQL else "VARCHAR"
        exclusive_column = "alone BIGINT NOT NULL, " if self._shared else ""
        sql = (
            f"CREATE TABLE IF NOT EXISTS {self._table} (name {text}(256) PRIMARY KEY, "
            f"token BIGINT NOT NULL, {exclusive_column}uses BIGINT NOT NULL)"
        )
        if executor.database is Database.POSTGRES:  # IF NOT EXISTS does not see a concurrent CREATE
            race_errors = "duplicate_object OR duplicate_table OR unique_violation"
            sql = f"DO $$ BEGIN {sql}; EXCEPTION WHEN {race_errors} THEN NULL; END $$"
        yield Statement(sql)

    def _check(self, name: str, token: int, reads: bool, executor: Executor) -> Steps:
        values = {"name": name, "token": token}
        insert, update, select = self._statements(executor.database, reads)
        if executor.database is Database.MYSQL:
            # Insert first. An UPDATE that matches no row takes a gap lock, and transactions that
            # hold the same gap lock deadlock when they try to insert.
            yield Statement(insert, values)
        while (yield Statement(update, values)) != 1:
            newest = yield Statement(select, values, is_query=True)
            if newest is None:
                yield Statement(insert, values)
            elif newest > token:
                raise StaleToken(name, token, int(newest))
            # Otherwise another transaction inserted the row after the UPDATE ran, so retry.
        if (yield from executor.in_transaction()) is False:
            raise ValueError(_NO_TRANSACTION)

    def _statements(self, database: Database, reads: bool) -> tuple[str, str, str]:
        """Return a check's INSERT, UPDATE and SELECT."""
        # S608 does not apply: the table name has been validated, and the rest is constant.
        table = self._table
        columns, zeros = ("token, alone", "0, 0") if self._shared else ("token", "0")
        insert = f"INSERT INTO {table} (name, {columns}, uses) VALUES (:name, {zeros}, 0)"  # noqa: S608
        insert += _IGNORE_DUPLICATE.get(database, "")

        if reads:
            minimum = "alone"
            changes = "token = CASE WHEN token < :token THEN :token ELSE token END"
        else:
            minimum = "token"
            changes = "token = :token, alone = :token" if self._shared else "token = :token"
        # `uses` is incremented every time, because some databases count only changed rows.
        update = (
            f"UPDATE {table} SET {changes}, uses = uses + 1 "  # noqa: S608
            f"WHERE name = :name AND {minimum} <= :token"
        )

        select = f"SELECT {minimum} FROM {table} WHERE name = :name"  # noqa: S608
        if database is Database.MYSQL:
            # After an earlier read in the transaction, a plain SELECT would return that snapshot's
            # token. It would not explain why the UPDATE has failed, and the check would never end.
            select += " FOR UPDATE"
        return insert, update, select
