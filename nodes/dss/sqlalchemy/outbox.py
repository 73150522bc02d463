"""`Outbox`: sends tasks in the transactions of SQLAlchemy's sessions and connections."""

import warnings
import weakref
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any, overload

from sqlalchemy import Connection, Engine, Table, Transaction
from sqlalchemy.orm import Session, scoped_session

# Importing these needs greenlet.
lazy from sqlalchemy.ext.asyncio import (
    AsyncConnection,
    AsyncEngine,
    AsyncSession,
    async_scoped_session,
)

from dss.base.errors import Invalid
from dss.client.checks import Duration
from dss.client.worker.base import WorkerBase
from dss.client.worker.outbox.base import KEEP_S, UNCOMMITTED, OutboxBase, check_task
from dss.client.worker.outbox.database import Database, Rows
from dss.client.worker.outbox.rows import NewRow
from dss.client.worker.prepared_calls import PreparedCall
from dss.client.worker.sending import SendableTask
from dss.client.worker.workflows.workflow import WorkflowBase
from dss.sqlalchemy.binds import connection_for
from dss.sqlalchemy.databases import database_of
from dss.sqlalchemy.links import note_lender
from dss.sqlalchemy.notifications import notify_after_commit
from dss.sqlalchemy.unawaited import UnawaitedSends

type Blocking = Session | scoped_session[Any] | Connection
type Asynchronous = AsyncSession | async_scoped_session[Any] | AsyncConnection


