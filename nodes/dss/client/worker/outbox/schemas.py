"""Decides which schema has the outbox's table. Senders and relays share this rule.

A sender's session may have switched to a tenant, who has a table of the same name, and a pooler can
pass such a session on to anyone. So the rule uses nothing that a session can change, and every
statement names the schema.
"""

import re
from typing import Final

from dss.base.errors import Invalid
from dss.client.worker.outbox.database import Database, Execute

SCHEMA_BYTES_MAX: Final = 256

# `reset_val` is the search_path that the server, the role and the connection's options define.
_CANDIDATES: Final = (
    "SELECT n.nspname::text, session_user::text, "
    "(SELECT reset_val FROM pg_catalog.pg_settings WHERE name = 'search_path') "
    "FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace "
    "WHERE c.relname = ? AND c.relkind IN ('r', 'p', 'v', 'f') AND c.relpersistence <> 't' "
    "AND (has_schema_privilege(n.oid, 'USAGE') "
    "OR has_schema_privilege(session_user, n.oid, 'USAGE'))"
)
_PATH_ENTRY: Final = re.compile(r'"((?:[^"]|"")*)"|([^\s,]+)')


def check_schema(schema: object) -> None:
    """Raise Invalid unless the value is None, or can be the name of a schema."""
    is_name = isinstance(schema, str) and schema.isprintable()
    if schema is not None and not (is_name and 0 < len(str(schema).encode()) <= SCHEMA_BYTES_MAX):
        raise Invalid(f'an outbox\'s schema is a name, such as "public", not {schema!r:.60}')


def find_schema(database: Database, select: Execute, *, is_behind_pooler: bool = False) -> str:
    """Return the schema of the table, or raise Invalid if it cannot be known.

    Args:
        select: executes a query on any connection to the database.
        is_behind_pooler: True if a new connection may have got another client's search_path.
    """
    if database.schema is not None:
        return database.schema
    default = database.default_schema()
    if database.dialect != "postgresql":
        if default is None:
            raise _unknown(database, "the settings do not say which database has it")
        return default
    found = select(database.render(_CANDIDATES), [database.table])
    if not found:
        raise Invalid(f"the database has no table {database.table}: run its migrations")
    schemas = {row[0] for row in found}
    _, user, path = found[0]
    names = _search_path(path, user)
    in_path = next((name for name in names if name in schemas), None)
    if default not in schemas:
        default = None
    if in_path is not None and default not in (None, *names) and not is_behind_pooler:
        raise _unknown(database, f"both {in_path!r} and {default!r} have one")
    if (schema := in_path or default) is None:
        raise _unknown(
            database,
            f"{min(schemas)!r} has one, but the default search_path ({path}) has none. Create it "
            "there, unless a hook gives every connection another search_path",
        )
    return schema


def _search_path(text: str, user: str) -> list[str]:
    names = [
        quoted.replace('""', '"') or plain.lower() for quoted, plain in _PATH_ENTRY.findall(text)
    ]
    return [user if name == "$user" else name for name in names]


def _unknown(database: Database, reason: str) -> Invalid:
    return Invalid(
        f"the schema of the table {database.table} is unknown: {reason}. To name the schema, "
        f"{database.schema_setting}"
    )
