"""`Outbox`: sends tasks in the transactions of one of Django's databases."""

import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any, Final

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, transaction

from dss.base.errors import Invalid
from dss.client.checks import Duration
from dss.client.worker.base import WorkerBase
from dss.client.worker.outbox.base import KEEP_S, UNCOMMITTED, OutboxBase, check_task
from dss.client.worker.outbox.database import Database, Response, Rows, location_of
from dss.client.worker.outbox.notifications import NOTIFY
from dss.client.worker.outbox.rows import NewRow, Row
from dss.client.worker.outbox.signal_rows import is_signal
from dss.client.worker.outbox.table import ANY_PENDING, ROW_BY_ID
from dss.client.worker.prepared_calls import PreparedCall
from dss.client.worker.sending import SendableTask
from dss.client.worker.workflows.workflow import WorkflowBase

APP: Final = "dss.django.outbox"
TABLE: Final = "dss_outbox"


class _Link:
    """A connection with the settings of a database, which no thread or pool of Django knows."""

    def __init__(self, alias: str) -> None:
        wrapper = self._wrapper = connections.create_connection(alias)
        settings = wrapper.settings_dict
        options = {name: value for name, value in settings["OPTIONS"].items() if name != "pool"}
        wrapper.settings_dict = settings | {"OPTIONS": options, "AUTOCOMMIT": True}
        wrapper.inc_thread_sharing()
        wrapper.connect()

    @property
    def driver(self) -> Any:
        return self._wrapper.connection

    def execute(self, sql: str, parameters: Sequence[Any], /) -> Response:
        self._wrapper.queries_log.clear()  # With DEBUG, it would grow to 9,000 statements.
        with self._wrapper.cursor() as cursor:
            cursor.execute(sql, parameters)
            if cursor.description is None:
                return Response((), cursor.rowcount)
            return Response(cursor.fetchall(), 0)

    def call(self, function: Callable[[Any], Any], /) -> Any:
        return function(self.driver)

    def close(self) -> None:
        self._wrapper._close()  # `close` would leave a connection to an in-memory database open.