class Outbox(OutboxBase):
    """Sends a worker's tasks in database transactions. Only committed tasks are delivered.

    The worker relays the committed tasks while it runs, so create the outbox in the worker's
    module.

    Args:
        worker: the asyncio or blocking `Worker` whose tasks are sent.
        engine: an `Engine` or `AsyncEngine` for PostgreSQL, MySQL or SQLite. It can be set or
            replaced later, as `outbox.engine`, while the worker is not running.
        table: the result of `outbox_table`.
        keep: seconds for which a relayed row stays in the table, after its task has become due and
            in addition to the task's `result_ttl`. Lookups of the task's id use the row.
        schema: the schema that has the table, which on MySQL is a database. By default, it is the
            table's own, or else [the default one](outbox.md#choosing-the-table).
        other_engines: engines that reach the same table by another address or user, such as
            through a pooler. Their transactions may send too. It can be set later, like `engine`.

    Example:
        from sqlalchemy import MetaData, create_engine

        from dss.client import Worker

        worker = Worker(client)
        resize = worker.task("resize")(print)
        engine = create_engine("sqlite:///shop.db")
        metadata = MetaData()
        outbox = Outbox(worker, engine, outbox_table(metadata))
        metadata.create_all(engine)
        with engine.begin() as connection:
            task_id = outbox.send(connection, resize, "a.png")
        engine.dispose()
    """

    def __init__(
        self,
        worker: WorkerBase[Any],
        engine: Engine | AsyncEngine | None,
        table: Table,
        *,
        keep: Duration = KEEP_S,
        schema: str | None = None,
        other_engines: Sequence[Engine | AsyncEngine] = (),
    ) -> None:
        if not (isinstance(table, Table) and "keep_ms" in table.columns):
            raise Invalid(f"table is the result of outbox_table(metadata), not {table!r:.60}")
        self.engine = engine
        self.other_engines = other_engines
        self._table = table
        self._unawaited = UnawaitedSends()
        self._last_transaction: Callable[[], Transaction | None] = lambda: None
        if engine is not None:
            self._engine()
        self._other_engines()
        super().__init__(worker, keep, schema)

    @overload
    def send[**P](
        self, session: Blocking, task: SendableTask[P, Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> str: ...

    @overload
    def send[**P](
        self,
        session: Asynchronous,
        task: SendableTask[P, Any],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Coroutine[Any, Any, str]: ...

    def send(self, session: Any, task: SendableTask[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Write a call of `task` in the current transaction, and return the task's id.

        With an `AsyncSession` or `AsyncConnection`, await the result, or the commit fails. The send
        does not contact DSS, and does not commit. For options, pass `task.with_options(…)`.

        Raises:
            Invalid: the arguments or options are invalid, or the transaction may not reach the
                relay's table. Nothing has been written.
        """
        check_task(task)
        rows = self._rows([task.prepare(*args, **kwargs)])
        return self._insert_in(session, rows, lambda: rows[0].id)

    @overload
    def send_many(self, session: Blocking, calls: Iterable[PreparedCall]) -> list[str]: ...

    @overload
    def send_many(
        self, session: Asynchronous, calls: Iterable[PreparedCall]
    ) -> Coroutine[Any, Any, list[str]]: ...

    def send_many(self, session: Any, calls: Iterable[PreparedCall]) -> Any:
        """Do as `send` for the results of `Task.prepare`, and return their ids in order."""
        rows = self._rows(calls)
        return self._insert_in(session, rows, lambda: [row.id for row in rows])

    @overload
    def signal(
        self,
        session: Blocking,
        workflow: WorkflowBase[..., Any],
        run_id: str,
        name: str,
        value: Any = None,
        *,
        dedup_id: str | None = None,
    ) -> str: ...

    @overload
    def signal(
        self,
        session: Asynchronous,
        workflow: WorkflowBase[..., Any],
        run_id: str,
        name: str,
        value: Any = None,
        *,
        dedup_id: str | None = None,
    ) -> Coroutine[Any, Any, str]: ...

    def signal(
        self,
        session: Any,
        workflow: WorkflowBase[..., Any],
        run_id: str,
        name: str,
        value: Any = None,
        *,
        dedup_id: str | None = None,
    ) -> Any:
        """Write a `Workflow.signal` in the current transaction, and return the id of its row.

        The run may still be in the outbox. Await the result as for `send`.

        Raises:
            Invalid: as for `send`. Nothing has been written.
        """
        row = self._signal_row(workflow, run_id, name, value, dedup_id)
        return self._insert_in(session, [row], lambda: row.id)

    def _insert_in[T](self, session: Any, rows: list[NewRow], result: Callable[[], T]) -> Any:
        def insert(blocking: Blocking) -> T:
            self._insert(blocking, rows)
            return result()

        if isinstance(session, Session | scoped_session | Connection):
            return insert(session)
        if hasattr(session, "registry") and callable(session):  # an async_scoped_session
            session = session()
        if hasattr(session, "run_sync"):
            return self._unawaited.expect(session, insert)
        raise Invalid(
            "an outbox sends in the transaction of a Session or Connection, blocking or asyncio, "
            f"which comes first; not {type(session).__name__}"
        )

    def _insert(self, session: Blocking, rows: list[NewRow]) -> None:
        def execute(sql: str, parameters: Sequence[Any]) -> Rows:
            result = connection.exec_driver_sql(sql, tuple(parameters))
            return result.all() if result.returns_rows else ()

        database = self._database()
        connection = connection_for(session, self._table, self._engine(), self._other_engines())
        note_lender(connection)
        database = database._replace(paramstyle=connection.dialect.paramstyle)
        self._write(database, rows, execute)
        if rows and database.dialect == "postgresql":
            notify_after_commit(connection, self._notifications)
        if (transaction := connection.get_transaction()) is not None:
            self._last_transaction = weakref.ref(transaction)

    def _check_committed(self) -> None:
        if (transaction := self._last_transaction()) is not None and transaction.is_active:
            warnings.warn(UNCOMMITTED, RuntimeWarning, stacklevel=5)

    def _engine(self) -> Engine:
        engine = getattr(self.engine, "sync_engine", self.engine)
        if not isinstance(engine, Engine):
            raise Invalid(
                f"an outbox needs an Engine or AsyncEngine, not {type(engine).__name__}: set "
                "outbox.engine before the first send, and before the worker starts"
            )
        return engine

    def _other_engines(self) -> list[Engine]:
        if isinstance(self.other_engines, Sequence):
            engines: list[Any] = [
                getattr(other, "sync_engine", other) for other in self.other_engines
            ]
            if all(isinstance(engine, Engine) for engine in engines):
                return engines
        raise Invalid("other_engines is a list of Engine or AsyncEngine objects")

    def _database(self) -> Database:
        return database_of(self._engine(), self._table, self._schema)
