"""Decides which schema has the outbox's table. Senders and relays share this rule.

A sender's session may have switched to a tenant, who has a table of the same name, and a pooler can
pass such a session on to anyone. So the rule uses nothing that a session can change, and every
statement names the schema.

A hook of the application may lead *every* connection to another table, which 0.4.0 then used. The
rule would strand that table's rows, so the outbox refuses to work until the schema is named.
"""

import re
from typing import Final, Literal

from dss.base.errors import Invalid
from dss.client.worker.outbox.database import TABLE, Database, Execute

SCHEMA_BYTES_MAX: Final = 256

SessionKind = Literal["new", "pooled", "application"]
"""Who may have switched a session's schema: only a hook, a pool's other clients, or the caller."""

# `reset_val` is the search_path that the server, the role and the connection's options define.
_CANDIDATES: Final = (
    "SELECT n.nspname::text, session_user::text, "
    "(SELECT reset_val FROM pg_catalog.pg_settings WHERE name = 'search_path'), "
    "pg_table_is_visible(c.oid) "
    "FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace "
    "WHERE c.relname = ? AND c.relkind IN ('r', 'p', 'v', 'f') AND c.relpersistence <> 't' "
    "AND (has_schema_privilege(n.oid, 'USAGE') "
    "OR has_schema_privilege(session_user, n.oid, 'USAGE'))"
)
_HAS_HAD_ROWS: Final = "SELECT pg_relation_size(to_regclass(quote_ident(?))) > 0"
# A plain read, also of MySQL's information_schema, would fix the caller's snapshot.
_MYSQL_ROW: Final = f"SELECT seq FROM {TABLE} WHERE seq > ? LIMIT 1 LOCK IN SHARE MODE"  # noqa: S608
_MYSQL_NO_TABLE: Final = (1142, 1146)
"""The errors for a forbidden and a missing table. They leave the transaction intact."""
_PATH_ENTRY: Final = re.compile(r'"((?:[^"]|"")*)"|([^\s,]+)')


def check_schema(schema: object) -> None:
    """Raise Invalid unless the value is None, or can be the name of a schema."""
    is_name = isinstance(schema, str) and schema.isprintable()
    if schema is not None and not (is_name and 0 < len(str(schema).encode()) <= SCHEMA_BYTES_MAX):
        raise Invalid(f'an outbox\'s schema is a name, such as "public", not {schema!r:.60}')


def find_schema(database: Database, select: Execute, kind: SessionKind) -> str:
    """Return the schema of the table, or raise Invalid if it cannot be known.

    Args:
        select: executes a query in a session of that kind.
    """
    if database.schema is not None:
        return database.schema
    default = database.default_schema()
    if database.dialect == "postgresql":
        return _find_in_postgresql(database, select, kind, default)
    if default is None:
        raise _unknown(database, "the settings do not say which database has it")
    if database.dialect == "mysql":
        _check_mysql_session(database, select, kind, default)
    return default


def _find_in_postgresql(
    database: Database, select: Execute, kind: SessionKind, default: str | None
) -> str:
    found = select(database.render(_CANDIDATES), [database.table])
    if not found:
        raise Invalid(f"the database has no table {database.table}: run its migrations")
    schemas = {row[0] for row in found}
    _, user, path, *_ = found[0]
    names = _search_path(path, user)
    in_path = next((name for name in names if name in schemas), None)
    if default not in schemas:
        default = None
    if in_path is not None and default not in (None, *names) and kind != "pooled":
        raise _unknown(database, f"both {in_path!r} and {default!r} have one")
    if (schema := in_path or default) is None:
        raise _unknown(
            database,
            f"{min(schemas)!r} has one, but the default search_path ({path}) has none. Create it "
            "there, unless a hook gives every connection another search_path",
        )
    current = next((name for name, *_, is_visible in found if is_visible), schema)
    # A tenant's table, unlike a hook's, is never used.
    if current != schema and (
        kind == "new" or select(database.render(_HAS_HAD_ROWS), [database.table])[0][0]
    ):
        raise _ambiguous(database, schema, current)
    return schema


def _check_mysql_session(
    database: Database, select: Execute, kind: SessionKind, schema: str
) -> None:
    [(current,)] = select("SELECT DATABASE()", ())
    if current is None or current.lower() == schema.lower():
        return
    try:
        rows = select(database.render(_MYSQL_ROW, current), [0])
    except Exception as error:
        cause = getattr(error, "orig", error)  # SQLAlchemy wraps the driver's error.
        if getattr(cause, "errno", next(iter(cause.args), None)) in _MYSQL_NO_TABLE:
            return
        raise
    if kind == "new" or rows:
        raise _ambiguous(database, schema, current)


def _search_path(text: str, user: str) -> list[str]:
    names = [
        quoted.replace('""', '"') or plain.lower() for quoted, plain in _PATH_ENTRY.findall(text)
    ]
    return [user if name == "$user" else name for name in names]


def _ambiguous(database: Database, schema: str, other: str) -> Invalid:
    return _unknown(
        database,
        f"the default is {schema!r}, but a connection finds that of {other!r}. Only one table is "
        "relayed, so check both for pending rows",
    )


def _unknown(database: Database, reason: str) -> Invalid:
    return Invalid(
        f"the schema of the table {database.table} is unknown: {reason}. To name the schema, "
        f"{database.schema_setting}"
    )
