"""The differences between SQL databases and drivers that `SqlGuard` has to handle.

Django and tracing libraries wrap cursors. For a wrapped cursor, the driver is identified from its
`connection`.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import Any, Final, Protocol


class Cursor(Protocol):
    """The subset of the DB-API cursor interface that the guard uses."""

    @property
    def rowcount(self) -> int: ...

    def execute(self, sql: str, parameters: Sequence[Any] = ..., /) -> Any: ...

    def fetchone(self) -> Any: ...


class Database(Enum):
    """The kind of database that a cursor is connected to."""

    POSTGRES = 1
    MYSQL = 2
    """MySQL or MariaDB."""
    SQLITE = 3
    OTHER = 4


_DATABASE_BY_DRIVER: Final = {
    "MySQLdb": Database.MYSQL,
    "mariadb": Database.MYSQL,
    "mysql": Database.MYSQL,
    "pg8000": Database.POSTGRES,
    "psycopg": Database.POSTGRES,
    "psycopg2": Database.POSTGRES,
    "pymysql": Database.MYSQL,
    "sqlite3": Database.SQLITE,
}
_NO_SAVEPOINT: Final = 1305
"""The MySQL error code for a savepoint that does not exist (ER_SP_DOES_NOT_EXIST)."""


def database_of(cursor: Cursor) -> Database:
    """Identify the database from the driver module that defines the cursor or its connection."""
    found = _database_of_driver(cursor)
    return found or _database_of_driver(getattr(cursor, "connection", None)) or Database.OTHER


def _database_of_driver(obj: object) -> Database | None:
    modules = (kind.__module__.partition(".")[0] for kind in type(obj).__mro__)
    return next(
        (_DATABASE_BY_DRIVER[module] for module in modules if module in _DATABASE_BY_DRIVER), None
    )


def in_transaction(cursor: Cursor) -> bool | None:
    """Return whether `cursor` is in a transaction, or None if the driver does not reveal that.

    Call this after a write, because some drivers begin a transaction only at the first write.
    """
    database = database_of(cursor)
    if database is Database.SQLITE:
        return bool(cursor.connection.in_transaction)  # type: ignore[attr-defined]
    if database is Database.MYSQL:
        return _in_mysql_transaction(cursor)
    if type(cursor).__module__.startswith("pg8000"):
        return None  # pg8000 warns when `cursor.connection` is accessed
    info = getattr(getattr(cursor, "connection", None), "info", None)
    status = getattr(info, "transaction_status", None)  # psycopg; 0 is libpq's PQTRANS_IDLE
    return None if status is None else int(status) != 0


def _in_mysql_transaction(cursor: Cursor) -> bool:
    autocommit = getattr(getattr(cursor, "connection", None), "get_autocommit", None)
    if autocommit is not None and not autocommit():
        return True
    # Autocommit may be on with an explicit BEGIN. Probe with a savepoint: outside a transaction, it
    # disappears as soon as its statement ends.
    cursor.execute("SAVEPOINT dss_guard")
    try:
        cursor.execute("RELEASE SAVEPOINT dss_guard")
    except Exception as error:  # the driver's exception classes are not imported here
        if _NO_SAVEPOINT not in (*error.args, getattr(error, "errno", None)):
            raise
        return False
    return True