class Outbox(OutboxBase):
    """Sends a worker's tasks in Django's transactions. Only committed tasks are delivered.

    The worker relays the committed tasks while it runs, so create the outbox in the worker's
    module.

    Args:
        worker: the asyncio or blocking `Worker` whose tasks are sent.
        using: the alias of a PostgreSQL, MySQL or SQLite database.
        keep: seconds for which a relayed row stays in the table, after its task has become due and
            in addition to the task's `result_ttl`. Lookups of the task's id use the row.
        schema: the schema that has the table, which on MySQL is a database. By default, it is
            [the default one](outbox.md#choosing-the-table).

    Example:
        from dss.client import Worker

        worker = Worker(client)
        resize = worker.task("resize")(print)
        outbox = Outbox(worker)


        def upload(path: str) -> str:
            return outbox.send(resize, path)
    """

    _schema_setting = "pass schema= to the Outbox"

    def __init__(
        self,
        worker: WorkerBase[Any],
        *,
        using: str = DEFAULT_DB_ALIAS,
        keep: Duration = KEEP_S,
        schema: str | None = None,
    ) -> None:
        self._alias = using
        super().__init__(worker, keep, schema)

    def send[**P](self, task: SendableTask[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> str:
        """Write a call of `task` in the current transaction, and return the task's id.

        Outside a transaction, the call is committed at once. The send does not contact DSS. Like
        the ORM, it blocks. For options, pass `task.with_options(…)`.

        Raises:
            Invalid: the arguments or options are invalid, or the transaction may not reach the
                relay's table. Nothing has been written.
        """
        check_task(task)
        return self.send_many([task.prepare(*args, **kwargs)])[0]

    def send_many(self, calls: Iterable[PreparedCall]) -> list[str]:
        """Do as `send` for the results of `Task.prepare`, and return their ids in order."""
        rows = self._rows(calls)
        self._insert(rows)
        return [row.id for row in rows]

    def signal(
        self,
        workflow: WorkflowBase[..., Any],
        run_id: str,
        name: str,
        value: Any = None,
        *,
        dedup_id: str | None = None,
    ) -> str:
        """Write a `Workflow.signal` in the current transaction, and return the id of its row.

        The run may still be in the outbox.

        Raises:
            Invalid: as for `send`. Nothing has been written.
        """
        row = self._signal_row(workflow, run_id, name, value, dedup_id)
        self._insert([row])
        return row.id

    def _insert(self, rows: Sequence[NewRow]) -> None:
        database, wrapper = self._database(), connections[self._alias]
        # After a failure, the caller's transaction must not commit without its task.
        with transaction.atomic(self._alias, savepoint=False):
            if _location(wrapper.settings_dict) != database.location:
                raise Invalid(
                    f"the connection {self._alias!r} has been switched to another database than "
                    "that of DATABASES, where the outbox is relayed. Give each database an alias "
                    "and an outbox of its own"
                )
            self._write(database, rows, self._execute_here)
            if rows and database.dialect == "postgresql" and self._needs_callback(wrapper):
                wrapper.on_commit(self._notify)

    def _needs_callback(self, wrapper: Any) -> bool:
        """Return False if a transaction already notifies the relay, or never commits."""
        is_registered = any(callback == self._notify for _, callback, _ in wrapper.run_on_commit)
        return not (is_registered or _is_test_transaction(wrapper))

    def _notify(self) -> None:
        if self._notifications.allows():
            driver = connections[self._alias].connection
            # The application's transaction has committed, so it must not see a failure.
            with suppress(Exception), closing(driver.cursor()) as cursor:
                cursor.execute(NOTIFY)

    def _execute_here(self, sql: str, parameters: Sequence[Any]) -> Rows:
        """Execute a statement in this thread's transaction."""
        with connections[self._alias].cursor() as cursor:
            cursor.execute(sql, parameters)
            return () if cursor.description is None else cursor.fetchall()

    def _database(self) -> Database:
        if not apps.is_installed(APP):
            raise ImproperlyConfigured(
                f'an outbox needs its table: add "{APP}" to INSTALLED_APPS, and run '
                "`manage.py migrate`"
            )
        vendor = connections[self._alias].vendor
        if vendor not in ("postgresql", "mysql", "sqlite"):
            raise Invalid(f"an outbox needs PostgreSQL, MySQL or SQLite, not {vendor}")
        settings = connections.settings[self._alias]
        location = _location(settings)
        return Database(
            dialect=vendor,
            paramstyle="format",
            table=TABLE,
            schema=self._schema,
            default_schema=partial(_default_schema, vendor, settings),
            schema_setting=self._schema_setting,
            location=location,
            source=location,
            connect=partial(_Link, self._alias),
        )

    def _visible_row(self, row_id: str) -> Row | None:
        """Return a task's row as this thread sees it, also if it is uncommitted."""
        found = self._execute(self._database(), ROW_BY_ID, [row_id], self._execute_here)
        row = Row.of(found[0]) if found else None
        return None if row is None or is_signal(row) else row

    def _check_committed(self) -> None:
        wrapper = connections[self._alias]
        if not wrapper.in_atomic_block:
            return
        if not self._execute(self._database(), *ANY_PENDING, self._execute_here):
            return
        if _is_test_transaction(wrapper):
            raise Invalid(
                f"{UNCOMMITTED}: use TransactionTestCase, or django_db(transaction=True) in pytest"
            )
        warnings.warn(UNCOMMITTED, RuntimeWarning, stacklevel=5)


def _is_test_transaction(wrapper: Any) -> bool:
    return any(block._from_testcase for block in wrapper.atomic_blocks)


def _location(settings: Mapping[str, Any]) -> str:
    return location_of(settings["HOST"] or "", settings["PORT"], str(settings["NAME"]))


def _default_schema(vendor: str, settings: Mapping[str, Any]) -> str | None:
    options = settings["OPTIONS"]
    if vendor == "postgresql":  # `"$user"` in the search_path stands for this role.
        name = options.get("assume_role")
    elif vendor == "mysql":
        name = options.get("database") or options.get("db") or settings["NAME"]
    else:
        name = "main"
    return str(name) if name else None
