"""SqlGuard on real databases: transactions, and many workers at once."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import psycopg
import pymysql
import pytest

from dss.guards import SqlGuard, StaleToken
from helpers.marks import smoke_first
from helpers.processes.sql_servers import mariadb_server, postgres_server

WORKERS = 8


class Database(NamedTuple):
    paramstyle: str
    connect: Callable[[bool], Any]
    """Opens a connection. The argument turns autocommit on or off."""

    def guard(self, table: str) -> SqlGuard:
        return SqlGuard(table, paramstyle=self.paramstyle)


@pytest.fixture(scope="module")
def postgres() -> Iterator[str]:
    with postgres_server() as dsn:
        yield dsn


@pytest.fixture(scope="module", params=["sqlite", *smoke_first(2, ["postgres", "mariadb"])])
def database(request: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Database]:
    if request.param == "sqlite":
        path: Path = tmp_path_factory.mktemp("sqlite") / "fences.db"

        def connect(autocommit: bool) -> sqlite3.Connection:
            return sqlite3.connect(path, isolation_level=None if autocommit else "")

        yield Database(sqlite3.paramstyle, connect)
    elif request.param == "postgres":
        dsn = request.getfixturevalue("postgres")
        yield Database(
            psycopg.paramstyle, lambda autocommit: psycopg.connect(dsn, autocommit=autocommit)
        )
    else:
        with mariadb_server() as where:
            yield Database(
                pymysql.paramstyle,
                lambda autocommit: pymysql.connect(**where, autocommit=autocommit),
            )


def together(work: Callable[[int], None]) -> None:
    """Run `work` concurrently in one thread per worker, and re-raise any thread's exception."""
    gate = threading.Barrier(WORKERS)
    errors: list[BaseException] = []

    def run(number: int) -> None:
        gate.wait()
        try:
            work(number)
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=run, args=(number,)) for number in range(WORKERS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]


@pytest.mark.parametrize("autocommit", [False, True])
def test_table_made_by_many_workers_at_once__none_fails(
    database: Database, autocommit: bool
) -> None:
    for number in range(3):
        guard = database.guard(f"made_{autocommit}_{number}")

        def make(worker: int, guard: SqlGuard = guard) -> None:
            with closing(database.connect(autocommit)) as connection:
                guard.create(connection.cursor())
                connection.commit()

        together(make)


def test_first_use_by_many_holders_at_once__only_stale_ones_are_refused(
    database: Database,
) -> None:
    guard = database.guard("first")
    with closing(database.connect(True)) as connection:
        guard.create(connection.cursor())
    passed: list[int] = []
    refused: list[StaleToken] = []

    def check(worker: int) -> None:
        with closing(database.connect(False)) as connection:
            try:
                guard.check(connection.cursor(), "a", worker + 1)
                passed.append(worker + 1)
                connection.commit()
            except StaleToken as stale:
                refused.append(stale)
                connection.rollback()

    together(check)
    assert len(passed) + len(refused) == WORKERS
    assert passed == sorted(passed), "an older holder came after a newer one"
    assert passed[-1] == WORKERS
    assert all(stale.newest is not None and stale.token < stale.newest for stale in refused)


def test_without_a_transaction__the_check_is_refused_and_says_what_to_do(
    database: Database,
) -> None:
    guard = database.guard("autocommit")
    with closing(database.connect(True)) as connection:
        cursor = connection.cursor()
        guard.create(cursor)
        for _ in ("first use", "known lock"):
            with pytest.raises(ValueError, match=r"no transaction is open.*atomic.*BEGIN"):
                guard.check(cursor, "a", 5)
        cursor.execute("BEGIN")
        guard.check(cursor, "a", 5)
        cursor.execute("COMMIT")


def test_old_holder__writes_nothing_after_a_newer_token_was_seen(database: Database) -> None:
    guard = database.guard("orders")
    with closing(database.connect(False)) as old, closing(database.connect(False)) as new:
        guard.create(old.cursor())
        old.commit()
        guard.check(old.cursor(), "a", 7)
        old.commit()
        guard.check(new.cursor(), "a", 9)
        new.commit()
        with pytest.raises(StaleToken) as stale:
            guard.check(old.cursor(), "a", 7)
        assert stale.value.newest == 9
        old.rollback()
        guard.check(old.cursor(), "A", 1)  # a different lock, whatever the collation
        old.rollback()


@pytest.mark.slow
@pytest.mark.smoke
def test_psycopg_transaction_block__counts_as_a_transaction_under_autocommit(postgres: str) -> None:
    with psycopg.connect(postgres, autocommit=True) as connection:
        guard = SqlGuard(paramstyle=psycopg.paramstyle)
        guard.create(connection.cursor())
        with connection.transaction():
            guard.check(connection.cursor(), "a", 5)
