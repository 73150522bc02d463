"""What the outboxes of all integrations share: writing rows, and reading single ones."""

from collections import OrderedDict
from collections.abc import Hashable, Iterable, Sequence
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from dss.base.errors import Invalid
from dss.client.checks import Duration, check_seconds
from dss.client.client import Client
from dss.client.worker.outbox.connection import Connection
from dss.client.worker.outbox.database import Database, Execute, Rows
from dss.client.worker.outbox.notifications import NotificationLimit
from dss.client.worker.outbox.rows import SENT, Call, NewRow, Row, new_id, new_row
from dss.client.worker.outbox.schemas import check_schema, find_schema
from dss.client.worker.outbox.signal_rows import is_signal, new_signal_row, queue_of
from dss.client.worker.outbox.table import Table, insertions
from dss.client.worker.prepared_calls import PreparedCall, listed_calls
from dss.client.worker.task_owner import OwnedTask, TaskOwner

KEEP_S: Final = 86_400.0
KEEP_S_MAX: Final = 3_660 * 86_400
LOOKUP_S: Final = 5.0
LOOKUP_IDLE_S: Final = 2.0
"""The connection for lookups closes soon, because a test runner cannot drop a database in use."""
SENT_ROWS_MAX: Final = 10_000
"""How many relayed rows a process remembers, so that polling a task's status needs no query."""
UNCOMMITTED: Final = (
    "the outbox has tasks in a transaction that is still open, so no worker can see them. A test "
    "must commit, instead of rolling its transaction back"
)


class _Schema(NamedTuple):
    source: Hashable
    name: str


class OutboxBase:
    """The base class of the integrations' `Outbox`. It registers itself with its worker."""

    def __init__(self, worker: TaskOwner, keep: Duration, schema: str | None) -> None:
        if not hasattr(worker, "_outboxes"):
            raise Invalid(f"an Outbox takes a DSS Worker first, not {type(worker).__name__}")
        worker._check_idle()
        self._keep_s = check_seconds("keep", keep) / 1_000
        if self._keep_s > KEEP_S_MAX:
            raise Invalid(f"keep is at most {KEEP_S_MAX:,} seconds, not {self._keep_s:g}")
        check_schema(schema)
        self._schema = schema
        self._worker = worker
        self._tables = WeakKeyDictionary[Client, Table]()
        self._sent_rows = OrderedDict[str, Row]()
        self._found_schema: _Schema | None = None
        self._notifications = NotificationLimit()
        worker._outboxes.append(self)

    def _database(self) -> Database:
        """Describe the database for a connection of the outbox's own. This must not block."""
        raise NotImplementedError

    def _check_committed(self) -> None:
        """Warn, or raise Invalid, if a test runs a worker while its rows are uncommitted."""
        raise NotImplementedError

    # --- sending ----------------------------------------------------------------------------

    def _rows(self, calls: Iterable[PreparedCall]) -> list[NewRow]:
        rows = []
        for prepared in listed_calls(calls):
            task = prepared.task
            self._check_owner(task)
            keep_s = self._keep_s + (task.retry_policy.result_ttl or 0)
            settings = self._worker._options.settings_of(task.queue)
            call = Call(
                task.name, task.queue, prepared.body, task._send_options, task._kind, settings
            )
            rows.append(new_row(new_id(), call, keep_s))
        return rows

    def _signal_row(
        self, workflow: Any, run_id: str, name: str, value: Any, dedup_id: str | None
    ) -> NewRow:
        if not getattr(workflow, "is_workflow", False):
            raise Invalid(
                "an outbox signals a function that @worker.workflow has decorated, followed by "
                f"the run's id, the signal's name and its value; not {workflow!r:.60}"
            )
        self._check_owner(workflow)
        return new_signal_row(workflow, run_id, name, value, dedup_id, self._keep_s)

    def _check_owner(self, task: OwnedTask) -> None:
        if task._default is not self._worker:
            raise Invalid(
                f"task {task.name!r} belongs to another worker: create an Outbox for that "
                "worker too. Both can use the same table"
            )

    def _write(self, database: Database, rows: Sequence[NewRow], execute: Execute) -> None:
        """Insert rows in the caller's transaction."""
        for sql, parameters in insertions(database, rows):
            self._execute(database, sql, parameters, execute)

    def _execute(
        self, database: Database, sql: str, parameters: Sequence[Any], execute: Execute
    ) -> Rows:
        """Execute a statement on the caller's connection, for the table that the relays read."""
        found = self._found_schema
        if found is None or found.source != database.source:
            name = find_schema(database, execute, "application")
            found = self._found_schema = _Schema(database.source, name)
        try:
            return execute(database.render(sql, found.name), parameters)
        except Exception:
            self._found_schema = None  # A migration may have moved the table.
            raise

    # --- lookups ----------------------------------------------------------------------------

    def _table_for(self, client: Client) -> Table:
        """Return the table for lookups. Its connection is closed with the client."""
        database, table = self._database(), self._tables.get(client)
        if table is None:
            client._stack.push_async_callback(lambda: self._tables.pop(client).connection.close())
        if table is None or table.connection.database.source != database.source:
            table = self._tables[client] = Table(Connection(database, LOOKUP_S, LOOKUP_IDLE_S))
        return table

    async def _row(self, row_id: str, client: Client) -> Row | None:
        if (row := self._sent_rows.get(row_id)) is not None:
            return row
        row = await self._table_for(client).get(row_id)
        if row is not None and is_signal(row):  # It has no message, and its id is not its run's.
            row = row._replace(queue=queue_of(row), message_id=None)
        if row is not None and row.state == SENT:
            self._sent_rows[row_id] = row._replace(message=None)
            if len(self._sent_rows) > SENT_ROWS_MAX:
                self._sent_rows.popitem(last=False)
        return row


def check_task(task: object) -> None:
    """Raise Invalid unless an argument of `Outbox.send` is a task."""
    if not hasattr(task, "retry_policy"):
        raise Invalid(
            "an outbox sends a function that @worker.task has decorated, followed by its "
            f"arguments; not {task!r:.60}"
        )
