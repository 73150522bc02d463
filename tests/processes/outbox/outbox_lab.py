"""Databases for the outbox's tests, and one interface to the three APIs that send."""

import asyncio
import os
from contextlib import asynccontextmanager

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from dss.sqlalchemy import Outbox, outbox_table

BLOCKING_DRIVERS = {"postgresql": "psycopg", "mysql": "pymysql", "sqlite": "pysqlite"}
DRIVERS = [
    "postgresql+asyncpg", "postgresql+psycopg", "postgresql+psycopg_async", "postgresql+psycopg2",
    "mysql+pymysql", "mysql+aiomysql", "sqlite+pysqlite", "sqlite+aiosqlite",
]  # fmt: skip

metadata = sa.MetaData()
table = outbox_table(metadata)
orders = sa.Table("orders", metadata, sa.Column("id", sa.String(64), primary_key=True))


class Abort(Exception):
    """Rolls back a transaction or a savepoint."""


def engine_for(url, **options):
    url = sa.make_url(url)
    is_async = url.get_dialect().is_async
    engine = (create_async_engine if is_async else sa.create_engine)(url, **options)
    if url.get_backend_name() == "sqlite":
        # SQLAlchemy's recipe for working savepoints. It also shows that the relay gets the
        # engine's `connect` events, but not its transactions.
        events = engine.sync_engine if is_async else engine

        @sa.event.listens_for(events, "connect")
        def on_connect(connection, _):
            connection.isolation_level = None
            connection.cursor().execute("PRAGMA busy_timeout = 60000")
            connection.cursor().execute("PRAGMA synchronous = OFF")

        sa.event.listen(events, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    return engine


def blocking_url(url):
    url = sa.make_url(url)
    backend = url.get_backend_name()
    return url.set(drivername=f"{backend}+{BLOCKING_DRIVERS[backend]}")


def query(url, sql, **parameters):
    """Execute a statement on a new connection, and return its rows."""
    engine = engine_for(blocking_url(url), poolclass=sa.NullPool)
    with engine.begin() as connection:
        result = connection.execute(sa.text(sql), parameters)
        return result.all() if result.returns_rows else None


def create_tables(url):
    metadata.create_all(engine_for(blocking_url(url), poolclass=sa.NullPool))


class SqlAlchemySender:
    """Sends through `dss.sqlalchemy`. With a blocking driver, the methods block the loop."""

    def __init__(self, worker, url, **options):
        self.engine = engine_for(url)
        self.outbox = Outbox(worker, self.engine, table, **options)
        self.is_async = self.engine.dialect.is_async

    async def _done(self, result):
        return await result if self.is_async else result

    @asynccontextmanager
    async def transaction(self):
        if self.is_async:
            async with AsyncSession(self.engine) as session, session.begin():
                yield session
        else:
            with Session(self.engine) as session, session.begin():
                yield session

    @asynccontextmanager
    async def savepoint(self, session):
        if self.is_async:
            async with session.begin_nested():
                yield
        else:
            with session.begin_nested():
                yield

    async def add_order(self, session, order):
        await self._done(session.execute(orders.insert().values(id=order)))

    async def send(self, session, task, *args):
        return await self._done(self.outbox.send(session, task, *args))

    async def send_many(self, session, calls):
        return await self._done(self.outbox.send_many(session, calls))

    async def signal(self, session, workflow, *args, **options):
        return await self._done(self.outbox.signal(session, workflow, *args, **options))

    async def commit(self, task, *args):
        async with self.transaction() as session:
            return await self.send(session, task, *args)

    async def close(self):
        await self._done(self.engine.dispose())


def django_database(url):
    """Return the entry of DATABASES for a URL."""
    import pymysql

    url = sa.make_url(url)
    backend = url.get_backend_name()
    if backend == "mysql":
        pymysql.version_info = (2, 2, 1, "final", 0)  # Django checks for a version of mysqlclient.
        pymysql.install_as_MySQLdb()
    return {
        "ENGINE": f"django.db.backends.{backend.replace('sqlite', 'sqlite3')}",
        "NAME": url.database,
        "USER": url.username or "",
        "HOST": url.query.get("host") or url.query.get("unix_socket", ""),
        "OPTIONS": {"timeout": 60} if backend == "sqlite" else {},
    }


def set_up_django(url, **more):
    import django
    from django.conf import settings

    more = {"DATABASES": {"default": django_database(url)}} | more
    settings.configure(INSTALLED_APPS=["dss.django.outbox"], USE_TZ=True, **more)
    django.setup()


class DjangoSender:
    """Sends through `dss.django.outbox`. It configures Django, so it needs its own process."""

    def __init__(self, worker, url):
        os.environ["DJANGO_ALLOW_ASYNC_UNSAFE"] = "1"
        set_up_django(url)
        from dss.django.outbox import Outbox

        self.outbox = Outbox(worker)

    @asynccontextmanager
    async def transaction(self, _=None):
        from django.db import transaction

        with transaction.atomic():
            yield

    savepoint = transaction

    async def add_order(self, _, order):
        from django.db import connection

        connection.cursor().execute("INSERT INTO orders (id) VALUES (%s)", [order])

    async def send(self, _, task, *args):
        return self.outbox.send(task, *args)


@asynccontextmanager
async def running(worker):
    """Run an asyncio worker during the block."""
    run = asyncio.create_task(worker.run(signals=False))
    await asyncio.sleep(0)
    try:
        yield
    finally:
        worker.stop()
        await run
