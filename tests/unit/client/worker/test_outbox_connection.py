"""The outbox's connection to a database that is slow, silent or broken, in virtual time."""

import asyncio
import time

import pytest
from sqlalchemy.util import await_, greenlet_spawn

from dss.client.clock import clock_s
from dss.client.worker.outbox import connection as module
from dss.client.worker.outbox.connection import Connection
from dss.client.worker.outbox.database import Database, DatabaseError, Response
from helpers.waiting import run, until

STEP_S = 0.1
"""Stands for `OVERDUE_S`."""


@pytest.fixture(autouse=True)
def short_times(monkeypatch):
    monkeypatch.setattr(module, "OVERDUE_S", STEP_S)
    monkeypatch.setattr(module, "TICK_S", STEP_S / 4)
    monkeypatch.setattr(module, "CLOSE_S", STEP_S / 4)


class Server:
    """A database whose driver, like a blocking one, ignores cancellation."""

    def __init__(self):
        self.connect_s = self.statement_s = 0.0
        self.error = None
        self.links = []
        self.is_down = False
        self.has_ended = False

    def connection(self, timeout_s):
        database = Database(
            "mysql", "format", "dss_outbox", "shop", str, "", "", "", self._connect, greenlet_spawn
        )
        return Connection(database, timeout_s)

    def _connect(self):
        link = Link(self)
        self.links.append(link)
        link.wait(self.connect_s)
        return link

    def fail_over(self):
        self.is_down = True
        for link in self.links:
            link.is_silent = True


class Link:
    driver = None

    def __init__(self, server):
        self._server = server
        self.is_silent = server.is_down
        self.is_closed = False

    def wait(self, seconds):
        end_s = clock_s() + seconds
        while (self.is_silent or clock_s() < end_s) and not self._server.has_ended:
            try:
                await_(asyncio.sleep(STEP_S / 10))
            except asyncio.CancelledError:
                continue

    def execute(self, sql, _):
        if not sql.startswith("SET"):
            self.wait(self._server.statement_s)
            if self._server.error:
                raise self._server.error
        return Response([(1,)], 0)

    def close(self):
        self.is_closed = True


def play(scenario, timeout_s):
    async def main():
        server = Server()
        connection = server.connection(timeout_s)
        try:
            await scenario(server, connection)
        finally:
            server.has_ended = True
            await connection.close()
            await asyncio.gather(*connection._closing)
        assert all(link.is_closed for link in server.links)

    run(main())


def test_failover__the_next_attempt_after_it_succeeds():
    async def scenario(server, connection):
        await connection.execute("SELECT 1")
        server.fail_over()
        statement = asyncio.create_task(connection.execute("SELECT 1"))
        await until(lambda: len(server.links) == 6)
        server.is_down = False
        await statement
        assert len(server.links) == 7

    play(scenario, 3_600)


@pytest.mark.parametrize("step", ["connect_s", "statement_s"])
def test_slow_database__still_works(step):
    async def scenario(server, connection):
        setattr(server, step, 2.5 * STEP_S)
        for _ in range(2):
            await connection.execute("SELECT 1")

    play(scenario, 20 * STEP_S)


def test_driver_never_gives_up__sessions_are_bounded_and_the_error_says_so(monkeypatch):
    monkeypatch.setattr(module, "HUNG_SESSIONS_MAX", 2)

    async def scenario(server, connection):
        server.fail_over()
        for text in ("does not respond", "does not respond", "not given up 2 silent connections"):
            with pytest.raises(DatabaseError, match=text):
                await connection.execute("SELECT 1")
        server.is_down = False
        monkeypatch.setattr(module, "HUNG_RETRY_S", 0)
        await connection.execute("SELECT 1")

    play(scenario, STEP_S / 2)


def test_burst__waits_for_its_turn():
    async def scenario(server, connection):
        server.statement_s = STEP_S / 5
        await asyncio.gather(*[connection.execute("SELECT 1") for _ in range(30)])
        assert len(server.links) == 1

    play(scenario, 2 * STEP_S)


def test_burst_meets_a_failure__all_get_its_cause_without_waiting_one_after_another():
    async def scenario(server, connection):
        server.statement_s, server.error = STEP_S / 5, OSError("the disk is full")
        burst = [connection.execute("SELECT 1") for _ in range(1_000)]
        errors = await asyncio.gather(*burst, return_exceptions=True)
        assert str(errors[0]).endswith("the disk is full")
        assert {str(error) for error in errors} == {str(errors[0])}
        assert len(server.links) < 20

    play(scenario, 2 * STEP_S)


def test_stalled_event_loop__is_not_blamed_on_the_database(monkeypatch):
    stalls_s = []
    monkeypatch.setattr(module, "clock_s", lambda: time.monotonic() + sum(stalls_s))

    async def scenario(server, connection):
        server.statement_s = STEP_S / 2
        asyncio.get_running_loop().call_later(STEP_S / 10, stalls_s.append, 60)
        await connection.execute("SELECT 1")
        assert stalls_s

    play(scenario, 2 * STEP_S)
