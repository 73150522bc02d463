"""Opens each kind of SQL connection that applications use, behind one asyncio interface."""

import asyncio
import inspect
import sqlite3
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, NamedTuple

import aiomysql
import aiosqlite
import asyncpg
import psycopg
import pymysql
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from dss.guards import SqlGuard

FORMS = (
    "cursor", "async_cursor", "async_driver", "Session", "Connection", "AsyncSession",
    "AsyncConnection",
)  # fmt: skip
"""`async_driver` is a connection of asyncpg or aiosqlite, or aiomysql's cursor with dict rows."""
_DIALECTS = {
    "sqlite": ("sqlite", "sqlite+aiosqlite"),
    "postgres": ("postgresql+psycopg2", "postgresql+asyncpg"),
    "mariadb": ("mysql+pymysql", "mysql+aiomysql"),
}
"""SQLAlchemy's blocking and asyncio dialect for each server."""
_BUSY_TIMEOUT_S = 60


class Server(NamedTuple):
    kind: str
    where: dict[str, Any]
    """The arguments of the blocking driver's `connect`."""


class Connection:
    """A connection whose blocking calls run in a thread of its own."""

    target: Any = None
    """What the application passes to a guard."""

    def __init__(self, thread: ThreadPoolExecutor | None) -> None:
        self._thread = thread
        self.committer: Callable[[], Any] = lambda: None
        self.statement: Callable[[str], Any] = str

    async def run(self, function: Callable[[], Any]) -> Any:
        if self._thread is not None:
            return await asyncio.get_running_loop().run_in_executor(self._thread, function)
        result = function()
        return await result if inspect.isawaitable(result) else result

    async def call(self, method: Callable[..., Any], *args: Any) -> None:
        await self.run(partial(method, self.target, *args))

    async def execute(self, sql: str) -> None:
        await self.run(partial(self.target.execute, self.statement(sql)))

    async def commit(self) -> None:
        await self.run(self.committer)


class Connector(NamedTuple):
    """Opens connections of one of the FORMS. Closing one rolls its transaction back."""

    server: Server
    form: str

    def guard(self, table: str, shared: bool = False) -> SqlGuard:
        """Return a guard with a table that no other form uses."""
        needs_style = self.server.kind != "sqlite" and self.form.islower()
        paramstyle = "pyformat" if needs_style else "qmark"
        return SqlGuard(f"{table}_{FORMS.index(self.form)}", paramstyle=paramstyle, shared=shared)

    @asynccontextmanager
    async def connect(self, autocommit: bool = False) -> AsyncIterator[Connection]:
        async with AsyncExitStack() as stack:
            is_async = self.form.lower().startswith("async")
            thread = None if is_async else stack.enter_context(ThreadPoolExecutor(1))
            connection = Connection(thread)
            if self.form.islower():
                opened = await self._open_driver(connection, autocommit)
            else:
                opened = await self._open_sqlalchemy(connection, autocommit, is_async)
            stack.push_async_callback(connection.run, opened.close)
            yield connection

    def _arguments(self, is_async: bool) -> dict[str, Any]:
        kind, where = self.server
        if kind == "sqlite":
            return {**where, "timeout": _BUSY_TIMEOUT_S}
        if not is_async:
            return where
        if kind == "postgres":
            return {"host": where["host"], "user": where["user"]}
        return {"unix_socket": where["unix_socket"], "user": "root", "db": where["database"]}

    async def _open_driver(self, connection: Connection, autocommit: bool) -> Any:
        kind, is_async = self.server.kind, self.form != "cursor"
        arguments = self._arguments(is_async)
        if kind == "postgres" and self.form == "async_driver":
            opened = connection.target = await asyncpg.connect(**arguments)
            if not autocommit:
                transaction = opened.transaction()
                await transaction.start()
                connection.committer = transaction.commit
            return opened
        connect: Callable[..., Any]
        if kind == "sqlite":
            connect = aiosqlite.connect if is_async else sqlite3.connect
            arguments = {**arguments, "isolation_level": None if autocommit else ""}
        else:
            connect = aiomysql.connect if is_async else pymysql.connect
            if kind == "postgres":
                connect = psycopg.AsyncConnection.connect if is_async else psycopg.connect
            arguments = {**arguments, "autocommit": autocommit}
        opened = await connection.run(partial(connect, **arguments))
        connection.committer = opened.commit
        if self.form != "async_driver":
            connection.target = await connection.run(opened.cursor)
        elif kind == "mariadb":
            connection.target = await opened.cursor(aiomysql.DictCursor)
        else:
            connection.target = opened
        return opened

    async def _open_sqlalchemy(
        self, connection: Connection, autocommit: bool, is_async: bool
    ) -> Any:
        kind = self.server.kind
        url, arguments = f"{_DIALECTS[kind][is_async]}://", dict(self._arguments(is_async))
        if kind == "sqlite":
            url += f"/{arguments.pop('database')}"
        create: Any = create_async_engine if is_async else create_engine
        options = {"isolation_level": "AUTOCOMMIT"} if autocommit else {}
        engine = create(url, connect_args=arguments, poolclass=NullPool, **options)
        if self.form.endswith("Session"):
            connection.target = (AsyncSession if is_async else Session)(engine)
        else:
            connection.target = await connection.run(engine.connect)
        connection.committer = connection.target.commit
        connection.statement = text
        return connection.target
