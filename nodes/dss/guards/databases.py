"""Runs `SqlGuard`'s statements on each kind of database connection.

The guard's algorithms are generators that yield a `Statement` and receive its result, so the same
code runs on blocking and asyncio drivers. An `Executor` hides the differences between the drivers.
A driver is identified by its module's name, and only SQLAlchemy is ever imported.
"""

import inspect
import re
from collections.abc import Callable, Generator, Mapping
from enum import Enum
from itertools import count
from typing import Any, Final, NamedTuple


class Database(Enum):
    """The kind of database that a connection leads to."""

    POSTGRES = 1
    MYSQL = 2
    """MySQL or MariaDB."""
    SQLITE = 3
    OTHER = 4


class Statement(NamedTuple):
    """An SQL statement with parameters in the style `:name`."""

    sql: str
    values: Mapping[str, Any] = {}
    is_query: bool = False
    """If True, the result is the first value or None. Otherwise it is the count of changed rows."""


type Steps = Generator[Statement, Any]
type Algorithm = Callable[["Executor"], Steps]

PLACEHOLDERS: Final = {
    "qmark": "?",
    "format": "%s",
    "pyformat": "%s",
    "numeric": ":{position}",
    "numeric_dollar": "${position}",
    "named": ":{name}",
}
_PARAMETER: Final = re.compile(r":(\w+)")
_DATABASE_BY_NAME: Final = {
    **dict.fromkeys(
        ("asyncpg", "pg8000", "postgresql", "psycopg", "psycopg2"), Database.POSTGRES
    ),
    **dict.fromkeys(
        ("MySQLdb", "aiomysql", "asyncmy", "mariadb", "mysql", "pymysql"), Database.MYSQL
    ),
    **dict.fromkeys(("aiosqlite", "sqlite", "sqlite3"), Database.SQLITE),
}  # fmt: skip
"""The database of each driver module and SQLAlchemy dialect."""
_ASYNC_DRIVERS: Final = frozenset(("aiomysql", "aiosqlite", "asyncmy", "asyncpg"))
_NO_SAVEPOINT: Final = 1305
"""The MySQL error code for a savepoint that does not exist (ER_SP_DOES_NOT_EXIST)."""


class Executor:
    """Executes statements on the caller's cursor, connection or session.

    Args:
        connection: the driver's own connection object, or None if it is not known.
    """

    def __init__(self, database: Database, connection: Any) -> None:
        self.database = database
        self._connection = connection

    def execute(self, statement: Statement) -> Any:
        """Return the statement's result. An asyncio executor returns it as an awaitable."""
        raise NotImplementedError

    def in_transaction(self) -> Generator[Statement, Any, bool | None]:
        """Return whether a transaction is open, or None if the driver does not reveal that.

        Use this after a write, because some drivers begin a transaction only at the first write.
        """
        connection = self._connection
        if self.database is Database.SQLITE:
            return bool(connection.in_transaction)
        if self.database is Database.MYSQL:
            return (yield from self._in_mysql_transaction())
        if "asyncpg" in _packages_of(connection):
            return bool(connection.is_in_transaction())
        # psycopg has this attribute. 0 is libpq's PQTRANS_IDLE.
        status = getattr(getattr(connection, "info", None), "transaction_status", None)
        return None if status is None else int(status) != 0

    def _in_mysql_transaction(self) -> Generator[Statement, Any, bool]:
        autocommit = getattr(self._connection, "get_autocommit", None)
        if autocommit is not None and not autocommit():
            return True
        # Autocommit may be on with an explicit BEGIN. Probe with a savepoint: outside a
        # transaction, it disappears as soon as its statement ends.
        yield Statement("SAVEPOINT dss_guard")
        try:
            yield Statement("RELEASE SAVEPOINT dss_guard")
        except Exception as error:  # the driver's exception classes are not imported here
            cause = getattr(error, "orig", error)  # SQLAlchemy wraps the driver's error
            if _NO_SAVEPOINT not in (*cause.args, getattr(cause, "errno", None)):
                raise
            return False
        return True


class _DbApi(Executor):
    """Uses a DB-API cursor, or a connection whose `execute` returns one."""

    def __init__(self, target: Any, paramstyle: str) -> None:
        # pg8000 warns when `cursor.connection` is accessed.
        is_pg8000 = "pg8000" in _packages_of(target)
        connection = None if is_pg8000 else getattr(target, "connection", target)
        # Django and tracing libraries wrap cursors, so only the connection may show the driver.
        names = [*_packages_of(target), *_packages_of(connection)]
        known = [_DATABASE_BY_NAME[name] for name in names if name in _DATABASE_BY_NAME]
        super().__init__(known[0] if known else Database.OTHER, connection)
        self._target = target
        self._paramstyle = paramstyle

    def execute(self, statement: Statement) -> Any:
        returned = self._start(statement)
        if inspect.isawaitable(returned):
            if inspect.iscoroutine(returned):
                returned.close()
            raise TypeError(
                f"{type(self._target).__name__}.execute is not `async def`, but returned an "
                "awaitable, so nothing was checked: pass the driver's own cursor or connection"
            )
        cursor = self._cursor(returned)
        if statement.is_query:
            return _first_value(cursor.fetchone())
        return cursor.rowcount if statement.values else 0

    def _start(self, statement: Statement) -> Any:
        if not statement.values:
            return self._target.execute(statement.sql)
        return self._target.execute(*_in_style(statement, self._paramstyle))

    def _cursor(self, returned: Any) -> Any:
        return self._target if hasattr(self._target, "fetchone") else returned


