"""The outbox's own connection to the database, for the relay and for lookups.

It never comes from the application's pool. A request that holds the pool's last connection can thus
still look up a task, and a forked process shares no socket with its parent.

After a failover, the old server's connections stay silent, and so do those that were opened in
between. A driver can take long to give them up. Each step therefore runs in a task of its own, and
a step that is overdue is repeated on a new session.
"""

import asyncio
from collections.abc import Callable, Collection, Coroutine, Sequence
from typing import Any, Final

from dss.base.backoff import Backoff
from dss.base.errors import DssError
from dss.base.redaction import redact
from dss.client.clock import clock_s
from dss.client.worker.outbox.database import Database, DatabaseError, Response
from dss.client.worker.outbox.session import Session

STATEMENT_S: Final = 30.0
"""The default time limit of a statement, with all its attempts."""
OVERDUE_S: Final = 4.0
"""After this time, a statement is repeated on a new session, and an attempt to connect is joined by
another. A statement on a new session gets all the remaining time, so a slow database still works.
"""
CLOSE_S: Final = 1.0
HUNG_SESSIONS_MAX: Final = 150
HUNG_RETRY_S: Final = 60.0
"""While the driver has not given up that many sessions, a new one is opened only this often. Each
has a socket and up to two threads.
"""
TICK_S: Final = 0.25
"""The most that one iteration of the event loop counts towards a time limit."""
LOCKED_BACKOFF: Final = Backoff(0.002, 0.05, jitter=True)
"""The intervals while the application has locked an SQLite database."""

_SQLITE_LOCKED: Final = (5, 6)
"""The result codes SQLITE_BUSY and SQLITE_LOCKED."""
_SILENT: Final = "the database does not respond"


