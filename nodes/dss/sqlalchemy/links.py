"""Opens the outbox's own connections: with an engine's settings, but outside its pool."""

from collections.abc import Callable, Sequence
from typing import Any, Final
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Dialect, Engine, NullPool
from sqlalchemy.pool import ConnectionPoolEntry
from sqlalchemy.util import await_

from dss.client.worker.outbox.database import Response

_lenders: Final = WeakKeyDictionary[Dialect, Any]()
"""The pool of psycopg from which an engine's `creator` borrows, by the engine's dialect object."""


class EngineLink:
    """A `Link` for which the engine's `connect` events have run."""

    def __init__(self, engine: Engine) -> None:
        self._is_async = engine.dialect.is_async
        pool = NullPool(lambda entry: _connect(engine, entry), dialect=engine.dialect)
        # The first connection initializes the dialect. Sharing the events, instead of copying them,
        # shares the mutex with which the application's connections wait for that.
        pool.dispatch = engine.pool.dispatch
        self._connection = Engine(pool, engine.dialect, engine.url).connect()
        self._must_begin = False
        try:
            self._connection.connection.commit()  # A `connect` event may have begun a transaction.
            self._connection.execution_options(isolation_level="AUTOCOMMIT")
            # With `autocommit=False`, sqlite3 ignores that option, and begins a transaction after
            # each call of `commit`. It does not do so after the statement.
            if engine.dialect.name == "sqlite" and self.driver.in_transaction:
                self.execute("COMMIT", ())
                self._must_begin = True
        except BaseException:
            self.close()
            raise

    @property
    def driver(self) -> Any:
        return self._connection.connection.driver_connection

    def execute(self, sql: str, parameters: Sequence[Any], /) -> Response:
        result = self._connection.exec_driver_sql(sql, tuple(parameters))
        return Response(result.all(), 0) if result.returns_rows else Response((), result.rowcount)

    def call(self, function: Callable[[Any], Any], /) -> Any:
        result = function(self.driver)
        return await_(result) if self._is_async else result

    def close(self) -> None:
        try:
            if self._must_begin:  # Closing rolls back, which would fail without a transaction.
                self.execute("BEGIN", ())
        finally:
            self._connection.close()


def note_lender(connection: Connection) -> None:
    """Remember if the connection is borrowed, so that no link has to borrow one to find out."""
    _note(connection.dialect, connection.connection.driver_connection)


def _note(dialect: Dialect, driver: Any) -> None:
    if dialect.driver == "psycopg" and (lender := getattr(driver, "_pool", None)) is not None:
        _lenders[dialect] = lender


def _connect(engine: Engine, entry: ConnectionPoolEntry) -> Any:
    """Open a connection as the engine would. If it borrows from psycopg's pool, as that would."""
    dialect = engine.dialect
    if dialect not in _lenders:
        connection = engine.pool._invoke_creator(entry)
        _note(dialect, dialect.get_driver_connection(connection))
        if dialect not in _lenders:
            return connection
        connection.close()
    connect = _lenders[dialect]._connect
    dbapi = dialect.loaded_dbapi
    connection = dbapi.connect(async_creator_fn=connect) if dialect.is_async else connect()
    # Closing it must not give it to the pool.
    dialect.get_driver_connection(connection)._pool = None
    return connection