class _AsyncDbApi(_DbApi):
    """Uses an asyncio driver that follows the DB-API, such as psycopg, aiomysql or aiosqlite."""

    async def execute(self, statement: Statement) -> Any:
        cursor = self._cursor(await self._start(statement))
        if statement.is_query:
            return _first_value(await cursor.fetchone())
        return cursor.rowcount


class _Asyncpg(Executor):
    async def execute(self, statement: Statement) -> Any:
        sql, values = _in_style(statement, "numeric_dollar")
        if statement.is_query:
            return await self._connection.fetchval(sql, *values)
        status = await self._connection.execute(sql, *values)  # such as "UPDATE 1"
        return int(status.rpartition(" ")[2]) if values else 0


class _SqlAlchemy(Executor):
    """Uses a blocking Session or Connection, which is also what `run_sync` provides."""

    def __init__(self, target: Any) -> None:
        self._target = target if hasattr(target, "dialect") else target.connection()
        database = _DATABASE_BY_NAME.get(self._target.dialect.name, Database.OTHER)
        super().__init__(database, self._target.connection.driver_connection)

    def execute(self, statement: Statement) -> Any:
        from sqlalchemy import text

        result = self._target.execute(text(statement.sql), dict(statement.values))
        return result.scalar() if statement.is_query else result.rowcount


def is_async(target: Any) -> bool:
    """Return True for an object of an asyncio driver. Raise TypeError if it cannot be used."""
    packages = _packages_of(target)
    is_pool = "asyncpg" in packages and not hasattr(target, "is_in_transaction")
    if is_pool or not hasattr(target, "execute"):
        raise TypeError(
            "SqlGuard takes the cursor, session or connection that your transaction runs on, not "
            f"{type(target).__name__}"
        )
    # SQLModel's session hides its `async def` behind a decorator.
    is_awaited = inspect.iscoroutinefunction(target.execute) or hasattr(target, "run_sync")
    return is_awaited or not _ASYNC_DRIVERS.isdisjoint(packages)


def run(algorithm: Algorithm, target: Any, paramstyle: str) -> None:
    """Run an algorithm on a blocking cursor, connection or session."""
    executor = _SqlAlchemy(target) if _is_sqlalchemy(target) else _DbApi(target, paramstyle)
    steps = algorithm(executor)
    statement = next(steps, None)
    while statement is not None:
        try:
            result = executor.execute(statement)
        except Exception as error:
            statement = _resume(steps.throw, error)
        else:
            statement = _resume(steps.send, result)


async def run_async(algorithm: Algorithm, target: Any, paramstyle: str) -> None:
    """Run an algorithm on an asyncio cursor, connection or session."""
    if _is_sqlalchemy(target):
        owner = target if hasattr(target, "run_sync") else target()  # async_scoped_session
        await owner.run_sync(lambda blocking: run(algorithm, blocking, paramstyle))
        return
    is_asyncpg = "asyncpg" in _packages_of(target)
    executor = (
        _Asyncpg(Database.POSTGRES, target) if is_asyncpg else _AsyncDbApi(target, paramstyle)
    )
    steps = algorithm(executor)
    statement = next(steps, None)
    while statement is not None:
        try:
            result = await executor.execute(statement)
        except Exception as error:
            statement = _resume(steps.throw, error)
        else:
            statement = _resume(steps.send, result)


def _resume(method: Callable[[Any], Statement], outcome: Any) -> Statement | None:
    """Pass a statement's outcome to the algorithm, and return its next statement if it has one."""
    try:
        return method(outcome)
    except StopIteration:
        return None


def _packages_of(obj: object) -> list[str]:
    """Return the top-level packages that define the object's class and its base classes."""
    return [kind.__module__.partition(".")[0] for kind in type(obj).__mro__]


def _is_sqlalchemy(target: object) -> bool:
    # The DB-API cursors with which SQLAlchemy wraps asyncio drivers are in its package too.
    return "sqlalchemy" in _packages_of(target) and not hasattr(target, "fetchone")


def _in_style(statement: Statement, paramstyle: str) -> tuple[str, Any]:
    """Return the statement's SQL and parameters as a driver with this style takes them."""
    positions = count(1)
    placeholder = PLACEHOLDERS[paramstyle]
    sql = _PARAMETER.sub(
        lambda found: placeholder.format(name=found[1], position=next(positions)), statement.sql
    )
    names = _PARAMETER.findall(statement.sql)
    if paramstyle == "named":
        return sql, {name: statement.values[name] for name in names}
    return sql, tuple(statement.values[name] for name in names)


def _first_value(row: Any) -> Any:
    if row is None:
        return None
    return next(iter(row.values())) if isinstance(row, Mapping) else row[0]
