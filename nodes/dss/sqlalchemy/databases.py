"""Describes an engine's database to the outbox, and opens the outbox's own connections."""

import os
from collections.abc import Sequence
from functools import lru_cache, partial
from typing import Any, Final

from sqlalchemy import Engine, Table
from sqlalchemy.util import greenlet_spawn

from dss.base.errors import Invalid
from dss.client.worker.outbox.database import Database, Dialect, Response, location_of

_DIALECTS: Final[dict[str, Dialect]] = {
    "postgresql": "postgresql",
    "mysql": "mysql",
    "mariadb": "mysql",
    "sqlite": "sqlite",
}


class _Link:
    """A connection with the settings and `connect` events of an engine, but outside its pool."""

    def __init__(self, engine: Engine) -> None:
        if getattr(engine.dialect, "default_isolation_level", None) is None:
            # The first connection initializes the dialect, and only its own pool waits for that.
            with engine.connect() as first:
                first.invalidate()  # It may belong to another event loop than the pool's users.
        self._engine = Engine(engine.pool.recreate(), engine.dialect, engine.url)
        self._connection = self._engine.connect()
        try:
            self._connection.connection.commit()  # A `connect` event may have begun a transaction.
            self._connection.execution_options(isolation_level="AUTOCOMMIT")
        except BaseException:
            self.close()
            raise

    @property
    def driver(self) -> Any:
        return self._connection.connection.driver_connection

    def execute(self, sql: str, parameters: Sequence[Any], /) -> Response:
        result = self._connection.exec_driver_sql(sql, tuple(parameters))
        return Response(result.all(), 0) if result.returns_rows else Response((), result.rowcount)

    def close(self) -> None:
        try:
            self._connection.close()
        finally:
            self._engine.dispose()


@lru_cache(maxsize=64)
def database_of(engine: Engine, table: Table) -> Database:
    """Describe the database of an engine, or of the `sync_engine` of an asyncio one."""
    dialect = _DIALECTS.get(engine.dialect.name)
    if dialect is None:
        raise Invalid(f"an outbox needs PostgreSQL, MySQL or SQLite, not {engine.dialect.name}")
    url = engine.url
    if dialect == "sqlite" and (url.database or ":memory:") in (":memory:", "file::memory:"):
        raise Invalid(
            "an outbox cannot use an in-memory SQLite database, because its relay needs a "
            "connection of its own. Use a file, such as one in pytest's tmp_path"
        )
    schemas = engine.get_execution_options().get("schema_translate_map") or {}
    quote = engine.dialect.identifier_preparer.quote
    name = ".".join(map(quote, filter(None, (schemas.get(table.schema, table.schema), table.name))))
    location = location_of(url.host or str(url.query.get("host", "")), url.port, name_of(engine))
    on_loop = greenlet_spawn if engine.dialect.is_async else None
    paramstyle = engine.dialect.paramstyle
    return Database(dialect, paramstyle, name, location, engine, partial(_Link, engine), on_loop)


def name_of(engine: Engine) -> str:
    """Return the name of an engine's database, which is a path for SQLite."""
    name = engine.url.database or ""
    return os.path.abspath(name) if name and engine.dialect.name == "sqlite" else name
