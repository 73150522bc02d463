"""A temporary PostgreSQL server with the default settings, so that each commit waits for fsync."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg

CONNECTIONS_MAX = 500


def program(name: str) -> str | None:
    """Return the path of one of PostgreSQL's programs, which Debian does not put on PATH."""
    places = Path("/usr/lib/postgresql").glob(f"*/bin/{name}")
    return shutil.which(name) or next(map(str, places), None)


def query(url: str, sql: str) -> list[Any]:
    """Execute statements on a new connection, and return the rows of the first."""
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(sql)
        return cursor.fetchall() if cursor.description else []


class Postgres:
    """A server whose Unix socket is in `folder`."""

    def __init__(self, folder: str) -> None:
        self.folder = folder

    def url(self, database: str = "postgres") -> str:
        return f"postgresql://postgres@/{database}?host={self.folder}"

    def new_database(self) -> str:
        """Create an empty database, and return its name."""
        name = f"bench_{uuid4().hex}"
        query(self.url(), f"CREATE DATABASE {name}")
        return name

    def reset_statements(self) -> None:
        query(self.url(), "SELECT pg_stat_statements_reset()")

    def statements(self, database: str) -> dict[str, int]:
        """Return how often the server has executed each statement since the last reset."""
        sql = (
            "SELECT query, SUM(calls)::int FROM pg_stat_statements JOIN pg_database ON oid = dbid "
            f"WHERE datname = '{database}' GROUP BY query ORDER BY 2 DESC"
        )
        return dict(query(self.url(), sql))


@contextmanager
def running_postgres() -> Iterator[Postgres]:
    user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root.
    with tempfile.TemporaryDirectory(prefix="dss-bench-") as folder:
        if subprocess.check_output(["stat", "-f", "-c", "%T", folder]).strip() == b"tmpfs":
            raise SystemExit(f"fsync does nothing in {folder}: set TMPDIR to a folder on a disk")
        if user:
            shutil.chown(folder, user)
        data = f"{folder}/data"
        create = [program("initdb"), "--auth=trust", "--username=postgres", "--encoding=UTF8", data]
        subprocess.run(create, user=user, cwd=folder, stdout=subprocess.DEVNULL, check=True)
        command = [
            program("postgres"), "-D", data, "-k", folder, "--listen_addresses=",
            f"--max_connections={CONNECTIONS_MAX}", "--shared_preload_libraries=pg_stat_statements",
        ]  # fmt: skip
        log = Path(folder, "log")
        with log.open("wb") as out:
            process = subprocess.Popen(command, user=user, cwd=folder, stdout=out, stderr=out)
        try:
            server = Postgres(folder)
            while process.poll() is None:
                with suppress(psycopg.OperationalError):
                    query(server.url(), "CREATE EXTENSION pg_stat_statements")
                    break
                time.sleep(0.1)
            else:
                raise RuntimeError(f"PostgreSQL has not started:\n{log.read_text()}")
            yield server
        finally:
            process.send_signal(signal.SIGQUIT)  # An immediate shutdown: the data is disposable.
            process.wait()
