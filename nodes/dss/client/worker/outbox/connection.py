"""The outbox's own connection to the database, for the relay and for lookups.

It never comes from the application's pool. A request that holds the pool's last connection can thus
still look up a task, and a forked process shares no socket with its parent.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, Literal, NamedTuple, Protocol, TypeVar

from dss.base.errors import Unavailable
from dss.base.redaction import redact
from dss.client.worker.threads import Threads

CHANNEL: Final = "dss_outbox"
"""The channel of PostgreSQL's notifications about new rows."""
STATEMENT_S: Final = 30.0
"""After this time, a connection counts as lost."""
CLOSE_S: Final = 2.0
_UNKNOWN_STATEMENT: Final = "26000"
"""PostgreSQL's error code for a prepared statement that the session does not have."""
_PREFER_INDEXES: Final = (
    "SELECT set_config(name, 'off', false) FROM pg_settings "
    "WHERE name IN ('enable_seqscan', 'enable_bitmapscan', 'enable_sort', 'jit')"
)
"""A backlog grows faster than PostgreSQL updates its statistics. With a plan that suited the small
table, each batch would read the whole backlog. The cost of a disabled plan must not start the JIT.
"""

Dialect = Literal["postgresql", "mysql", "sqlite"]
T = TypeVar("T")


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
    connect: Callable[[], Link]
    on_loop: Callable[[Callable[[], Any]], Awaitable[Any]] | None = None
    """Runs a function that uses an asyncio driver. Without it, the function runs in a thread."""


def location_of(host: str, port: object, name: str) -> str:
    """Return a `Database.location`. A local database differs from those on other machines."""
    is_local = host in ("", "localhost", "127.0.0.1", "::1") or host.startswith("/")
    return f"{socket.gethostname() if is_local else ''} {host} {port or ''} {name}"


class DatabaseError(Unavailable):
    """A statement of the outbox has failed."""


class _OpenLink:
    """One `Link`, from its first use until it is closed."""

    def __init__(self, database: Database) -> None:
        self.link: Link | None = None
        self._database = database
        self._threads = Threads()
        self._in_use = threading.Lock()
        """Makes `close` wait for a statement that its caller has abandoned."""

    async def call(self, function: Callable[[Link], T]) -> T:
        def connected() -> T:
            self.link = self.link or self._database.connect()
            return function(self.link)

        return await self._run(connected)

    async def call_in_one_session(self, function: Callable[[Link], T]) -> T:
        """Do as `call`, but keep a pooler from changing the server's session within a statement.

        asyncpg prepares and executes a statement in two requests. After a failure, close the link.
        """
        driver = await self.call(lambda link: link.driver)
        if not hasattr(driver, "add_listener"):
            return await self.call(function)
        await driver.execute("BEGIN")
        result = await self.call(function)
        await driver.execute("COMMIT")
        return result

    async def close(self) -> None:
        try:
            with suppress(Exception):  # The connection may be broken.
                async with asyncio.timeout(CLOSE_S):
                    await self._run(self._close_link)
        finally:
            self._threads.close()

    def _close_link(self) -> None:
        if self.link is not None:
            self.link.close()

    async def _run(self, function: Callable[[], T]) -> T:
        def exclusively() -> T:
            with self._in_use:
                return function()

        on_loop = self._database.on_loop
        result: T = await (on_loop(function) if on_loop else self._threads.run(exclusively))
        return result