class Connection:
    """Executes idempotent statements one at a time, and reconnects after a failure.

    Args:
        timeout_s: for how long a caller waits while the database completes no statement.
        idle_s: disconnect after this long without a statement.

    Attributes:
        is_listening: True while the database notifies this connection of new rows.
    """

    def __init__(
        self, database: Database, timeout_s: float = STATEMENT_S, idle_s: float | None = None
    ) -> None:
        self.database = database
        self.is_listening = False
        self._timeout_s = timeout_s
        self._idle_s = idle_s
        self._idle_timer: asyncio.TimerHandle | None = None
        self._watched_socket: int | None = None
        self._session: Session | None = None
        self._closing: set[asyncio.Task[None]] = set()
        """The tasks that close earlier sessions."""
        self._opened_s = 0.0
        self._has_tried_listening = False
        self._on_notification: Callable[[], None] = lambda: None
        self._turn = asyncio.Lock()
        self._waited_s = 0.0
        """The clock of all time limits. It counts only the time spent waiting for the database."""
        self._succeeded_s = 0.0
        self._failure = _SILENT

    async def execute(self, sql: str, parameters: Sequence[Any] = ()) -> Response:
        """Execute a statement in the form that `Database.render` takes, or raise DatabaseError."""
        return await self._use(lambda session: session.execute(sql, parameters))

    async def _use[T](self, work: Callable[[Session], Coroutine[Any, Any, T]]) -> T:
        arrived_s = self._waited_s
        async with self._turn:
            # A burst takes as long as it needs. But if the database has failed throughout a
            # caller's wait, the caller gets that error instead of waiting once more.
            deadline_s = max(arrived_s, self._succeeded_s) + self._timeout_s
            locked_count = 0
            while self._waited_s < deadline_s:
                is_reused = self._session is not None
                is_late = deadline_s - self._waited_s < self._timeout_s / 2
                try:
                    return await self._attempt(work, deadline_s)
                except Exception as error:
                    # An attempt that the deadline has cut short must not hide the earlier cause.
                    if not (is_late and isinstance(error, TimeoutError)):
                        self._failure = _describe(error)
                    if _is_locked(error):
                        delay_s = LOCKED_BACKOFF.delay_s(locked_count)
                        locked_count += 1
                        await asyncio.sleep(delay_s)
                        self._waited_s += delay_s
                    elif not is_reused:  # Otherwise, only that session may have been lost.
                        break
        raise DatabaseError(f"the outbox cannot use table {self.database.table}: {self._failure}")

    async def _attempt[T](
        self, work: Callable[[Session], Coroutine[Any, Any, T]], deadline_s: float
    ) -> T:
        self._stop_idling()
        if self._session is None:
            self._session = await self._open(deadline_s)
        else:
            deadline_s = min(deadline_s, self._waited_s + OVERDUE_S)
        task = asyncio.create_task(work(self._session), name="dss-outbox-statement")
        try:
            if not await self._wait([task], deadline_s):
                raise TimeoutError
            result = task.result()
        except BaseException as error:
            if not _is_locked(error):
                self._disconnect(task)
            raise
        finally:
            if self._idle_s is not None and self._session is not None:
                loop = asyncio.get_running_loop()
                self._idle_timer = loop.call_later(self._idle_s, self._disconnect)
        self._succeeded_s = self._waited_s
        self._failure = _SILENT
        return result

    async def _open(self, deadline_s: float) -> Session:
        """Return the first session that opens. An overdue attempt continues, as it may be slow."""
        attempts: dict[asyncio.Task[None], Session] = {}
        try:
            while self._waited_s < deadline_s:
                if self._may_open():
                    self._opened_s = clock_s()
                    session = Session(self.database)
                    attempts[asyncio.create_task(session.open(), name="dss-outbox-open")] = session
                elif not attempts:
                    raise DatabaseError(
                        f"the driver has not given up {len(self._closing)} silent connections, so "
                        f"a new one is tried every {HUNG_RETRY_S:g} s. Set a connect timeout"
                    )
                for task in await self._wait(attempts, min(deadline_s, self._waited_s + OVERDUE_S)):
                    task.result()
                    return attempts.pop(task)
            raise TimeoutError
        finally:
            for task, session in attempts.items():
                self._discard(session, task)

    def _may_open(self) -> bool:
        return len(self._closing) < HUNG_SESSIONS_MAX or clock_s() >= self._opened_s + HUNG_RETRY_S

    async def _wait[T](
        self, tasks: Collection[asyncio.Task[T]], deadline_s: float
    ) -> set[asyncio.Task[T]]:
        """Return the first tasks that end, or none at the deadline."""
        done: set[asyncio.Task[T]] = set()
        while not done and self._waited_s < deadline_s:
            started_s = clock_s()
            done, _ = await asyncio.wait(
                tasks,
                timeout=min(TICK_S, deadline_s - self._waited_s),
                return_when=asyncio.FIRST_COMPLETED,
            )
            # A busy event loop is not the database's fault.
            self._waited_s += min(TICK_S, clock_s() - started_s)
        return done

    async def close(self) -> None:
        """Disconnect. Stop the connection's users first. The next statement connects again."""
        self._disconnect()
        if self._closing:
            await asyncio.wait(self._closing, timeout=CLOSE_S)

    def _disconnect(self, statement: asyncio.Task[Any] | None = None) -> None:
        self._stop_idling()
        session, self._session = self._session, None
        self.is_listening = self._has_tried_listening = False
        if session is not None:
            self._discard(session, statement)

    def _discard(self, session: Session, step: asyncio.Task[Any] | None) -> None:
        async def close() -> None:
            if step is not None:
                # A driver that is cancelled while it connects may leave its socket open.
                await asyncio.wait([step], timeout=CLOSE_S / 2)
                step.cancel()
                await asyncio.gather(step, return_exceptions=True)
            await session.close()

        task = asyncio.create_task(close(), name="dss-outbox-close")
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

    def _stop_idling(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if self._watched_socket is not None:
            asyncio.get_running_loop().remove_reader(self._watched_socket)
            self._watched_socket = None

    # --- notifications ----------------------------------------------------------------------

    async def listen(self, on_notification: Callable[[], None]) -> None:
        """Subscribe to the notifications of new rows, if the database and its driver can."""
        if not self._has_tried_listening and self.database.dialect == "postgresql":
            self._on_notification = on_notification
            self.is_listening = await self._use(lambda session: session.listen(on_notification))
            self._has_tried_listening = True
            self.watch_socket()

    def watch_socket(self) -> None:
        """Report data that arrives before the next statement as a notification."""
        session = self._session
        if session is not None and session.socket is not None and not self._turn.locked():
            try:
                asyncio.get_running_loop().add_reader(session.socket, self._on_readable)
                self._watched_socket = session.socket
            except NotImplementedError:  # Windows
                self.is_listening = False

    def _on_readable(self) -> None:
        self._stop_idling()
        self._on_notification()


def _cause_of(error: BaseException) -> BaseException:
    """Return the driver's own error, which SQLAlchemy and Django wrap."""
    if error.__cause__ is not None and hasattr(error.__cause__, "sqlite_errorcode"):
        return error.__cause__
    return getattr(error, "orig", None) or error


def _is_locked(error: BaseException) -> bool:
    primary_code = getattr(_cause_of(error), "sqlite_errorcode", 0) & 0xFF
    return primary_code in _SQLITE_LOCKED


def _describe(error: Exception) -> str:
    """Quote only the first line of a driver's error. Others may have a task's arguments."""
    if isinstance(error, TimeoutError):
        return _SILENT
    if isinstance(error, DssError):
        return error.message
    cause = _cause_of(error)
    return redact(f"{type(cause).__name__}: {cause}".partition("\n")[0][:500])
