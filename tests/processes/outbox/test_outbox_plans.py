"""The work for one batch does not grow with the backlog, even if the statistics are outdated."""

import pytest
from outbox_lab import SqlAlchemySender, create_tables, query

from dss.client import Worker
from dss.client.worker.outbox.connection import Connection
from dss.client.worker.outbox.rows import EXPIRED
from dss.client.worker.outbox.table import BATCH_ROWS, Table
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
    assert await table.due([])


async def mark_sent(table, rows):
    assert await table.mark_sent(dict.fromkeys(rows, "1")) == len(rows)


async def mark_expired(table, rows):
    assert await table.mark_ended(rows, EXPIRED) == len(rows)


async def mark_refused(table, rows):
    assert await table.mark_refused(rows, "too large", 1) == len(rows)


@pytest.mark.parametrize("driver", ["postgresql+asyncpg", "postgresql+psycopg"])
@pytest.mark.parametrize(
    ("step", "message_bytes"),
    [(read, 10), (read, 17_000), (mark_sent, 10), (mark_expired, 10), (mark_refused, 10)],
)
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
                await table.due([])
            add_rows(url, "pending", 1_000, 50 * BATCH_ROWS, message_bytes)
            rows = await table.due([])
            await execute("BEGIN")  # The counters are not reset during a transaction.
            [(before,)] = (await execute(ROWS_READ)).rows
            await step(table, rows)
            [(after,)] = (await execute(ROWS_READ)).rows
        finally:
            await table.connection.close()
        assert BATCH_ROWS <= after - before <= 3 * BATCH_ROWS

    run(main())
