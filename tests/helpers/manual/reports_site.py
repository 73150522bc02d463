"""Runs a copy of examples/reports outside the checkout, on a PostgreSQL server of its own."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psycopg
from psycopg.conninfo import conninfo_to_dict

from helpers.manual.examples import ROOT
from helpers.processes.dss_up import environment, request
from helpers.processes.free_ports import free_port
from helpers.processes.sql_servers import postgres_server
from helpers.waiting import wait_until

TIMEOUT_S = 120
_SAVES_WAIT_FOR_A_LOCK = """
    CREATE OR REPLACE FUNCTION wait_for_test() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END';
    CREATE OR REPLACE TRIGGER wait_for_test BEFORE UPDATE OF csv ON reports
        EXECUTE FUNCTION wait_for_test();
"""


class ReportsSite:
    """The example's programs. Each writes to the test's own output."""

    def __init__(self, folder: Path, dsn: str, endpoints: str, stack: ExitStack) -> None:
        self.folder = folder
        self.dsn = dsn
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.database_url = "postgresql+asyncpg://{user}@/{dbname}?host={host}".format_map(
            conninfo_to_dict(dsn)
        )
        self.env = environment() | {
            "DATABASE_URL": self.database_url,
            "DSS_ENDPOINTS": endpoints,
            "QUERY_DELAY_S": "0",
        }
        self._stack = stack

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Start `python -m ARGUMENTS`, which is killed when the site ends."""
        command = [sys.executable, "-m", *arguments]
        process = subprocess.Popen(command, cwd=self.folder, env=self.env)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def run(self, *arguments: str) -> None:
        assert self.start(*arguments).wait(TIMEOUT_S) == 0, arguments

    def start_web(self) -> subprocess.Popen[bytes]:
        process = self.start("uvicorn", "app.main:app", f"--port={self.port}")
        _wait_until_served(process, f"{self.url}/openapi.json")
        return process

    def start_worker(self, *options: str) -> subprocess.Popen[bytes]:
        port = free_port()
        process = self.start("dss.cli.main", "worker", "app.tasks", f"--health={port}", *options)
        _wait_until_served(process, f"http://127.0.0.1:{port}/readyz")
        return process

    @contextmanager
    def saves_blocked(self) -> Iterator[None]:
        """Keep each build running at 100 percent, by blocking the statement that saves its file."""
        with psycopg.connect(self.dsn, autocommit=True) as connection:
            connection.execute(_SAVES_WAIT_FOR_A_LOCK)
            connection.execute("SELECT pg_advisory_lock(1)")
            yield


def _wait_until_served(process: subprocess.Popen[bytes], url: str) -> None:
    def served() -> bool:
        assert process.poll() is None, process.args
        return request("GET", url).status == 200

    wait_until(f"{url} responds", served, TIMEOUT_S)


@contextmanager
def reports_site(folder: Path, endpoints: str = "") -> Iterator[ReportsSite]:
    """Copy the example into `folder`, and start its database, which has no tables yet."""
    copy = shutil.copytree(ROOT / "examples/reports", folder / "copy")
    with postgres_server() as dsn, ExitStack() as stack:
        yield ReportsSite(copy, dsn, endpoints, stack)
