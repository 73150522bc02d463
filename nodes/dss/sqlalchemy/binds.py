"""Finds the connection of a session that reaches the outbox's table, or refuses the send."""

import inspect
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Engine, Pool, Table
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.orm import Session, scoped_session

from dss.base.errors import Invalid
from dss.sqlalchemy.databases import DIALECTS

_SYNONYMS: Final = {"dbname": "database", "db": "database"}
_ADDRESS: Final = (
    "host", "hostaddr", "port", "unix_socket", "unix_sock", "database", "dsn", "conninfo",
    "service", "read_default_file", "read_default_group",
)  # fmt: skip
_SETTINGS: Final = ("options", "server_settings")
_SELECTS_SCHEMA: Final = re.compile("search.path|role|authorization", re.IGNORECASE)
"""Matches the settings that can give a connection to PostgreSQL another default search_path."""
_DEFAULT_PORTS: Final = {"postgresql": "5432", "mysql": "3306"}

_targets: Final = WeakKeyDictionary[Pool, object]()


def connection_for(
    session: Session | scoped_session[Any] | Connection,
    table: Table,
    engine: Engine,
    others: Sequence[Engine],
) -> Connection:
    """Return the connection of the caller's transaction with the database of `engine`.

    Args:
        others: the engines that the application has declared to reach the same table.
    """
    if isinstance(session, scoped_session):
        session = session()
    binds = [session] if isinstance(session, Connection) else _binds_of(session, table, engine)
    for bind in binds:
        if any(_is_same_database(bind.engine, known) for known in (engine, *others)):
            if isinstance(session, Connection):
                return session
            return session.connection(bind_arguments={"bind": bind})
    used = ", ".join(dict.fromkeys(_name_of(bind.engine) for bind in binds)) or "no known engine"
    raise Invalid(
        f"the transaction uses {used:.300}, which may not reach the table that the outbox relays "
        f"from {_name_of(engine)}. Set outbox.engine to the transaction's engine, or add the "
        "outbox's engine to the session's binds. If both reach the same table, as through a "
        "pooler, add the transaction's engine to the outbox's other_engines"
    )


def _binds_of(session: Session, table: Table, engine: Engine) -> list[Engine | Connection]:
    """Return a session's binds: its own choice for the table, then `engine`, then the others."""
    binds = [bind for bind in (session.bind, *session.binds.values()) if bind is not None]
    binds.sort(key=lambda bind: bind.engine is not engine)
    # A ShardedSession asserts that it gets a mapped class.
    with suppress(UnboundExecutionError, AssertionError):
        binds.insert(0, session.get_bind(clause=table.insert()))
    return binds


def _name_of(engine: Engine) -> str:
    """Return an engine's URL without its secrets, which can also be in the query."""
    query = {name: value for name, value in engine.url.query.items() if name in ("host", "port")}
    return engine.url.set(query=query).render_as_string()


def _is_same_database(first: Engine, second: Engine) -> bool:
    return first.pool is second.pool or _target_of(first) == _target_of(second)


def _target_of(engine: Engine) -> object:
    """Return a value that is equal for engines whose connections find the same table."""
    if engine.pool not in _targets:
        _targets[engine.pool] = _read_target(engine)
    return _targets[engine.pool]


def _read_target(engine: Engine) -> object:
    # The URL lacks the `connect_args`, which only the closure that connects has.
    creator = engine.pool._creator
    variables = inspect.getclosurevars(creator).nonlocals if inspect.isfunction(creator) else {}
    if not variables.keys() >= {"cargs_tup", "cparams"}:
        return object()  # The application's own `creator` may connect anywhere.
    dialect = DIALECTS.get(engine.dialect.name, engine.dialect.name)
    positional = [argument for argument in variables["cargs_tup"] if argument]
    if dialect == "sqlite":
        return dialect, [os.path.realpath(path) for path in positional]
    arguments = {_SYNONYMS.get(name, name): value for name, value in variables["cparams"].items()}
    names = [*_ADDRESS]
    if dialect == "postgresql":  # A user can have a default search_path too.
        names.append("user")
        names += [name for name in _SETTINGS if _SELECTS_SCHEMA.search(str(arguments.get(name)))]
    target = {name: str(arguments[name]) for name in names if arguments.get(name)}
    return dialect, positional, {"port": _DEFAULT_PORTS.get(dialect)} | target
