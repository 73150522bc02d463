"""`Outbox`: sends tasks in the transactions of one of Django's databases."""

import warnings
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, Final

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, transaction

from dss.base.errors import Invalid
from dss.client.checks import Duration
from dss.client.worker.base import WorkerBase
from dss.client.worker.outbox.base import KEEP_S, UNCOMMITTED, OutboxBase, check_task
from dss.client.worker.outbox.database import Database, Response, location_of
from dss.client.worker.outbox.rows import PENDING, NewRow, Row
from dss.client.worker.prepared_calls import PreparedCall
from dss.client.worker.sending import SendableTask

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

    Example:
        from dss.client import Worker

        worker = Worker(client)
        resize = worker.task("resize")(print)
        outbox = Outbox(worker)


        def upload(path: str) -> str:
            return outbox.send(resize, path)
    """

    def __init__(
        self, worker: WorkerBase[Any], *, using: str = DEFAULT_DB_ALIAS, keep: Duration = KEEP_S
    ) -> None:
        self._alias = using
        super().__init__(worker, keep)

    def send[**P](self, task: SendableTask[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> str:
        """Write a call of `task` in the current transaction, and return the task's id.

        Outside a transaction, the call is committed at once. The send does not contact DSS. Like
        the ORM, it blocks. For options, pass `task.with_options(…)`.

        Raises:
            Invalid: the arguments or options are invalid. Nothing has been written.
        """
        check_task(task)
        return self.send_many([task.prepare(*args, **kwargs)])[0]

    def send_many(self, calls: Iterable[PreparedCall]) -> list[str]:
        """Do as `send` for the results of `Task.prepare`, and return their ids in order."""
        rows = self._rows(calls)
        self._insert(rows)
        return [row.id for row in rows]

    def _insert(self, rows: Sequence[NewRow]) -> None:
        statements = list(self._statements(self._database(), rows))
        # After a failed insert, the caller's transaction must not commit without its task.
        with (
            transaction.atomic(self._alias, savepoint=False),
            connections[self._alias].cursor() as cursor,
        ):
            for sql, parameters in statements:
                cursor.execute(sql, parameters)

    def _database(self) -> Database:
        if not apps.is_installed(APP):
            raise ImproperlyConfigured(
                f'an outbox needs its table: add "{APP}" to INSTALLED_APPS, and run '
                "`manage.py migrate`"
            )
        wrapper = connections[self._alias]
        if wrapper.vendor not in ("postgresql", "mysql", "sqlite"):
            raise Invalid(f"an outbox needs PostgreSQL, MySQL or SQLite, not {wrapper.vendor}")
        settings = wrapper.settings_dict
        host = settings["HOST"] or ""
        location = location_of(host, settings["PORT"], str(settings["NAME"]))
        connect = partial(_Link, self._alias)
        return Database(wrapper.vendor, "format", TABLE, location, location, connect)

    def _visible_rows(self) -> Any:
        """Return a query for the rows that this thread sees, including its uncommitted ones."""
        return apps.get_model("dss_outbox", "OutboxRow").objects.using(self._alias)

    def _visible_row(self, row_id: str) -> Row | None:
        found = self._visible_rows().filter(id=row_id).values_list(*Row._fields).first()
        return None if found is None else Row.of(found)

    def _check_committed(self) -> None:
        wrapper = connections[self._alias]
        if not (wrapper.in_atomic_block and self._visible_rows().filter(state=PENDING).exists()):
            return
        if any(block._from_testcase for block in wrapper.atomic_blocks):  # It never commits.
            raise Invalid(
                f"{UNCOMMITTED}: use TransactionTestCase, or django_db(transaction=True) in pytest"
            )
        warnings.warn(UNCOMMITTED, RuntimeWarning, stacklevel=5)
