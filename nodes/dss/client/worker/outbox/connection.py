"""The outbox's own connection to the database, for the relay and for lookups.

It never comes from the application's pool. A request that holds the pool's last connection can thus
still look up a task, and a forked process shares no socket with its parent.

A driver can take long to give up a statement, or to disconnect from a frozen server. Both therefore
run in tasks of their own, for which a caller waits only for a limited time.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final

from dss.base.redaction import redact
from dss.client.clock import clock_s
from dss.client.worker.outbox.database import Database, DatabaseError, Response
from dss.client.worker.outbox.session import Session

STATEMENT_S: Final = 30.0
"""After this time, a session counts as lost."""
CLOSE_S: Final = 1.0
HUNG_SESSIONS_MAX: Final = 2
HUNG_SESSION_S: Final = 300.0
"""While that many sessions have not closed for up to this long, no further one is opened."""
_UNKNOWN_STATEMENT: Final = "26000"
"""PostgreSQL's error code for a prepared statement that the session does not have."""


class Connection:
    """Executes idempotent statements one at a time, and reconnects after a failure.

    Args:
        timeout_s: the time limit of a statement, including its wait for earlier ones.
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
        self._closing: dict[asyncio.Task[None], float] = {}
        """The tasks that close earlier sessions, with their start times."""
        self._has_tried_listening = False
        self._loses_statements = False
        """True once a prepared statement has vanished, as it does behind some poolers."""
        self._on_notification: Callable[[], None] = lambda: None
        self._turn = asyncio.Lock()

    async def execute(self, sql: str, parameters: Sequence[Any] = ()) -> Response:
        """Execute a statement, or raise DatabaseError."""
        return await self._use(
            lambda session: session.call(lambda link: link.execute(sql, parameters))
        )

    async def _use[T](self, work: Callable[[Session], Coroutine[Any, Any, T]]) -> T:
        deadline_s = clock_s() + self._timeout_s
        async with self._turn:  # Each earlier caller has an earlier deadline.
            while True:
                is_reused = self._session is not None
                try:
                    return await self._attempt(work, deadline_s - clock_s())
                except Exception as error:
                    cause = getattr(error, "orig", None) or error
                    is_lost = getattr(cause, "sqlstate", None) == _UNKNOWN_STATEMENT
                    is_newly_lost = is_lost and not self._loses_statements
                    self._loses_statements |= is_lost
                    # The server may have closed an idle connection.
                    if isinstance(error, TimeoutError) or not (is_reused or is_newly_lost):
                        raise DatabaseError(self._describe(cause)) from None

    async def _attempt[T](
        self, work: Callable[[Session], Coroutine[Any, Any, T]], left_s: float
    ) -> T:
        if left_s <= 0:
            raise TimeoutError
        self._stop_idling()
        self._session = self._session or self._new_session()
        task = asyncio.create_task(work(self._session), name="dss-outbox-statement")
        try:
            await asyncio.wait([task], timeout=left_s)
            if not task.done():
                raise TimeoutError
            result = task.result()
        except BaseException:
            self._disconnect(task)
            raise
        if self._idle_s is not None:
            self._idle_timer = asyncio.get_running_loop().call_later(self._idle_s, self._disconnect)
        return result

    def _new_session(self) -> Session:
        ages_s = [clock_s() - started_s for started_s in self._closing.values()]
        if sum(CLOSE_S < age_s < HUNG_SESSION_S for age_s in ages_s) >= HUNG_SESSIONS_MAX:
            raise TimeoutError
        return Session(self.database, in_transactions=self._loses_statements)

    def _describe(self, error: BaseException) -> str:
        """Quote only the first line of a driver's error. Others may have a task's arguments."""
        cause = redact(f"{type(error).__name__}: {error}".partition("\n")[0][:500])
        if isinstance(error, TimeoutError):
            cause = "the database does not respond"
        return f"the outbox cannot use table {self.database.table}: {cause}"

    async def close(self) -> None:
        """Disconnect. Stop the connection's users first. The next statement connects again."""
        self._disconnect()
        if self._closing:
            await asyncio.wait(self._closing, timeout=CLOSE_S)

    def _disconnect(self, statement: asyncio.Task[Any] | None = None) -> None:
        async def close(session: Session) -> None:
            if statement is not None:
                # A driver that is cancelled while it connects may leave its socket open.
                await asyncio.wait([statement], timeout=CLOSE_S / 2)
                statement.cancel()
                await asyncio.gather(statement, return_exceptions=True)
            await session.close()

        self._stop_idling()
        session, self._session = self._session, None
        self.is_listening = self._has_tried_listening = False
        if session is not None:
            task = asyncio.create_task(close(session), name="dss-outbox-close")
            self._closing[task] = clock_s()
            task.add_done_callback(self._closing.pop)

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
