"""What an integration provides to the outbox: a description of its database, and links to it."""

import socket
from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Any, Literal, NamedTuple, Protocol

from dss.base.errors import Unavailable

Dialect = Literal["postgresql", "mysql", "sqlite"]


class Response(NamedTuple):
    rows: Sequence[Sequence[Any]]
    count: int  # type: ignore[assignment] # It hides the tuple's method.
    """How many rows the statement has changed."""


class Link(Protocol):
    """An open connection that commits each statement by itself."""

    @property
    def driver(self) -> Any:
        """The driver's own connection object."""

    def execute(self, sql: str, parameters: Sequence[Any], /) -> Response: ...

    def close(self) -> None: ...


class Database(NamedTuple):
    """What the outbox needs to know about a database. An integration provides it."""

    dialect: Dialect
    paramstyle: str
    table: str
    """The table's name, quoted."""
    location: str
    """Distinguishes the database from others. It has no password."""
    source: Hashable
    """Differs if the application has replaced its engine or changed its settings."""
    connect: Callable[[], Link]
    on_loop: Callable[[Callable[[], Any]], Awaitable[Any]] | None = None
    """Runs a function that uses an asyncio driver. Without it, the function runs in a thread."""


def location_of(host: str, port: object, name: str) -> str:
    """Return a `Database.location`. A local database differs from those on other machines."""
    is_local = host in ("", "localhost", "127.0.0.1", "::1") or host.startswith("/")
    return f"{socket.gethostname() if is_local else ''} {host} {port or ''} {name}"


class DatabaseError(Unavailable):
    """A statement of the outbox has failed."""
