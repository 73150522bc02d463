"""One session with the database: its settings, its thread, and its notifications.

A session is *exclusive* if it ends when the outbox closes it. Any other is *shared*: a pooler, or a
pool behind the engine, will give it to the application. A shared session gets its settings for one
transaction at a time, and has no subscription. Behind a pooler, it keeps no prepared statement.
"""

import asyncio
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from dss.client.worker.outbox.database import Database, Link, Response
from dss.client.worker.outbox.notifications import CHANNEL
from dss.client.worker.outbox.schemas import find_schema
from dss.client.worker.threads import Threads

LOCK_WAIT_S: Final = 2
"""While a migration locks the table, the server must end a statement before the outbox abandons it.
Otherwise the waiting statements would use up the server's connections.
"""

_LIBRARIES: Final = (
    "asyncpg", "psycopg", "psycopg2", "pymysql", "MySQLdb", "aiomysql", "asyncmy", "sqlite3",
    "aiosqlite",
)  # fmt: skip
"""The drivers whose `close` is known to end the session."""
_POSTGRESQL_SETTINGS: Final = {
    # A backlog grows faster than PostgreSQL updates its statistics. With a plan that suited the
    # small table, each batch would read the whole backlog. The cost of a disabled plan must not
    # start the JIT.
    "enable_seqscan": "off",
    "enable_bitmapscan": "off",
    "enable_sort": "off",
    "jit": "off",
    "lock_timeout": f"{LOCK_WAIT_S}s",
    # A serializable read can make the application's transactions fail.
    "default_transaction_isolation": "read committed",
    # A frozen worker must not keep a pooler's connection.
    "idle_in_transaction_session_timeout": "30s",
}
_BEGIN: Final = "BEGIN ISOLATION LEVEL READ COMMITTED"
_MYSQL_ISOLATION: Final = "TRANSACTION ISOLATION LEVEL REPEATABLE READ"
"""An inherited level might read uncommitted rows."""


def _set_config(is_local: bool) -> str:
    settings = _POSTGRESQL_SETTINGS.items()
    return "SELECT " + ", ".join(
        f"set_config('{name}', '{value}', {is_local})" for name, value in settings
    )


_SESSION_SETTINGS: Final = {
    "postgresql": (_set_config(is_local=False),),
    "mysql": (
        f"SET SESSION {_MYSQL_ISOLATION}",
        f"SET SESSION lock_wait_timeout = {LOCK_WAIT_S}, innodb_lock_wait_timeout = {LOCK_WAIT_S}",
    ),
    # A writer that waits for SQLite's readers keeps new ones out, and fails those that go on to
    # write. So a statement fails at once, and `Connection` retries it.
    "sqlite": ("PRAGMA busy_timeout = 0", "PRAGMA read_uncommitted = 0"),
}
_TRANSACTION_SETTINGS: Final = _set_config(is_local=True)


class _Notifications(NamedTuple):
    """Replaces the list to which psycopg2 appends its notifications."""

    append: Callable[[object], object]


