"""Checks the outbox's rules in one setup of `test_outbox_matrix.py`.

python outbox_rules.py URL DECOY_URL SETUP...
"""

import asyncio
import os
import sys
import threading
import traceback
from contextlib import ExitStack
from functools import partial
from uuid import uuid4

import sqlalchemy as sa
from outbox_failover import moving_address
from outbox_lab import blocking_url, create_tables, metadata, orders, running, table
from outbox_setups import (
    LEVELS,
    POOL_SIZE,
    SETTINGS,
    DjangoApp,
    Places,
    Send,
    Setup,
    SqlAlchemyApp,
)

from dss.client import Worker, connect
from dss.client.worker.outbox import connection, relay
from helpers.processes.sql_servers import pgbouncer
from helpers.waiting import run, until, wait_until

SESSION_STATE = {
    "postgresql": (
        "SELECT ARRAY(SELECT name FROM pg_settings WHERE source = 'session' "
        "AND name NOT IN ('search_path', 'TimeZone', 'client_encoding', 'transaction_isolation')), "
        "ARRAY(SELECT pg_listening_channels())"
    ),
    "mysql": "SELECT @@lock_wait_timeout, @@innodb_lock_wait_timeout",
    "sqlite": "PRAGMA busy_timeout",
}


class Check:
    """One application, whose rows the worker of another queue relays."""

    def __init__(self, setup, url, decoy_url, stack):
        self.setup = setup
        self.tenant = "temp" if setup.backend == "sqlite" else f"tenant_{uuid4().hex}"
        # Each character here means something to one driver or another.
        schema = f"""Odd %s ?:1 $2 "`{uuid4().hex}""" if setup.tenant == "named" else None
        arguments = {"ssl_disabled": True} if setup.backend == "mysql" else {}
        self.admin = sa.create_engine(
            blocking_url(url), isolation_level="AUTOCOMMIT", connect_args=arguments
        ).execution_options(no_parameters=True)
        self.table = table.to_metadata(sa.MetaData(), schema=schema)
        self._create_schemas(url, schema)
        create_tables(decoy_url)
        self.address = None
        if setup.pool == "pgbouncer":
            folder = stack.enter_context(pgbouncer(url.query["host"], POOL_SIZE))
            url = url.update_query_dict({"host": folder})
        if setup.backend != "sqlite":
            self.address, url = stack.enter_context(moving_address(url))
        places = Places(url, decoy_url, schema, self.tenant, f"matrix-{uuid4().hex}")
        self.app = (DjangoApp if setup.is_django else SqlAlchemyApp)(setup, places)
        self.statements = 0

    def _create_schemas(self, url, schema):
        with self.admin.connect() as admin:
            metadata.create_all(admin)
            admin.execute(orders.insert().values(id="0"))
            if self.setup.backend == "sqlite":
                if self.setup.isolation == "other":
                    admin.exec_driver_sql("PRAGMA journal_mode = WAL")
                return
            for name in filter(None, (self.tenant, schema)):
                admin.execute(
                    sa.schema.CreateSchema(name), execution_options={"no_parameters": False}
                )
                copy = sa.MetaData()
                for original in (table, orders):
                    original.to_metadata(copy, schema=name)
                copy.create_all(admin.engine.execution_options(no_parameters=False))
            level = LEVELS[self.setup.backend].get(self.setup.isolation)
            if level and self.setup.backend == "postgresql":
                admin.exec_driver_sql(
                    f"ALTER DATABASE {url.database} SET default_transaction_isolation = '{level}'"
                )

    def sql(self, statement):
        with self.admin.execution_options(no_parameters=False).connect() as admin:
            result = admin.execute(statement)
            return result.scalars().all() if result.returns_rows else None

    def switch(self):
        """Return the steps with which a request turns to the tenant's copies of the tables."""
        match self.setup.tenant, self.setup.backend:
            case "transaction", "postgresql":
                return [f"SET LOCAL search_path = {self.tenant}, public"]
            case "transaction", "sqlite":
                return ["CREATE TEMP TABLE IF NOT EXISTS dss_outbox AS SELECT * FROM dss_outbox"]
            case "session", "postgresql":
                return [f"SET search_path = {self.tenant}"]
            case "session", "mysql":
                return [f"USE {self.tenant}"]
        return []

    async def with_whole_pool(self, steps_of):
        """Serve requests that hold the pool's connections at once. Return their last results."""
        meet = partial(threading.Barrier(POOL_SIZE).wait, 60)
        first = [] if self.setup.backend == "sqlite" else ["SELECT 1"]  # It has one writer.
        requests = [self.app.request([*first, meet, *steps_of(n)]) for n in range(POOL_SIZE)]
        return [results[-1] for results in await asyncio.gather(*requests)]

    async def session_states(self):
        return await self.with_whole_pool(lambda _: [SESSION_STATE[self.setup.backend]])

    def relay(self, client):
        worker = Worker(client, queue=f"relay-{uuid4().hex}")
        worker.task("unused")(print)
        self.app.relay_for(worker)
        return running(worker)

    async def sends_reach_the_table(self, client):
        """The first sends of a process need no connection but their own."""
        if self.setup.backend == "sqlite":  # Transactions that read first would fail each other.
            ids = [
                (await self.app.request([*self.switch(), Send(0)]))[-1] for _ in range(POOL_SIZE)
            ]
        else:
            ids = await self.with_whole_pool(lambda _: [*self.switch(), Send(0)])
        assert self.app.connects <= POOL_SIZE
        for value in range(1, 10):
            ids.append((await self.app.request([*self.switch(), Send(value)]))[-1])
        assert set(self.sql(sa.select(self.table.c.id))) == {task_id[:32] for task_id in ids}
        assert await self.app.is_pending(ids[-1], client)

    async def rows_arrive_like_direct_sends(self, queue):
        """The queue has its sender's settings, so it gets full. Its rows wait in their order."""
        await until(
            lambda: self.sql(sa.select(self.table.c.id).where(self.table.c.state == "sent"))
        )
        assert (await queue.settings()).items() >= SETTINGS.items()
        await until(lambda: self.sql(sa.select(self.table.c.id).where(self.table.c.due_ms < 0)))
        assert await self.receive(queue, POOL_SIZE + 9) == [*[0] * POOL_SIZE, *range(1, 10)]
        await until(lambda: set(self.sql(sa.select(self.table.c.state))) == {"sent"})

    async def receive(self, queue, count):
        values = []
        while len(values) < count:
            for message in await queue.receive(10, wait=1):
                assert "dss-outbox-queue" not in message.headers
                values.append(message.body["args"][0])
                await queue.ack(message)
        return values

    async def relay_aborts_no_transaction(self, queue):
        """A serializable read of the relay would come after the update, and before the send."""

        def update_and_let_the_relay_read():
            if self.setup.backend == "postgresql":
                with self.admin.execution_options(isolation_level="SERIALIZABLE").begin() as admin:
                    admin.execute(orders.update().values(id="1"))
            target = self.statements + 2
            wait_until("the relay has read", lambda: self.statements >= target, 60)

        prefix = "public." if self.setup.backend == "postgresql" else ""
        steps = [f"SELECT id FROM {prefix}orders", update_and_let_the_relay_read, Send("last")]
        await self.app.request(steps)
        assert await self.receive(queue, 1) == ["last"]

    async def relay_recovers(self, client, queue):
        await self.app.request([Send("delayed")])
        rows = self.table.update().where(self.table.c.state == "pending")
        self.sql(rows.values(due_ms=2**61))
        target = self.statements + 2
        async with self.relay(client):
            await until(lambda: self.statements >= target)
            self.address.begin_failover()
            await until(lambda: self.address.unanswered >= 3)
            self.address.end_failover()
            self.sql(rows.values(due_ms=0))
            assert await self.receive(queue, 1) == ["delayed"]

    def count_statements(self):
        execute = connection.Connection.execute

        async def counting(*args):
            response = await execute(*args)
            self.statements += 1
            return response

        connection.Connection.execute = counting

    async def run(self):
        self.count_statements()
        await self.app.start()
        async with connect() as client:
            queue = client.queue(self.app.places.queue)
            await self.sends_reach_the_table(client)
            before = await self.session_states()
            async with self.relay(client):
                await self.rows_arrive_like_direct_sends(queue)
                assert (found := await self.session_states()) == before, found
                if self.setup.backend != "sqlite":
                    await self.relay_aborts_no_transaction(queue)
            assert (found := await self.session_states()) == before, found
            if self.setup.backend == "postgresql":
                assert before == [[([], [])]] * POOL_SIZE, before
            if self.address is not None:
                await self.relay_recovers(client, queue)


def main(url, decoy_url, *values):
    relay.LISTENING_POLL_S = 0.1
    relay.FAILURE_BACKOFF = relay.FAILURE_BACKOFF._replace(max_s=0.2)
    connection.OVERDUE_S = 0.5
    connection.CLOSE_S = 0.2

    async def check_and_exit(stack):
        try:
            await asyncio.wait_for(check.run(), 150)
        except Exception:
            traceback.print_exc()
            stack.close()
            os._exit(1)
        stack.close()
        os._exit(0)  # The application's pools have connections to a server that has gone.

    with ExitStack() as stack:
        check = Check(Setup(*values), sa.make_url(url), sa.make_url(decoy_url), stack)
        run(check_and_exit(stack), None)


if __name__ == "__main__":
    main(*sys.argv[1:])