class Connection:
    """Executes idempotent statements one at a time, and reconnects after a failure.

    Attributes:
        is_listening: True while the database notifies this connection of new rows.
    """

    def __init__(self, database: Database) -> None:
        self.database = database
        self.is_listening = False
        self._open: _OpenLink | None = None
        self._has_tried_listening = False
        self._loses_statements = False
        """True once a prepared statement has vanished, as it does behind some poolers."""
        self._socket: int | None = None
        """The socket of a listening driver that reads notifications only during a statement."""
        self._on_notification: Callable[[], None] = lambda: None
        self._turn = asyncio.Lock()

    async def execute(self, sql: str, parameters: Sequence[Any] = ()) -> Response:
        """Execute a statement, or raise DatabaseError."""
        async with self._turn:
            if self._open is not None:  # The server may have closed an idle connection.
                with suppress(DatabaseError):
                    return await self._call(lambda link: link.execute(sql, parameters))
            return await self._call(lambda link: link.execute(sql, parameters))

    async def _call(self, function: Callable[[Link], T]) -> T:
        self._unwatch_socket()
        self._open = self._open or _OpenLink(self.database)
        call = self._open.call_in_one_session if self._loses_statements else self._open.call
        try:
            async with asyncio.timeout(STATEMENT_S):
                return await call(function)
        except BaseException as error:
            await self._disconnect()
            if not isinstance(error, Exception):
                raise
            sqlstate = getattr(getattr(error, "orig", error), "sqlstate", None)
            if sqlstate == _UNKNOWN_STATEMENT and not self._loses_statements:
                self._loses_statements = True
                return await self._call(function)
            table = self.database.table
            raise DatabaseError(
                f"the outbox cannot use table {table}: {_describe(error)}"
            ) from None

    async def close(self) -> None:
        """Disconnect. The next statement connects again."""
        async with self._turn:
            await self._disconnect()

    async def _disconnect(self) -> None:
        self._unwatch_socket()
        closing = self._open
        self._open = self._socket = None
        self.is_listening = self._has_tried_listening = False
        if closing is not None:
            await closing.close()

    # --- notifications ----------------------------------------------------------------------

    async def listen(self, on_notification: Callable[[], None]) -> None:
        """Subscribe to the notifications of new rows, if the database and its driver can."""
        if self._has_tried_listening or self.database.dialect != "postgresql":
            return
        self._on_notification = on_notification
        notify = partial(asyncio.get_running_loop().call_soon_threadsafe, on_notification)
        async with self._turn:
            driver = await self._call(partial(_subscribe, notify))
            self._has_tried_listening = True
            if hasattr(driver, "add_listener"):  # asyncpg reads its socket all the time.
                with suppress(Exception):  # The next statement reports a lost connection.
                    async with asyncio.timeout(STATEMENT_S):
                        await driver.add_listener(CHANNEL, lambda *_: on_notification())
                    driver.add_termination_listener(lambda _: on_notification())
                    self.is_listening = True
            elif driver is not None:
                self._socket = driver.fileno()
                self.is_listening = True

    def watch_socket(self) -> None:
        """Report data that arrives before the next statement as a notification."""
        if self._socket is not None and not self._turn.locked():
            try:
                asyncio.get_running_loop().add_reader(self._socket, self._on_readable)
            except NotImplementedError:  # Windows
                self._socket = None
                self.is_listening = False

    def _on_readable(self) -> None:
        self._unwatch_socket()
        self._on_notification()

    def _unwatch_socket(self) -> None:
        if self._socket is not None:
            with suppress(NotImplementedError):
                asyncio.get_running_loop().remove_reader(self._socket)


class _Notifications(NamedTuple):
    """Replaces the list to which psycopg2 appends its notifications."""

    append: Callable[[object], object]


def _subscribe(notify: Callable[[], object], link: Link) -> Any:
    """Prepare a link for notifications. Return its driver's connection, or None if it cannot."""
    driver = link.driver
    library = {kind.__module__.partition(".")[0] for kind in type(driver).__mro__}
    if library.isdisjoint(("asyncpg", "psycopg", "psycopg2")):
        return None
    # A pooler such as PgBouncer reports a process id of its own. It may pass the server's session
    # on to other clients, which would then get the notifications instead.
    reported = driver.get_server_pid() if "asyncpg" in library else driver.info.backend_pid
    if link.execute("SELECT pg_backend_pid()", ()).rows[0][0] != reported:
        return None
    link.execute(_PREFER_INDEXES, ())  # No other client shares this session.
    if "asyncpg" in library:
        return driver
    if "psycopg" in library:
        driver.add_notify_handler(lambda _: notify())
    else:
        driver.notifies = _Notifications(lambda _: notify())
    link.execute(f"LISTEN {CHANNEL}", ())
    return driver


def _describe(error: Exception) -> str:
    """Return the first line of a driver's error. Further lines may quote a task's arguments."""
    if isinstance(error, TimeoutError):
        return f"no response within {STATEMENT_S:g} s"
    cause = getattr(error, "orig", None) or error
    return redact(f"{type(cause).__name__}: {cause}".partition("\n")[0][:500])
