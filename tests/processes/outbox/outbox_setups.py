"""The database setups of `test_outbox_matrix.py`, and an application for each.

An application serves *requests*. A request is one transaction with a list of steps: SQL text,
a `Send`, or a blocking function.
"""

import asyncio
import sqlite3
import sys
from contextlib import ExitStack
from itertools import combinations, product
from types import ModuleType, SimpleNamespace
from typing import NamedTuple
from uuid import uuid4

import psycopg
import psycopg2.extensions
import psycopg_pool
import pymysql
import sqlalchemy as sa
from outbox_lab import django_database, set_up_django, table
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from dss.client import Worker
from dss.sqlalchemy import Outbox

POOL_SIZE = 3
SETTINGS = {"max_length": 4, "max_deliveries": 17}
"""The sender's settings of its queue. The worker that relays does not know them."""


class Setup(NamedTuple):
    api: str
    driver: str
    pool: str
    isolation: str
    tenant: str
    binds: str
    interface: str

    @property
    def server(self):
        return self.driver.partition("+")[0]

    @property
    def backend(self):
        return self.server.replace("mariadb", "mysql")

    @property
    def is_async(self):
        return self.driver.endswith(("asyncpg", "_async", "aiomysql", "aiosqlite"))

    @property
    def is_django(self):
        return self.api.startswith("django")

    def exists(self):
        has_psycopg = "psycopg" in self.driver and not self.driver.endswith("2")
        pools = {
            "own": not self.is_django,
            "none": True,
            "pgbouncer": self.server == "postgresql",
            "psycopg_pool": has_psycopg,
            "creator": not (self.is_django or self.is_async),
        }
        tenants = {
            "transaction": self.backend != "mysql",
            "session": self.backend != "sqlite",
            "translate_map": not self.is_django,
            "named": self.backend != "sqlite",
        }
        if self.is_django:
            has_api = not (self.is_async or self.driver.endswith("2"))
        else:
            has_api = self.is_async == (self.interface == "asgi")
        return has_api and pools[self.pool] and tenants.get(self.tenant, True)


AXES = Setup(
    api=("session", "connection", "django", "django_tasks"),
    driver=(
        "postgresql+psycopg", "postgresql+asyncpg", "postgresql+psycopg_async",
        "postgresql+psycopg2", "mysql+pymysql", "mysql+aiomysql", "mariadb+pymysql",
        "mariadb+aiomysql", "sqlite+pysqlite", "sqlite+aiosqlite",
    ),
    pool=("pgbouncer", "own", "none", "psycopg_pool", "creator"),
    isolation=("strict", "default", "other"),
    tenant=("session", "transaction", "translate_map", "named", "none"),
    binds=("several", "one"),
    interface=("wsgi", "asgi"),
)  # fmt: skip
LEVELS = {
    "postgresql": {"strict": "serializable", "other": "repeatable read"},
    "mysql": {"strict": "serializable", "other": "read uncommitted"},
    "sqlite": {},
}
"""For SQLite, `strict` makes reads begin a transaction too, and `other` is the WAL mode."""


def covering_setups():
    """Return few setups in which any two values meet, if some setup has both."""
    setups = filter(Setup.exists, map(Setup._make, product(*AXES)))
    pairs = {setup: set(combinations(enumerate(setup), 2)) for setup in setups}
    missing, chosen = set().union(*pairs.values()), []
    while missing:
        chosen.append(max(pairs, key=lambda setup: len(pairs[setup] & missing)))
        missing -= pairs[chosen[-1]]
    return chosen


class Send(NamedTuple):
    value: object


class Places(NamedTuple):
    """Where an application finds its data."""

    url: sa.URL
    decoy_url: sa.URL
    """Another database with the same tables."""
    schema: str | None
    """The outbox's option."""
    tenant: str
    queue: str


def returning_connections(setup, url):
    """Return a `creator` whose connections go back to a pool when they are closed."""
    idle = []

    def returning(base):
        return type("Returning", (base,), {"close": lambda self: idle.append(self)})

    def connect():
        where = {"user": url.username, **url.query}
        if setup.backend == "sqlite":
            options = sqlite_options(setup) | {"check_same_thread": False}
            return sqlite3.connect(url.database, factory=returning(sqlite3.Connection), **options)
        if setup.backend == "mysql":
            return returning(pymysql.Connection)(database=url.database, ssl_disabled=True, **where)
        if setup.driver.endswith("2"):
            factory = returning(psycopg2.extensions.connection)
            return psycopg2.connect(dbname=url.database, connection_factory=factory, **where)
        return returning(psycopg.Connection).connect(dbname=url.database, **where)

    return lambda: idle.pop() if idle else connect()


