"""What an integration provides to the outbox: a description of its database, and links to it."""

import socket
from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Any, Final, Literal, NamedTuple, Protocol

from dss.base.errors import Unavailable

Dialect = Literal["postgresql", "mysql", "sqlite"]

TABLE: Final = "{table}"
"""Stands for the table's qualified name in a statement, as `?` does for a parameter."""

Statement = tuple[str, Sequence[Any]]
Rows = Sequence[Sequence[Any]]
Execute = Callable[[str, Sequence[Any]], Rows]
"""Executes a rendered statement, and returns its rows, if it has any."""


class Response(NamedTuple):
    rows: Rows
    count: int  # type: ignore[assignment] # It hides the tuple's method.
    """How many rows the statement has changed."""


class Link(Protocol):
    """An open connection that commits each statement by itself."""

    @property
    def driver(self) -> Any:
        """The driver's own connection object."""

    def execute(self, sql: str, parameters: Sequence[Any], /) -> Response: ...

    def call(self, function: Callable[[Any], Any], /) -> Any:
        """Call a function with `driver`. For an asyncio driver, await its result."""

    def close(self) -> None: ...


class Database(NamedTuple):
    """What the outbox needs to know about a database. An integration provides it."""

    dialect: Dialect
    paramstyle: str
    table: str
    """The table's name, without its schema."""
    schema: str | None
    """The table's schema, if the application has named it."""
    default_schema: Callable[[], str | None]
    """Returns the schema of a new connection, if the integration knows it without a query."""
    schema_setting: str
    """Tells the user how to name the schema."""
    location: str
    """Distinguishes the database from others. It has no password."""
    source: Hashable
    """Differs if the application has replaced its engine or changed its settings."""
    connect: Callable[[], Link]
    on_loop: Callable[[Callable[[], Any]], Awaitable[Any]] | None = None
    """Runs a function that uses an asyncio driver. Without it, the function runs in a thread."""

    def render(self, sql: str, schema: str = "") -> str:
        """Replace each `?` with the driver's placeholder, and `TABLE` with the table's name."""
        quote = "`" if self.dialect == "mysql" else '"'
        name = ".".join(
            quote + part.replace(quote, 2 * quote) + quote for part in (schema, self.table)
        )
        if self.paramstyle in ("format", "pyformat"):
            sql = sql.replace("?", "%s")
            # Some drivers undo this only if the statement has a parameter, so each one has.
            name = name.replace("%", "%%")
        elif self.paramstyle != "qmark":
            mark = "$" if self.paramstyle == "numeric_dollar" else ":"
            first, *others = sql.split("?")
            sql = first + "".join(f"{mark}{number}{text}" for number, text in enumerate(others, 1))
        return sql.replace(TABLE, name)


def location_of(host: str, port: object, name: str) -> str:
    """Return a `Database.location`. A local database differs from those on other machines."""
    is_local = host in ("", "localhost", "127.0.0.1", "::1") or host.startswith("/")
    return f"{socket.gethostname() if is_local else ''} {host} {port or ''} {name}"


class DatabaseError(Unavailable):
    """A statement of the outbox has failed."""
