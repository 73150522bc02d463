"""Workflows and their signals in an outbox, on real databases and a real cluster."""

import asyncio
import random
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from uuid import uuid4

import pytest
from outbox_lab import DRIVERS, Abort, SqlAlchemySender, create_tables, query, running

from dss.base.backoff import Backoff
from dss.client import Conflict, Unavailable, Worker, connect
from dss.client.queues.requests import QueueRequests
from dss.client.worker.outbox import reader, relay, signal_forwarding, table
from dss.client.worker.outbox.rows import new_id
from dss.testing import run_until_empty
from helpers.processes.dss_up import environment
from helpers.waiting import run, until

pytestmark = pytest.mark.slow

RELAY_OF_0_4_0 = """
import sys
import sqlalchemy as sa
from dss.client import sync
from dss.sqlalchemy import Outbox, outbox_table
from dss.testing import run_until_empty

with sync.connect(sys.argv[1]) as client:
    worker = sync.Worker(client, queue=sys.argv[3])
    worker.task("other")(print)
    assert not hasattr(worker, "workflow")
    Outbox(worker, sa.create_engine(sys.argv[2]), outbox_table(sa.MetaData()))
    run_until_empty(worker, check=False)
"""


@dataclass
class Approval:
    day: date


class Site:
    """A worker whose workflow returns its first signals, and its outbox."""

    def __init__(self, client, url):
        self.client, self.url = client, url
        self.worker = Worker(client, queue=f"signals-{uuid4().hex}")
        self.sender = SqlAlchemySender(self.worker, url)

        @self.worker.workflow("collect", result_ttl=600)
        async def collect(run, count):
            return [await run.signal("vote", step=str(number)) for number in range(count)]

        self.collect = collect

    async def signal(self, run_id, value, workflow=None, **options):
        async with self.sender.transaction() as session:
            workflow = workflow or self.collect
            return await self.sender.signal(session, workflow, run_id, "vote", value, **options)

    async def drain(self):
        own = relay.Relay(self.sender.outbox, self.client)
        try:
            return await own.drain()
        finally:
            await own.close()

    def row(self, row_id):
        return query(self.url, "SELECT state, error FROM dss_outbox WHERE id = :id", id=row_id)[0]


@pytest.fixture
def driver():
    return "postgresql+asyncpg"


@pytest.fixture
def play(cluster, new_database, driver):
    url = new_database(driver)
    create_tables(url)

    def with_site(scenario):
        async def main():
            async with connect(cluster.endpoints()) as client:
                site = Site(client, url)
                try:
                    await scenario(site)
                finally:
                    await site.sender.close()

        run(main(), 180)

    return with_site


@pytest.mark.parametrize("driver", DRIVERS)
def test_run_and_signals_in_one_transaction__arrive_in_order_unless_rolled_back(play, caplog):
    async def scenario(site):
        sender, collect = site.sender, site.collect
        async with sender.transaction() as session:
            run_id = await sender.send(session, collect, 3)
            first = await sender.signal(session, collect, run_id, "vote", 1)
            with suppress(Abort):
                async with sender.savepoint(session):
                    await sender.signal(session, collect, run_id, "vote", "rolled back")
                    raise Abort
            for value in (2, "a duplicate"):
                await sender.signal(session, collect, run_id, "vote", value, dedup_id="second")
        assert (await site.worker.status(first)).reason == "outbox"
        with pytest.raises(Conflict, match="only after a refusal"):
            await site.worker.cancel(first)
        await run_until_empty(site.worker)
        assert (await site.worker.status(first)).state == "succeeded"
        assert (await collect.status(run_id)).reason == "workflow"
        await site.signal(run_id, 3)
        await run_until_empty(site.worker)
        assert await collect.result(run_id) == [1, 2, 3]

    play(scenario)
    assert "stays in the outbox" not in caplog.text


def test_typed_signal_of_a_run_in_another_queue__arrives_through_a_running_worker(play):
    async def scenario(site):
        @site.worker.workflow("approve", result_ttl=60, queue=f"other-{uuid4().hex}")
        async def approve(run) -> Approval:
            return await run.signal("vote", type=Approval)

        moved = approve.with_options(queue=site.worker.queue)
        async with running(site.worker):
            run_id = await site.sender.commit(moved)
            await site.signal(run_id, Approval(date(2027, 1, 2)), approve)
            assert await moved.result(run_id) == Approval(date(2027, 1, 2))

    play(scenario)


def test_relay_died_before_its_update__the_signal_counts_once(play):
    async def scenario(site):
        run_id = await site.sender.commit(site.collect, 2)
        first = await site.signal(run_id, 1)
        [(message,)] = query(site.url, "SELECT message FROM dss_outbox WHERE id = :id", id=first)
        revert = "UPDATE dss_outbox SET state = 'pending', due_ms = 0, message = :m WHERE id = :id"
        for value in (2, None):  # The second repetition follows the run's end.
            await run_until_empty(site.worker)
            query(site.url, revert, m=message, id=first)
            if value:
                await site.signal(run_id, value)
        await run_until_empty(site.worker)
        assert (await site.collect.result(run_id), site.row(first)) == ([1, 2], ("sent", None))

    play(scenario)