def sqlite_options(setup):
    return {"timeout": 60} | ({"autocommit": False} if setup.isolation == "strict" else {})


class SqlAlchemyApp:
    """Sends in sessions or connections. With a blocking driver, each request has a thread."""

    def __init__(self, setup, places):
        self.setup, self.places = setup, places
        self.connects = 0
        self._worker = Worker(queue=places.queue, queue_settings={places.queue: SETTINGS})
        self._task = self._worker.task("note")(print)

    async def start(self):
        setup, places = self.setup, self.places
        self._engine = self._relayed = await self._new_engine(places.url, setup.pool)
        self._decoy = await self._new_engine(places.decoy_url, "none")
        others = []
        if setup.binds == "several" and setup.api == "connection":
            self._relayed = await self._new_engine(places.url, "none")
            others = [self._engine] if setup.pool in ("creator", "psycopg_pool") else []
        options = {"schema": places.schema, "other_engines": others}
        options = {name: value for name, value in options.items() if value}
        self._outbox = Outbox(self._worker, self._relayed, table, **options)
        self.relay_for = lambda worker: Outbox(worker, self._relayed, table, **options)
        for engine in {self._engine, self._relayed}:
            sa.event.listen(getattr(engine, "sync_engine", engine), "connect", self._on_connect)
        if setup.tenant == "translate_map":
            self._engine = self._engine.execution_options(
                schema_translate_map={None: places.tenant}
            )

    def _on_connect(self, *_):
        self.connects += 1

    async def _new_engine(self, url, pool):
        setup = self.setup
        options, arguments = {"pool_size": POOL_SIZE, "max_overflow": 0}, {}
        if setup.backend == "sqlite":
            arguments = sqlite_options(setup)
        elif setup.driver.endswith("pymysql"):
            arguments = {"ssl_disabled": True}
        elif setup.pool == "pgbouncer" and "asyncpg" in setup.driver:
            arguments = {"statement_cache_size": 0, "prepared_statement_cache_size": 0}
            arguments["prepared_statement_name_func"] = lambda: f"statement_{uuid4().hex}"
        elif setup.pool == "pgbouncer" and not setup.driver.endswith("2"):
            arguments = {"prepare_threshold": None}
        if pool not in ("own", "pgbouncer"):
            options = {"poolclass": sa.NullPool}
        if pool == "creator":
            options["creator"] = returning_connections(setup, url)
        elif pool == "psycopg_pool":
            kind = (
                psycopg_pool.AsyncConnectionPool if setup.is_async else psycopg_pool.ConnectionPool
            )
            where = url.set(drivername="postgresql").render_as_string()
            lender = kind(where, min_size=POOL_SIZE, close_returns=True, open=False)
            options["async_creator" if setup.is_async else "creator"] = lender.getconn
            await lender.open() if setup.is_async else lender.open()
        if setup.backend == "mysql" and setup.isolation != "default":
            options["isolation_level"] = LEVELS["mysql"][setup.isolation].upper()
        create = create_async_engine if setup.is_async else sa.create_engine
        return create(url, connect_args=arguments, **options)

    def _begin(self):
        if self.setup.api == "connection":
            return self._engine.connect()
        kind = AsyncSession if self.setup.is_async else Session
        if self.setup.binds == "one":
            return kind(self._engine)
        return kind(self._decoy, binds={SqlAlchemyApp: self._engine})

    def _sql(self, session, text):
        if self.setup.api == "connection":
            return session.execute(sa.text(text))
        bind = getattr(self._engine, "sync_engine", self._engine)
        return session.execute(sa.text(text), bind_arguments={"bind": bind})

    async def request(self, steps):
        """Return the result of each step."""
        if not self.setup.is_async:
            return await asyncio.to_thread(self._blocking_request, steps)
        results = []
        async with self._begin() as session:
            for step in steps:
                result = await (
                    asyncio.to_thread(step) if callable(step) else self._do(session, step)
                )
                results.append(plain(result))
            await session.commit()
        return results

    def _blocking_request(self, steps):
        with self._begin() as session:
            results = [
                plain(step() if callable(step) else self._do(session, step)) for step in steps
            ]
            session.commit()
        return results

    def _do(self, session, step):
        if isinstance(step, Send):
            return self._outbox.send(session, self._task, step.value)
        return self._sql(session, step)

    async def is_pending(self, task_id, client):
        self._worker.client = client
        return (await self._task.status(task_id)).reason == "outbox"


