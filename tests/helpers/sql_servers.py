"""Real PostgreSQL and MariaDB for tests: in temporary folders, reached by a Unix socket there."""

from __future__ import annotations

import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psycopg
import pymysql
import pytest
from controlled_clock import external_server


def _program(name: str, package: str) -> str:
    """Debian keeps PostgreSQL's programs off PATH. Skips the test, saying so, without one."""
    places = Path("/usr/lib/postgresql").glob(f"*/bin/{name}")
    found = shutil.which(name) or next(map(str, places), None)
    if found is None:
        pytest.skip(f"{name} is not installed (apt-get install {package})")
    return found


@contextmanager
def _folder() -> Iterator[tuple[str, str | None]]:
    """A new folder, and the user whose it is: neither server likes to be root's."""
    # In memory where there is room for it: a disk makes tables slowly. (pytest's own folders are
    # closed to other users.)
    memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    folder = tempfile.mkdtemp(prefix="dss-sql-", dir=memory)
    user = "nobody" if os.geteuid() == 0 else None
    if user:
        os.chown(folder, pwd.getpwnam(user).pw_uid, -1)
    try:
        yield folder, user
    finally:
        shutil.rmtree(folder)


@contextmanager
def _running(
    command: list[str], folder: str, user: str | None, reach: Callable[[], Any]
) -> Iterator[None]:
    """Until the block's end; begins once `reach` raises no OSError or driver's error."""
    log = Path(folder, "log")
    with log.open("wb") as out:
        process = subprocess.Popen(command, user=user, cwd=folder, stdout=out, stderr=out)
    try:
        while True:
            assert process.poll() is None, log.read_text()
            with suppress(OSError, psycopg.OperationalError):
                reach()
                break
            time.sleep(0.05)
        with external_server():
            yield
    finally:
        process.send_signal(signal.SIGQUIT)  # at once: nobody needs its data
        process.wait(60)


@contextmanager
def postgres_server() -> Iterator[str]:
    """Yields its DSN."""
    initdb, postgres = (_program(name, "postgresql") for name in ("initdb", "postgres"))
    with _folder() as (folder, user):
        data = f"{folder}/data"
        make = [initdb, "--no-sync", "--auth=trust", "--username=postgres", "--encoding=UTF8", data]
        subprocess.run(make, user=user, cwd=folder, stdout=subprocess.DEVNULL, check=True)
        run = [postgres, "-D", data, "-k", folder, "-c", "listen_addresses=", "-c", "fsync=off"]
        dsn = f"host={folder} user=postgres dbname=postgres"
        with _running(run, folder, user, lambda: psycopg.connect(dsn).close()):
            yield dsn


@contextmanager
def mariadb_server() -> Iterator[dict[str, Any]]:
    """Yields what PyMySQL's `connect` wants."""
    mariadbd = _program("mariadbd", "mariadb-server-core")
    with _folder() as (folder, user):
        run = [
            mariadbd, "--no-defaults", f"--datadir={folder}", f"--socket={folder}/socket",
            "--skip-networking", "--skip-grant-tables", "--innodb-flush-method=nosync",
        ]  # fmt: skip
        # Else each connection reads all of the machine's certificates.
        where = {"unix_socket": f"{folder}/socket", "user": "root", "ssl_disabled": True}
        with _running(run, folder, user, lambda: os.stat(where["unix_socket"])):
            with pymysql.connect(**where) as connection, connection.cursor() as cursor:
                cursor.execute("CREATE DATABASE test")
            yield {**where, "database": "test"}