class Session:
    """One `Link`, from `open` until `close`. Close it after a failure."""

    _link: Link

    def __init__(self, database: Database) -> None:
        self.socket: int | None = None
        """The socket of a listening driver that reads notifications only during a statement."""
        self._database = database
        self._is_connected = False
        self._library = ""
        """The driver's package, if it is one of `_LIBRARIES`."""
        self._is_exclusive = False
        self._schema = ""
        self._threads = Threads()
        self._in_use = threading.Lock()
        """Makes `close` wait for a statement that its caller has abandoned."""

    async def open(self) -> None:
        """Connect, and find the table."""
        await self._run(self._open)

    def _open(self) -> None:
        dialect = self._database.dialect
        self._link = self._database.connect()
        self._is_connected = True
        self._library = _library_of(self._link.driver)
        self._is_exclusive = bool(self._library) and (dialect != "postgresql" or self._is_direct())
        if self._is_exclusive:
            for statement in _SESSION_SETTINGS[dialect]:
                self._link.execute(statement, ())
        elif self._library == "psycopg":
            self._link.driver.prepare_threshold = None
        elif not self._library:  # A pool may have lent a connection to a server that has gone.
            self._link.execute("SELECT 1", ())
        self._schema = find_schema(
            self._database,
            lambda *query: self._execute(*query).rows,
            "new" if self._is_exclusive else "pooled",
        )

    def _is_direct(self) -> bool:
        """Return False behind a pooler such as PgBouncer, which reports a process id of its own."""
        driver = self._link.driver
        sql = "SELECT pg_backend_pid()"
        if self._library == "asyncpg":
            return bool(self._execute(sql, ()).rows[0][0] == driver.get_server_pid())
        return bool(self._link.execute(sql, ()).rows[0][0] == driver.info.backend_pid)

    async def execute(self, sql: str, parameters: Sequence[Any]) -> Response:
        """Execute a statement in the form that `Database.render` takes."""
        text = self._database.render(sql, self._schema)
        return await self._run(lambda: self._execute(text, parameters))

    def _execute(self, sql: str, parameters: Sequence[Any]) -> Response:
        dialect = self._database.dialect
        if dialect == "postgresql" and not self._is_exclusive:
            return self._in_transaction(sql, parameters)
        if dialect == "mysql" and not self._is_exclusive:
            self._link.execute(f"SET {_MYSQL_ISOLATION}", ())  # This applies to one transaction.
        if dialect == "sqlite" and self._is_exclusive and not sql.startswith("SELECT"):
            # This fails before it has held a lock for long, whereas a write finds out about
            # readers only when it commits.
            self._link.call(lambda driver: driver.executescript("BEGIN EXCLUSIVE; COMMIT"))
        return self._link.execute(sql, parameters)

    def _in_transaction(self, sql: str, parameters: Sequence[Any]) -> Response:
        link = self._link
        if self._library == "asyncpg":
            response: Response = link.call(lambda driver: _unprepared(driver, sql, parameters))
            return response
        link.execute(_BEGIN, ())
        try:
            link.execute(_TRANSACTION_SETTINGS, ())
            response = link.execute(sql, parameters)
        except Exception:
            with suppress(Exception):  # The connection may be broken.
                link.execute("ROLLBACK", ())
            raise
        link.execute("COMMIT", ())
        return response

    async def listen(self, on_notification: Callable[[], None]) -> bool:
        """Subscribe to PostgreSQL's notifications. Return False if this session cannot get them."""
        if not self._is_exclusive:
            return False
        driver = self._link.driver
        loop = asyncio.get_running_loop()

        def notify(*_: Any) -> None:
            with suppress(RuntimeError):  # The loop has closed.
                loop.call_soon_threadsafe(on_notification)

        if self._library == "asyncpg":  # It reads its socket all the time.
            await driver.add_listener(CHANNEL, notify)
            driver.add_termination_listener(notify)
            return True
        if self._library == "psycopg":
            driver.add_notify_handler(notify)
        else:
            driver.notifies = _Notifications(notify)
        await self.execute(f"LISTEN {CHANNEL}", ())
        self.socket = driver.fileno()
        return True

    async def close(self) -> None:
        """Disconnect, after any statement that still runs in a thread."""
        try:
            with suppress(Exception):  # The connection may be broken.
                await self._run(self._close_link)
        finally:
            self._threads.close()

    def _close_link(self) -> None:
        if self._is_connected:
            self._link.close()

    async def _run[T](self, function: Callable[[], T]) -> T:
        def exclusively() -> T:
            with self._in_use:
                return function()

        on_loop = self._database.on_loop
        result: T = await (on_loop(function) if on_loop else self._threads.run(exclusively))
        return result


def _library_of(driver: Any) -> str:
    """Return the driver's package, or "" if it is unknown, or a pool has replaced its `close`."""
    owners = [kind for kind in type(driver).__mro__ if "close" in vars(kind)]
    package = owners[0].__module__.partition(".")[0] if owners else ""
    return package if package in _LIBRARIES else ""


async def _unprepared(driver: Any, sql: str, parameters: Sequence[Any]) -> Response:
    """Execute a statement with asyncpg, which would otherwise leave it prepared in the session."""
    await driver.execute(f"{_BEGIN}; {_TRANSACTION_SETTINGS}")
    try:
        statement = await driver.prepare(sql, name="")
        rows = await statement.fetch(*parameters)
    except Exception:
        with suppress(Exception):  # The connection may be broken.
            await driver.execute("ROLLBACK")
        raise
    await driver.execute("COMMIT")
    return Response(rows, int(statement.get_statusmsg().rpartition(" ")[2]))