def plain(result):
    if isinstance(result, sa.CursorResult):
        return list(map(tuple, result)) if result.returns_rows else None
    return result


class DjangoApp:
    """Serves each request through Django's WSGI or ASGI handler. It configures Django."""

    def __init__(self, setup, places):
        self.setup, self.places = setup, places
        self.connects = 0
        self._alias = "default" if setup.binds == "one" else "orders"
        self._requests = {}

    def _database(self):
        setup, database = self.setup, django_database(self.places.url)
        options = database["OPTIONS"]
        if setup.backend == "sqlite":
            options["transaction_mode"] = "IMMEDIATE"
        if setup.backend == "mysql":
            options["ssl_disabled"] = True
            if setup.isolation != "default":
                options["isolation_level"] = LEVELS["mysql"][setup.isolation]
        if setup.pool == "psycopg_pool":
            options["pool"] = {"min_size": POOL_SIZE, "max_size": POOL_SIZE}
        return database

    async def start(self):
        from django import tasks
        from django.db.backends.signals import connection_created
        from django.urls import path

        places = self.places
        databases = {"default": django_database(places.decoy_url), self._alias: self._database()}
        options = {"outbox": self._alias, "queue_settings": {places.queue: SETTINGS}}
        options |= {"outbox_schema": places.schema} if places.schema else {}
        backend = {"BACKEND": "dss.django_tasks.DssBackend", "QUEUES": [places.queue]}
        sys.modules["urls"] = type("Urls", (), {"urlpatterns": [path("<key>", self._view)]})
        set_up_django(
            places.url, DATABASES=databases, TASKS={"default": backend | {"OPTIONS": options}},
            ROOT_URLCONF="urls", ALLOWED_HOSTS=["*"], DEBUG_PROPAGATE_EXCEPTIONS=True,
        )  # fmt: skip
        connection_created.connect(self._on_connect)
        jobs = sys.modules["jobs"] = ModuleType("jobs")
        exec("def note(value): ...", vars(jobs))
        self._job = jobs.note = tasks.task(queue_name=places.queue)(jobs.note)
        self._worker = Worker(queue=places.queue, queue_settings={places.queue: SETTINGS})
        self._task = self._worker.task("note")(print)
        self._outbox = self.relay_for(self._worker)

    def _on_connect(self, connection, **_):
        self.connects += connection.alias == self._alias

    def relay_for(self, worker):
        from dss.django.outbox import Outbox

        options = {"schema": self.places.schema} if self.places.schema else {}
        return Outbox(worker, using=self._alias, **options)

    def _view(self, _, key):
        from django.db import transaction
        from django.http import HttpResponse

        request = self._requests[key]
        with ExitStack() as stack:
            for step in request.steps:
                # With SQLite, a transaction takes the write lock at once, so it begins late.
                if not callable(step) and not request.has_begun:
                    request.has_begun = True
                    stack.enter_context(transaction.atomic(self._alias))
                request.results.append(step() if callable(step) else self._do(step))
        return HttpResponse()

    def _do(self, step):
        from django.db import connections

        if isinstance(step, Send) and self.setup.api == "django":
            return self._outbox.send(self._task, step.value)
        if isinstance(step, Send):
            task_id = self._job.enqueue(step.value).id
            assert self._job.get_result(task_id).args == [step.value]
            return task_id
        with connections[self._alias].cursor() as cursor:
            cursor.execute(step)
            return cursor.description and list(cursor.fetchall())

    async def request(self, steps):
        from django.core.handlers.asgi import ASGIHandler
        from django.core.handlers.wsgi import WSGIHandler
        from django.test import RequestFactory

        key = uuid4().hex
        request = self._requests[key] = SimpleNamespace(steps=steps, results=[], has_begun=False)
        if self.setup.interface == "wsgi":
            environ = RequestFactory().get(f"/{key}").environ
            await asyncio.to_thread(lambda: WSGIHandler()(environ, lambda *_: None).close())
        else:
            events = asyncio.Queue()
            events.put_nowait({"type": "http.request"})
            scope = {"type": "http", "method": "GET", "path": f"/{key}"}
            await ASGIHandler()(scope, events.get, asyncio.Queue().put)
        assert len(request.results) == len(steps)
        return request.results

    async def is_pending(self, task_id, client):
        if self.setup.api == "django_tasks":
            [result] = await self.request([lambda: self._job.get_result(task_id)])
            return result.status == "READY"
        self._worker.client = client
        return (await self._task.status(task_id)).reason == "outbox"
