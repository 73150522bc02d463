"""The work for one batch does not grow with the backlog, even if the statistics are outdated."""

from uuid import uuid4

import pytest
import sqlalchemy as sa
from outbox_lab import SqlAlchemySender, create_tables, engine_for, query
from outbox_lab import table as outbox_rows

from dss.client import Worker
from dss.client.worker.outbox.connection import Connection
from dss.client.worker.outbox.reader import Reader
from dss.client.worker.outbox.rows import EXPIRED
from dss.client.worker.outbox.table import BATCH_ROWS, COUNT_ROWS_MAX, Table
from dss.sqlalchemy import Outbox
from helpers.waiting import run

pytestmark = pytest.mark.slow

ROWS_READ = (
    "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'dss_outbox'"
)


def add_rows(url, state, first, count, message_bytes=10):
    query(
        url,
        "INSERT INTO dss_outbox (id, queue, state, created_ms, due_ms, keep_ms, message) "
        f"SELECT n, 'tasks', '{state}', 0, 0, 0, repeat('x', {message_bytes})::bytea "
        f"FROM generate_series({first}, {first + count - 1}) AS n",
    )


async def read(table, rows):
    assert await Reader(table).due([])


async def mark_sent(table, rows):
    assert await table.mark_sent(dict.fromkeys(rows, "1")) == len(rows)


async def mark_expired(table, rows):
    assert await table.mark_ended(rows, EXPIRED) == len(rows)


async def mark_refused(table, rows):
    assert await table.mark_refused(rows, "too large", 1) == len(rows)


async def find_deferred(table, rows):
    assert await table.mark_deferred(rows) == len(rows)
    assert await table.first_deferred(rows) == {}


async def get_many(table, rows):
    assert len(await table.get_many([row.id for row in rows])) == len(rows)


@pytest.mark.parametrize("driver", ["postgresql+asyncpg", "postgresql+psycopg"])
@pytest.mark.parametrize(
    ("step", "message_bytes"),
    [
        (read, 10), (read, 17_000), (mark_sent, 10), (mark_expired, 10), (mark_refused, 10),
        (find_deferred, 10), (get_many, 10),
    ],
)  # fmt: skip
def test_sudden_backlog__is_not_read_for_each_batch(new_database, driver, step, message_bytes):
    url = new_database(driver)
    create_tables(url)
    query(url, "ALTER TABLE dss_outbox SET (autovacuum_enabled = off)")
    add_rows(url, "sent", 0, 20)
    query(url, "ANALYZE dss_outbox")

    async def main():
        table = Table(Connection(SqlAlchemySender(Worker(), url).outbox._database()))
        execute = table.connection.execute
        try:
            await table.connection.listen(lambda: None)
            for _ in range(20):  # The driver prepares the statement, and the server keeps its plan.
                await Reader(table).due([])
            add_rows(url, "pending", 1_000, 50 * BATCH_ROWS, message_bytes)
            rows = await Reader(table).due([])
            await execute("BEGIN")  # The counters are not reset during a transaction.
            [(before,)] = (await execute(ROWS_READ)).rows
            await step(table, rows)
            [(after,)] = (await execute(ROWS_READ)).rows
        finally:
            await table.connection.close()
        assert BATCH_ROWS <= after - before <= 3 * BATCH_ROWS

    run(main())


class Work:
    """Counts what a connection's statements make the database do, in rows or in steps."""

    def __init__(self, connection):
        self._connection = connection
        self._steps = 0

    async def _count(self):
        execute = self._connection.execute
        match self._connection.database.dialect:
            case "postgresql":
                return (await execute(ROWS_READ)).rows[0][0]
            case "mysql":
                found = await execute("SHOW SESSION STATUS LIKE ?", ["Handler_read%"])
                return sum(int(value) for _, value in found.rows)
        self._connection._session._link.driver.set_progress_handler(self._step, 10)
        return self._steps

    def _step(self):
        self._steps += 1

    async def of(self, statements):
        is_postgresql = self._connection.database.dialect == "postgresql"
        if is_postgresql:  # The counters are not reset during a transaction.
            await self._connection.execute("BEGIN")
        before = await self._count()
        await statements
        after = await self._count()
        if is_postgresql:
            await self._connection.execute("COMMIT")
        return after - before


@pytest.mark.parametrize(
    ("driver", "is_oracle"),
    [
        ("postgresql+psycopg", False), ("mysql+pymysql", False), ("mysql+pymysql", True),
        ("sqlite+pysqlite", False),
    ],
)  # fmt: skip
def test_rows_of_a_full_queue__add_nothing_to_the_cost_of_the_others(
    new_database, driver, is_oracle, monkeypatch
):
    monkeypatch.setattr("dss.client.worker.outbox.connection.OVERDUE_S", 30)
    monkeypatch.setattr("dss.client.worker.outbox.reader.DISCOVERY_S", 0)
    url = new_database(driver, is_oracle)
    create_tables(url)
    engine = engine_for(url, poolclass=sa.NullPool)

    def add(queue, count):
        row = {"queue": queue, "state": "pending", "created_ms": 0, "due_ms": 0, "keep_ms": 0}
        with engine.begin() as connection:
            rows = [row | {"id": uuid4().hex, "message": b"{}"} for _ in range(count)]
            connection.execute(outbox_rows.insert(), rows)

    async def relay_one(table, reader):
        while not (rows := await reader.due(["full"])):
            assert reader.has_more
        assert [row.queue for row in rows] == ["other"]
        await table.mark_sent(dict.fromkeys(rows, "1"))
        assert (await table.backlog()).rows == COUNT_ROWS_MAX

    async def main():
        table = Table(Connection(SqlAlchemySender(Worker(), url).outbox._database()))
        reader, work, costs = Reader(table), Work(table.connection), []
        try:
            for count in (2_000, 20_000):
                add("full", count)
                add("other", 1)
                await relay_one(table, reader)
                add("other", 1)
                costs.append(await work.of(relay_one(table, reader)))
        finally:
            await table.connection.close()
        assert 0 < costs[1] < 1.5 * costs[0]

    run(main(), 180)


@pytest.mark.parametrize("is_oracle", [False, True])
def test_mysql_has_an_open_send_between_the_rows__parking_does_not_wait_for_it(
    new_database, is_oracle
):
    url = new_database("mysql+pymysql", is_oracle)
    create_tables(url)
    engine, worker = engine_for(url, poolclass=sa.NullPool), Worker()
    outbox, task = Outbox(worker, engine, outbox_rows), worker.task("ship")(print)

    async def main():
        table = Table(Connection(outbox._database()))
        with engine.connect() as committed, engine.connect() as uncommitted:
            for connection in (committed, uncommitted, committed):
                outbox.send_many(connection, [task.prepare()] * 300)
            committed.commit()
            try:
                assert await table.park(["tasks"]) == ["tasks"]
                assert await table.first_unparked() == []
            finally:
                await table.connection.close()

    run(main())
