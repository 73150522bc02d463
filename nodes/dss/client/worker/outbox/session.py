"""One session with the database: its settings, its thread, and its notifications."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from dss.client.worker.outbox.database import Database, Link
from dss.client.worker.threads import Threads

CHANNEL: Final = "dss_outbox"
"""The channel of PostgreSQL's notifications about new rows."""

_SETTINGS: Final = {
    # A backlog grows faster than PostgreSQL updates its statistics. With a plan that suited the
    # small table, each batch would read the whole backlog. The cost of a disabled plan must not
    # start the JIT.
    "postgresql": (
        "SELECT set_config(name, 'off', false) FROM pg_settings "
        "WHERE name IN ('enable_seqscan', 'enable_bitmapscan', 'enable_sort', 'jit')",
        "SET lock_timeout = '20s'",
    ),
    "mysql": (
        "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ",
        "SET SESSION lock_wait_timeout = 20, innodb_lock_wait_timeout = 20",
    ),
    "sqlite": ("PRAGMA read_uncommitted = 0",),
}
"""A session must not inherit a setting with which it would read uncommitted rows. And while a
migration locks the table, the server must end a statement before the outbox abandons it.
"""


class _Notifications(NamedTuple):
    """Replaces the list to which psycopg2 appends its notifications."""

    append: Callable[[object], object]


class Session:
    """One `Link`, from its first use until it is closed.

    Args:
        in_transactions: put each of asyncpg's statements in a transaction. It prepares and executes
            a statement in two requests, between which a pooler may change the server's session.
    """

    def __init__(self, database: Database, *, in_transactions: bool) -> None:
        self.socket: int | None = None
        """The socket of a listening driver that reads notifications only during a statement."""
        self._database = database
        self._in_transactions = in_transactions
        self._link: Link | None = None
        self._library = ""
        """The PostgreSQL driver's package, if it is one that can listen."""
        self._is_exclusive = False
        """True if no other client shares the server's session."""
        self._is_set_up = False
        self._threads = Threads()
        self._in_use = threading.Lock()
        """Makes `close` wait for a statement that its caller has abandoned."""

    async def call[T](self, function: Callable[[Link], T]) -> T:
        """Call a function that uses the link. After a failure, close the session."""
        link = self._link or await self._run(self._connect)
        in_transaction = self._in_transactions and self._library == "asyncpg"
        if in_transaction:
            await link.driver.execute("BEGIN")
        result = await self._run(lambda: function(self._set_up(link)))
        if in_transaction:
            await link.driver.execute("COMMIT")
        return result

    def _connect(self) -> Link:
        self._link = self._database.connect()
        packages = [kind.__module__.partition(".")[0] for kind in type(self._link.driver).__mro__]
        self._library = next(filter(("asyncpg", "psycopg", "psycopg2").__contains__, packages), "")
        return self._link

    def _set_up(self, link: Link) -> Link:
        if not self._is_set_up:
            self._is_set_up = True
            self._is_exclusive = self._database.dialect != "postgresql" or self._is_direct(link)
            for statement in _SETTINGS[self._database.dialect] if self._is_exclusive else ():
                link.execute(statement, ())
        return link

    def _is_direct(self, link: Link) -> bool:
        """Return False behind a pooler such as PgBouncer, which reports a process id of its own."""
        if not self._library:
            return False
        driver = link.driver
        reported = (
            driver.get_server_pid() if self._library == "asyncpg" else driver.info.backend_pid
        )
        return bool(link.execute("SELECT pg_backend_pid()", ()).rows[0][0] == reported)

    async def listen(self, on_notification: Callable[[], None]) -> bool:
        """Subscribe to PostgreSQL's notifications. Return False if this session cannot get them."""
        driver = await self.call(lambda link: link.driver)
        if not self._is_exclusive:
            return False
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
        await self.call(lambda link: link.execute(f"LISTEN {CHANNEL}", ()))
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
        if self._link is not None:
            self._link.close()

    async def _run[T](self, function: Callable[[], T]) -> T:
        def exclusively() -> T:
            with self._in_use:
                return function()

        on_loop = self._database.on_loop
        result: T = await (on_loop(function) if on_loop else self._threads.run(exclusively))
        return result
