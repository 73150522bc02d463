"""Describes an engine's database to the outbox."""

import os
from functools import lru_cache, partial
from typing import Final

from sqlalchemy import Engine, Table
from sqlalchemy.util import greenlet_spawn

from dss.base.errors import Invalid
from dss.client.worker.outbox.database import Database, Dialect, location_of
from dss.sqlalchemy.links import EngineLink

DIALECTS: Final[dict[str, Dialect]] = {
    "postgresql": "postgresql",
    "mysql": "mysql",
    "mariadb": "mysql",
    "sqlite": "sqlite",
}


@lru_cache(maxsize=64)
def database_of(engine: Engine, table: Table, schema: str | None) -> Database:
    """Describe the database of an engine, or of the `sync_engine` of an asyncio one."""
    dialect = DIALECTS.get(engine.dialect.name)
    if dialect is None:
        raise Invalid(f"an outbox needs PostgreSQL, MySQL or SQLite, not {engine.dialect.name}")
    url = engine.url
    name = url.database or ""
    if dialect == "sqlite":
        if name in ("", ":memory:", "file::memory:"):
            raise Invalid(
                "an outbox cannot use an in-memory SQLite database, because its relay needs a "
                "connection of its own. Use a file, such as one in pytest's tmp_path"
            )
        name = os.path.abspath(name)
    schemas = engine.get_execution_options().get("schema_translate_map") or {}
    return Database(
        dialect=dialect,
        paramstyle=engine.dialect.paramstyle,
        table=table.name,
        schema=schema or schemas.get(table.schema, table.schema),
        default_schema=partial(_default_schema, engine),
        schema_setting="pass schema= to the Outbox",
        location=location_of(url.host or str(url.query.get("host", "")), url.port, name),
        source=engine,
        connect=partial(EngineLink, engine),
        on_loop=greenlet_spawn if engine.dialect.is_async else None,
    )


def _default_schema(engine: Engine) -> str | None:
    """Return the schema that the URL names, or that the engine's first connection had."""
    first = getattr(engine.dialect, "default_schema_name", None)
    match DIALECTS[engine.dialect.name]:
        case "sqlite":
            return "main"
        case "mysql" if named := engine.url.database:
            # They differ if `connect_args` or a hook selects another database.
            return named if (first or named).lower() == named.lower() else None
        case "postgresql" if not _has_hooks(engine):
            return (
                None  # Only a pooler's session can have had another than the default search_path.
            )
        case _:
            return first


def _has_hooks(engine: Engine) -> bool:
    """Return True if code of the application runs for a new connection."""
    events = engine.pool.dispatch
    hooks = [engine.pool._creator, *events.first_connect, *events.connect]
    hooks += engine.dialect.dispatch.do_connect
    return not all(str(getattr(hook, "__module__", "")).startswith("sqlalchemy.") for hook in hooks)
