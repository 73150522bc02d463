"""SqlGuard on real databases, with each kind of connection: transactions, and many at once."""

import asyncio
import sqlite3
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from typing import Any

import asyncpg
import psycopg
import pytest
from psycopg.rows import dict_row
from sqlalchemy.ext.asyncio import (
    AsyncSession,
    async_scoped_session,
    async_sessionmaker,
    create_async_engine,
)

from dss.guards import SqlGuard, StaleToken
from helpers.clients.sql_connections import FORMS, Connector, Server
from helpers.marks import smoke_first
from helpers.processes.sql_servers import mariadb_server, postgres_server

WORKERS = 8


@pytest.fixture(scope="module")
def postgres() -> Iterator[str]:
    with postgres_server() as dsn:
        yield dsn


@pytest.fixture(scope="module", params=["sqlite", *smoke_first(2, ["postgres", "mariadb"])])
def server(request: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    if request.param == "sqlite":
        yield Server("sqlite", {"database": str(tmp_path_factory.mktemp("sqlite") / "fences.db")})
    elif request.param == "postgres":
        where = psycopg.conninfo.conninfo_to_dict(request.getfixturevalue("postgres"))
        yield Server("postgres", where)
    else:
        with mariadb_server() as where:
            yield Server("mariadb", where)


@pytest.fixture(params=FORMS)
def database(request: Any, server: Server) -> Connector:
    return Connector(server, request.param)


async def together(work: Callable[[int], Awaitable[None]]) -> None:
    await asyncio.gather(*map(work, range(WORKERS)))


async def new_guard(database: Connector, table: str, shared: bool = False) -> SqlGuard:
    guard = database.guard(table, shared)
    async with database.connect(autocommit=True) as connection:
        await connection.call(guard.create)
    return guard


@pytest.mark.filterwarnings("ignore:Table .* already exists")  # aiomysql reports MySQL's notes
@pytest.mark.parametrize("autocommit", [False, True])
def test_table_made_by_many_workers_at_once__none_fails(
    database: Connector, autocommit: bool
) -> None:
    guard = database.guard(f"made_{autocommit}")
    gate = asyncio.Barrier(WORKERS)

    async def make(worker: int) -> None:
        async with database.connect(autocommit) as connection:
            await gate.wait()
            await connection.call(guard.create)
            await connection.commit()
        async with database.connect() as connection:
            await connection.call(guard.check, "a", 1)
            await connection.commit()

    asyncio.run(together(make))


def test_first_use_by_many_holders_at_once__only_stale_ones_are_refused(
    database: Connector,
) -> None:
    guard = asyncio.run(new_guard(database, "first"))
    gate = asyncio.Barrier(WORKERS)
    passed: list[int] = []
    refused: list[StaleToken] = []

    async def check(worker: int) -> None:
        async with database.connect() as connection:
            await gate.wait()
            try:
                await connection.call(guard.check, "a", worker + 1)
                passed.append(worker + 1)
                await connection.commit()
            except StaleToken as stale:
                refused.append(stale)

    asyncio.run(together(check))
    assert len(passed) + len(refused) == WORKERS
    assert passed == sorted(passed), "an older holder came after a newer one"
    assert passed[-1] == WORKERS
    assert all(stale.newest is not None and stale.token < stale.newest for stale in refused)


def test_without_a_transaction__the_check_is_refused_and_says_what_to_do(
    database: Connector,
) -> None:
    async def scenario() -> None:
        guard = await new_guard(database, "autocommit")
        async with database.connect(autocommit=True) as connection:
            for _ in ("first use", "known lock"):
                with pytest.raises(ValueError, match=r"no transaction is open.*atomic.*BEGIN"):
                    await connection.call(guard.check, "a", 5)
            await connection.execute("BEGIN")
            await connection.call(guard.check, "a", 5)
            await connection.execute("COMMIT")

    asyncio.run(scenario())


def test_tokens_in_turn__only_committed_newer_ones_make_a_token_stale(database: Connector) -> None:
    async def newest_after(name: str, token: int, mode: str, commit: bool = True) -> int | None:
        async with database.connect() as connection:
            try:
                await connection.call(guard.check, name, token, mode)
            except StaleToken as stale:
                return stale.newest
            if commit:
                await connection.commit()
        return None

    async def scenario() -> None:
        assert await newest_after("a", large + 9, "exclusive", commit=False) is None
        assert await newest_after("a", large, "exclusive") is None
        assert await newest_after("a", large + 2, "shared") is None
        assert await newest_after("a", large + 1, "shared") is None
        assert await newest_after("a", large + 1, "exclusive") == large + 2
        assert await newest_after("a", 7, "shared") == large
        # These are different locks, whatever the collation and the parameter style.
        assert await newest_after("A", 1, "exclusive") is None
        assert await newest_after("a :token %s ?", 1, "exclusive") is None

    large = 2**62
    guard = asyncio.run(new_guard(database, "turns", shared=True))
    asyncio.run(scenario())


def test_old_holder_has_read_before_the_newer_check__it_is_refused(database: Connector) -> None:
    async def scenario() -> None:
        guard = await new_guard(database, "snapshot")
        async with database.connect() as first:
            await first.call(guard.check, "a", 7)
            await first.commit()
        async with database.connect() as old, database.connect() as new:
            await old.execute(f"SELECT 1 FROM {guard._table} WHERE token = 0")
            await new.call(guard.check, "a", 9)
            await new.commit()
            with pytest.raises(StaleToken) as stale:
                await old.call(guard.check, "a", 7)
            assert stale.value.newest == 9

    asyncio.run(scenario())


def accepts_5_and_then_refuses_4(guard: SqlGuard, cursor: Any) -> None:
    guard.create(cursor)
    guard.check(cursor, "a", 5)
    with pytest.raises(StaleToken):
        guard.check(cursor, "a", 4)


def test_named_parameter_style__works() -> None:
    with closing(sqlite3.connect(":memory:")) as connection:
        accepts_5_and_then_refuses_4(SqlGuard(paramstyle="named"), connection.cursor())


@pytest.mark.slow
@pytest.mark.smoke
def test_psycopg_transaction_block__counts_as_a_transaction_under_autocommit(postgres: str) -> None:
    with psycopg.connect(postgres, autocommit=True) as connection, connection.transaction():
        cursor = psycopg.RawCursor(connection, row_factory=dict_row)
        accepts_5_and_then_refuses_4(SqlGuard(paramstyle="numeric_dollar"), cursor)


@pytest.mark.slow
def test_asyncpg_pool__is_refused_and_its_connections_work(postgres: str) -> None:
    async def scenario() -> None:
        guard = SqlGuard("pooled")
        host = psycopg.conninfo.conninfo_to_dict(postgres)["host"]
        async with asyncpg.create_pool(host=host, user="postgres", min_size=1) as pool:
            with pytest.raises(TypeError, match="not Pool"):
                await guard.check(pool, "a", 5)
            async with pool.acquire() as connection:
                await guard.create(connection)
                with pytest.raises(ValueError, match="no transaction"):
                    await guard.check(connection, "a", 5)
                async with connection.transaction():
                    await guard.check(connection, "a", 5)

    asyncio.run(scenario())


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("mistake", ["discarded", "kept", "in a helper", "in a thread"])
def test_await_is_forgotten__the_write_does_not_commit(tmp_path, mistake: str) -> None:
    server = Server("sqlite", {"database": str(tmp_path / "orders.db")})
    database = Connector(server, "AsyncSession")

    def helper(session: AsyncSession) -> Any:
        return guard.check(session, "a", 5)

    async def write() -> None:
        async with database.connect() as connection:
            await connection.execute("SELECT 1")
            kept = []
            if mistake == "discarded":
                guard.check(connection.target, "a", 5)
            elif mistake == "kept":
                kept.append(guard.check(connection.target, "a", 5))
            elif mistake == "in a helper":
                helper(connection.target)
            else:
                await asyncio.to_thread(helper, connection.target)
            await connection.execute(f"INSERT INTO {guard._table} VALUES ('order', 0, 0)")
            await connection.commit()

    guard = asyncio.run(new_guard(database, "forgotten"))
    expected = TypeError if mistake in ("discarded", "in a thread") else asyncio.CancelledError
    with pytest.raises(expected, match=r"test_sql_guard.py:\d+ .* write `await guard.check"):
        asyncio.run(write())
    with closing(sqlite3.connect(tmp_path / "orders.db")) as connection:
        assert connection.execute(f"SELECT * FROM {guard._table}").fetchall() == []


def test_check_is_awaited_indirectly__it_runs(tmp_path) -> None:
    async def scenario() -> None:
        guard, engine = SqlGuard(), create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/a.db")
        session = async_scoped_session(async_sessionmaker(engine), lambda: None)
        with pytest.raises(TypeError, match="not AsyncEngine"):
            await guard.create(engine)
        await asyncio.gather(guard.create(session))
        await asyncio.wait_for(guard.check(session, "a", 5), 3_600)
        with pytest.raises(StaleToken):
            await asyncio.create_task(guard.check(session, "a", 4))
        await session.remove()
        await engine.dispose()

    asyncio.run(scenario())


def test_wrapper_hides_that_a_cursor_is_async__the_check_is_refused() -> None:
    class Wrapper:
        rowcount = 1

        def execute(self, *_: Any) -> Any:
            return asyncio.sleep(0)

    with pytest.raises(TypeError, match="nothing was checked"):
        SqlGuard().check(Wrapper(), "a", 5)


def test_decorator_hides_a_sessions_async_def__the_check_still_runs(tmp_path) -> None:
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    class Session(AsyncSession):
        def execute(self, *args, **kwargs):  # as in SQLModel
            return super().execute(*args, **kwargs)

    async def main():
        engine, guard = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/db"), SqlGuard()
        async with Session(engine) as session:
            await guard.create(session)
            await guard.check(session, "orders", 2)
            with pytest.raises(StaleToken):
                await guard.check(session, "orders", 1)
        await engine.dispose()

    asyncio.run(main())