@pytest.mark.parametrize("driver", ["postgresql+asyncpg", "mysql+aiomysql"])
def test_run_commits_after_its_signal__no_other_signal_waits_and_none_overtakes(play, monkeypatch):
    monkeypatch.setattr(signal_forwarding, "COMMIT_MS", 600_000)
    monkeypatch.setattr(table, "DEFER_MS", 3_000)

    async def scenario(site):
        other_id = await site.sender.commit(site.collect, 1)
        async with site.sender.transaction() as session:
            run_id = await site.sender.send(session, site.collect, 2)
            early, other = await site.signal(run_id, 1), await site.signal(other_id, 0)
            assert await site.drain() == (1, [])
            assert (site.row(early), site.row(other)) == (("pending", None), ("sent", None))
        await site.signal(run_id, 2)
        await run_until_empty(site.worker)
        assert await site.collect.result(run_id) == [1, 2]

    play(scenario)


def test_queue_is_full_of_waiting_runs__their_signals_pass_its_pending_rows(play, monkeypatch):
    monkeypatch.setattr(signal_forwarding, "COMMIT_MS", 0)

    async def scenario(site):
        await site.client.queue(site.worker.queue).create(max_length=1)
        first, second = [await site.sender.commit(site.collect, 1) for _ in range(2)]
        waiting = await site.signal(second, 2)
        async with running(site.worker):
            due = "SELECT due_ms FROM dss_outbox WHERE id = :id"
            await until(lambda: query(site.url, due, id=waiting) != [(0,)])
            assert site.row(waiting) == ("pending", None)
            await site.signal(first, 1)
            assert [await site.collect.result(run_id) for run_id in (first, second)] == [[1], [2]]

    play(scenario)


@pytest.mark.parametrize(("seed", "driver"), [*enumerate(DRIVERS)])
def test_requests_fail_at_random__each_run_gets_its_signals_once_and_in_order(
    play, monkeypatch, seed
):
    chance, call, blocked = random.Random(seed), QueueRequests.call, set()

    async def failing(self, op, args, *more, **named):
        if op == "run.signal" and (args["id"] in blocked or chance.random() < 0.15):
            if args["id"] not in blocked and chance.random() < 0.5:
                await call(self, op, args, *more, **named)
            raise Unavailable("no leader")
        return await call(self, op, args, *more, **named)

    monkeypatch.setattr(QueueRequests, "call", failing)
    monkeypatch.setattr(table, "DEFER_MS", 100)
    # The blocked run's signals fill more than a batch, and are parked during each backoff.
    monkeypatch.setattr(table, "BATCH_ROWS", 5)
    monkeypatch.setattr(reader, "BATCH_ROWS", 5)
    monkeypatch.setattr(relay, "FAILURE_BACKOFF", Backoff(0.2, 0.2))

    async def scenario(site):
        run_ids = [await site.sender.commit(site.collect, 8) for _ in range(6)]
        blocked.add(run_ids[0])
        async with running(site.worker):
            for value in range(8):
                for run_id in chance.sample(run_ids, len(run_ids)):
                    await site.signal(run_id, value)
                await asyncio.sleep(chance.random() / 10)
            for run_id in reversed(run_ids):
                blocked.discard(run_id)
                assert await site.collect.result(run_id) == [*range(8)]

    play(scenario)


def test_undeliverable_signals__stay_visible_until_they_are_cancelled(play, monkeypatch, caplog):
    monkeypatch.setattr(signal_forwarding, "COMMIT_MS", 0)

    async def scenario(site):
        ended = await site.collect.send(0)
        plain = await site.worker.task("plain")(print).send()
        await run_until_empty(site.worker)
        cancelled = await site.sender.commit(site.collect, 1)
        assert (await site.collect.cancel(cancelled)).state == "cancelled"
        causes = {ended: "has ended", cancelled: "has ended", plain: "no run", new_id(): "no run"}
        rows = {await site.signal(run_id, 1): cause for run_id, cause in causes.items()}
        good = await site.sender.commit(site.collect, 1)
        await site.signal(good, 7)
        with pytest.raises(AssertionError, match="the signal 'vote' for run"):
            await run_until_empty(site.worker)
        assert await site.collect.result(good) == [7]
        for row_id, cause in rows.items():
            assert cause in (await site.worker.status(row_id)).detail
            assert row_id in caplog.text
            assert (await site.worker.cancel(row_id)).state == "cancelled"
        assert await site.drain() == (0, [])

    play(scenario)


@pytest.mark.parametrize("driver", ["sqlite+pysqlite"])
def test_relay_of_0_4_0__leaves_a_signal_for_a_newer_one(play, cluster, released):
    async def scenario(site):
        run_id = await site.collect.send(1)
        row_id = await site.signal(run_id, 1)
        command = [sys.executable, "-c", RELAY_OF_0_4_0, cluster.endpoints(), site.url, uuid4().hex]
        env = environment() | {"PYTHONPATH": str(released)}
        await asyncio.to_thread(subprocess.run, command, env=env, check=True, timeout=120)
        state, error = site.row(row_id)
        assert (state, error.partition(":")[0]) == ("pending", "its row cannot be read")
        async with running(site.worker):
            assert await site.collect.result(run_id, wait=120) == [1]

    play(scenario)
