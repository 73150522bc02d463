"""The outbox's connection behind PgBouncer, which gives each transaction another session."""

from contextlib import ExitStack
from uuid import uuid4

import psycopg
import pytest
import sqlalchemy as sa
from outbox_lab import create_tables, engine_for, query, table

from dss.client import Worker
from dss.client.worker.outbox.connection import Connection
from dss.client.worker.outbox.reader import Reader
from dss.client.worker.outbox.table import Table
from dss.sqlalchemy import Outbox
from helpers.processes.sql_servers import pgbouncer
from helpers.waiting import run

pytestmark = pytest.mark.slow

UNIQUE_NAMES = {"prepared_statement_name_func": lambda: f"statement_{uuid4().hex}"}
NO_CACHES = {"statement_cache_size": 0, "prepared_statement_cache_size": 0}


def session_states(url):
    """Return what a relay might leave in three sessions, which then stay in the pool."""
    sql = (
        "SELECT ARRAY(SELECT pg_listening_channels()), current_setting('enable_seqscan'), "
        "ARRAY(SELECT name FROM pg_prepared_statements WHERE statement ~ 'SELECT seq|UPDATE')"
    )
    where = {"host": url.query["host"], "user": url.username, "dbname": url.database}
    with ExitStack() as stack:
        connections = [stack.enter_context(psycopg.connect(**where)) for _ in range(3)]
        return [connection.execute(sql).fetchone() for connection in connections]


@pytest.mark.parametrize(
    ("driver", "connect_args"),
    [
        ("asyncpg", UNIQUE_NAMES),
        ("asyncpg", UNIQUE_NAMES | NO_CACHES),
        ("asyncpg", NO_CACHES),
        ("psycopg_async", {"prepare_threshold": None}),
        ("psycopg_async", {}),
    ],
)
def test_pooled_connection__works_and_leaves_no_state(new_database, driver, connect_args):
    direct = sa.make_url(new_database(f"postgresql+{driver}"))
    create_tables(direct)

    async def main(url):
        engine = engine_for(url, poolclass=sa.NullPool, connect_args=connect_args)
        worker = Worker()
        task = worker.task("echo")(lambda value: None)
        outbox = Outbox(worker, engine, table)
        rows = Table(Connection(outbox._database()))
        try:
            for number in range(5):
                async with engine.begin() as connection:
                    task_id = await outbox.send(connection, task, number)
                await rows.connection.listen(lambda: None)
                assert not rows.connection.is_listening
                for _ in range(7):  # psycopg prepares a statement that it executes often.
                    [row] = await Reader(rows).due([])
                assert await rows.mark_sent({row: "1"}) == 1
                await rows.connection.close()  # This would roll back an uncommitted update.
                assert (await rows.get(task_id)).state == "sent"
        finally:
            await rows.connection.close()

    with pgbouncer(direct.query["host"]) as folder:
        pooled = direct.update_query_dict({"host": folder})
        before = session_states(pooled)
        run(main(pooled))
        assert session_states(pooled) == before == [([], "on", [])] * 3


def test_pooler_passes_on_a_tenants_session__new_processes_use_the_default_table(new_database):
    direct = sa.make_url(new_database("postgresql+psycopg"))
    create_tables(direct)
    query(direct, "CREATE SCHEMA acme; CREATE TABLE acme.dss_outbox (LIKE dss_outbox)")

    async def main(url):
        web, relayed = (engine_for(url, poolclass=sa.NullPool) for _ in range(2))
        sa.event.listen(relayed, "connect", lambda *_: None)
        worker = Worker()
        with web.begin() as connection:
            task_id = Outbox(worker, web, table).send(connection, worker.task("echo")(print))
        rows = Table(Connection(Outbox(worker, relayed, table)._database()))
        try:
            assert [row.id for row in await Reader(rows).due([])] == [task_id]
        finally:
            await rows.connection.close()

    with pgbouncer(direct.query["host"], pool_size=1) as folder:
        pooled = direct.update_query_dict({"host": folder})
        query(pooled, "SET search_path = acme")
        run(main(pooled))
    assert len(query(direct, "SELECT id FROM public.dss_outbox")) == 1
