"""Real PostgreSQL, MariaDB and MySQL servers for tests, each on a temporary Unix socket."""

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

from helpers.controlled_clock import external_server


def server_program(name: str, package: str) -> str:
    """Return the path of a server program, or skip the test if it is not installed.

    Debian does not put PostgreSQL's programs on PATH, so its directories are searched too.
    """
    places = [*Path("/usr/lib/postgresql").glob(f"*/bin/{name}"), *Path("/usr/sbin").glob(name)]
    found = shutil.which(name) or next(map(str, places), None)
    if found is None:
        pytest.skip(f"{name} is not installed (apt-get install {package})")
    return found


@contextmanager
def _folder() -> Iterator[tuple[str, str | None]]:
    """Yield a temporary folder, and the user to run the server as (None for the current user).

    PostgreSQL and MariaDB refuse to run as root, so root runs them as `nobody`.
    """
    # Prefer a RAM disk, where creating tables is faster. pytest's tmp_path cannot be used, because
    # other users cannot access it.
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
    command: list[str],
    folder: str,
    user: str | None,
    probe: Callable[[], Any],
    stop: signal.Signals = signal.SIGQUIT,
) -> Iterator[None]:
    """Run a server for the duration of the block, which starts once `probe` succeeds."""
    log = Path(folder, "log")
    with log.open("wb") as out:
        process = subprocess.Popen(command, user=user, cwd=folder, stdout=out, stderr=out)
    try:
        while True:
            assert process.poll() is None, log.read_text()
            with suppress(OSError, psycopg.OperationalError):
                probe()
                break
            time.sleep(0.05)
        with external_server():
            yield
    finally:
        process.send_signal(stop)  # immediate shutdown: the data is disposable
        process.wait(60)


@contextmanager
def postgres_server(**settings: object) -> Iterator[str]:
    """Run a PostgreSQL server with some settings, and yield its DSN."""
    initdb, postgres = (server_program(name, "postgresql") for name in ("initdb", "postgres"))
    with _folder() as (folder, user):
        data = f"{folder}/data"
        make = [initdb, "--no-sync", "--auth=trust", "--username=postgres", "--encoding=UTF8", data]
        subprocess.run(make, user=user, cwd=folder, stdout=subprocess.DEVNULL, check=True)
        run = [postgres, "-D", data, "-k", folder, "-c", "listen_addresses=", "-c", "fsync=off"]
        run += [f"--{name}={value}" for name, value in settings.items()]
        dsn = f"host={folder} user=postgres dbname=postgres"
        with _running(run, folder, user, lambda: psycopg.connect(dsn).close()):
            yield dsn


def stop_postgres(folder: str) -> None:
    """Shut down the `postgres_server` with this socket folder, and keep its data."""
    command = [server_program("pg_ctl", "postgresql"), "-D", "data", "-m", "fast", "stop"]
    user = Path(folder).owner() if os.geteuid() == 0 else None
    subprocess.run(command, user=user, cwd=folder, stdout=subprocess.DEVNULL, check=True)


@contextmanager
def postgres_starting_up(folder: str) -> Iterator[Callable[[], None]]:
    """Start a stopped server again. It is "starting up" until the yielded function is called."""
    ready = Path(folder, "ready")
    Path(folder, "data/recovery.signal").touch()
    run = [server_program("postgres", "postgresql"), "-D", "data", "-k", folder]
    run += ["--listen_addresses=", "--fsync=off", "--hot_standby=off"]
    run += [f"--restore_command=until [ -e {ready} ]; do sleep 0.05; done; false"]
    user = Path(folder).owner() if os.geteuid() == 0 else None
    with _running(run, folder, user, Path(folder, ".s.PGSQL.5432").stat):
        yield ready.touch


@contextmanager
def pgbouncer(server_folder: str, pool_size: int = 20) -> Iterator[str]:
    """Run PgBouncer in transaction mode before a `postgres_server`, and yield its socket's folder.

    Consecutive transactions use different sessions of the server, if the pool has several.
    """
    program = server_program("pgbouncer", "pgbouncer")
    with _folder() as (folder, user):
        Path(folder, "users").write_text('"postgres" ""\n')
        Path(folder, "ini").write_text(
            f"[databases]\n* = host={server_folder} port=5432\n"
            f"[pgbouncer]\nunix_socket_dir = {folder}\nlisten_port = 5432\nauth_type = trust\n"
            "auth_file = users\npool_mode = transaction\nserver_round_robin = 1\n"
            f"default_pool_size = {pool_size}\n"
        )
        dsn = f"host={folder} user=postgres dbname=postgres"
        # It has no handler for SIGQUIT, which a shell's background job ignores.
        with _running(
            [program, "ini"], folder, user, lambda: psycopg.connect(dsn).close(), signal.SIGKILL
        ):
            yield folder


@contextmanager
def mariadb_server() -> Iterator[dict[str, Any]]:
    """Run a MariaDB server and yield the keyword arguments for `pymysql.connect`."""
    mariadbd = server_program("mariadbd", "mariadb-server-core")
    with _folder() as (folder, user):
        command = [mariadbd, "--no-defaults", f"--datadir={folder}", "--innodb-flush-method=nosync"]
        with _serving_mysql(command, folder, user) as where:
            yield where


@contextmanager
def mysql_server() -> Iterator[dict[str, Any]]:
    """Run a server of MySQL itself, and yield the keyword arguments for `pymysql.connect`."""
    # MariaDB also installs a `mysqld`, so `.ci/run` gives MySQL's another name.
    found = shutil.which("mysqld-oracle") or shutil.which("mysqld")
    if found is None or b"MariaDB" in subprocess.check_output([found, "--version"]):
        pytest.skip("MySQL is not installed (.ci/run install)")
    with _folder() as (folder, user):
        command = [os.path.realpath(found), "--no-defaults", f"--datadir={folder}/data"]
        command += ["--skip-log-bin", "--performance-schema=OFF", "--innodb-redo-log-capacity=8M"]
        if user:  # The program may be in root's home, which `nobody` cannot read.
            command.append("--user=root")
        subprocess.run([*command, "--initialize-insecure"], capture_output=True, check=True)
        with _serving_mysql([*command, "--mysqlx=OFF"], folder, None) as where:
            yield where


@contextmanager
def _serving_mysql(command: list[str], folder: str, user: str | None) -> Iterator[dict[str, Any]]:
    run = [*command, f"--socket={folder}/socket", "--skip-networking", "--skip-grant-tables"]
    # Without ssl_disabled, every connection loads all of the system's CA certificates.
    where = {"unix_socket": f"{folder}/socket", "user": "root", "ssl_disabled": True}
    with _running(run, folder, user, lambda: os.stat(where["unix_socket"]), signal.SIGKILL):
        with pymysql.connect(**where) as connection, connection.cursor() as cursor:
            cursor.execute("CREATE DATABASE test")
        yield {**where, "database": "test"}
