"""The outbox of `dss.sqlalchemy`, on real databases and a real cluster."""

import asyncio
import logging
import re
import sqlite3
import time
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from uuid import uuid4

import pytest
import sqlalchemy as sa
from alembic import command
from alembic.config import Config
from outbox_lab import (
    DRIVERS,
    Abort,
    SqlAlchemySender,
    blocking_url,
    create_tables,
    engine_for,
    metadata,
    query,
    running,
)
from sqlalchemy.util import greenlet_spawn

from dss.client import Invalid, TaskFailed, TaskGone, Unavailable, Worker, connect
from dss.client.queues import task_lookups
from dss.client.worker import lookups
from dss.client.worker.outbox import base, relay, table
from dss.client.worker.outbox.connection import Connection
from dss.client.worker.outbox.database import DatabaseError
from dss.client.worker.outbox.reader import Reader
from dss.sqlalchemy.links import EngineLink
from dss.testing import run_until_empty
from helpers.processes.dss_up import request
from helpers.waiting import run, until

pytestmark = pytest.mark.slow
each_driver = pytest.mark.parametrize("driver", DRIVERS)
each_database = pytest.mark.parametrize(
    "driver", ["postgresql+asyncpg", "mysql+pymysql", "sqlite+pysqlite"]
)
ALEMBIC_ENV = """
from alembic import context

with context.config.attributes["engine"].begin() as connection:
    context.configure(connection, target_metadata=context.config.attributes["metadata"])
    context.run_migrations()
"""


class Site:
    """A worker with one task, and its outbox."""

    def __init__(self, client, url, queue=None, keep=86_400, **options):
        self.client, self.url = client, url
        self.worker = Worker(client, queue=queue or f"outbox-{uuid4().hex}", **options)
        self.queue = client.queue(self.worker.queue)
        self.ran = []
        self.sender = SqlAlchemySender(self.worker, url, keep=keep)
        self.commit = self.sender.commit

        @self.worker.task("echo", result_ttl=600)
        async def echo(value):
            self.ran.append(value)
            return value

        self.echo = echo

    def states(self):
        return [row.state for row in query(self.url, "SELECT state FROM dss_outbox ORDER BY seq")]

    async def other_queue(self, **settings):
        """Return a queue that no worker receives from, and the task that sends to it."""
        queue = self.client.queue(f"other-{uuid4().hex}")
        await queue.create(**settings)
        return queue, self.echo.with_options(queue=queue.name)


@pytest.fixture
def driver():
    return "postgresql+asyncpg"


@pytest.fixture
def url(new_database, driver):
    made = new_database(driver)
    create_tables(made)
    return made


@pytest.fixture
def open_site(cluster, url):
    @asynccontextmanager
    async def opened(endpoints=None, **options):
        async with connect(endpoints or cluster.endpoints()) as client:
            site = Site(client, url, **options)
            try:
                yield site
            finally:
                await site.sender.close()

    return opened


@pytest.fixture
def play(open_site):
    def with_site(scenario, **options):
        async def main():
            async with open_site(**options) as site:
                await scenario(site)

        run(main(), 180)

    return with_site


@pytest.fixture
def statements(monkeypatch):
    """Record the statements of the relays and the lookups."""
    seen, execute = [], Connection.execute

    def recording(self, sql, *args):
        seen.append((self, sql))
        return execute(self, sql, *args)

    monkeypatch.setattr(Connection, "execute", recording)
    return seen


async def receive_all(queue, count):
    messages = []
    while len(messages) < count:
        batch = await queue.receive(100, wait=5)
        messages += batch
        await queue.ack(*batch)
    return messages


def gauge(cluster, name, site):
    """Return the largest value of one of the outbox's metrics on any queue node."""
    pages = [request("GET", f"{url}/metrics").body.decode() for url in cluster.urls("queue")]
    pattern = rf'dss_queue_outbox_{name}{{queue="{site.worker.queue}"}} (\S+)'
    return max(map(float, re.findall(pattern, "".join(pages))), default=0)


def values_of(messages):
    return [message.body["args"][0] for message in messages]


@each_driver
@pytest.mark.smoke(first_only=True)
def test_send__delivers_only_what_commits(play):
    async def scenario(site):
        sender, discarded = site.sender, []
        with suppress(Abort):
            async with sender.transaction() as session:
                discarded.append(await sender.send(session, site.echo, "rolled back"))
                raise Abort
        async with sender.transaction() as session:
            with suppress(Abort):
                async with sender.savepoint(session):
                    discarded.append(await sender.send(session, site.echo, "savepoint"))
                    raise Abort
            kept = await sender.send(session, site.echo, "é\0 %s ? :x 😀")
            large = await sender.send(session, site.echo, "x" * 900_000)
        status = await site.echo.status(kept)
        assert (status.state, status.reason, status.name) == ("waiting", "outbox", "echo")
        async with running(site.worker):
            assert await site.echo.result(kept) == "é\0 %s ? :x 😀"
            assert len(await site.echo.result(large)) == 900_000
            final = [status async for status in site.echo.watch(kept)][-1]
        assert (final.state, final.task_id) == ("succeeded", kept)
        assert len(site.ran) == 2
        assert {(await site.echo.status(each)).state for each in discarded} == {"unknown"}
        assert query(site.url, "SELECT message FROM dss_outbox") == [(None,), (None,)]

    play(scenario)


@each_database
def test_send_many__keeps_the_order_of_a_key_across_batches(play):
    async def scenario(site):
        queue, task = await site.other_queue(partitions=3)
        sizes = [300_000 if number % 97 == 0 else 0 for number in range(1_500)]
        calls = [
            task.with_options(key=str(number % 7)).prepare([number, "x" * size])
            for number, size in enumerate(sizes)
        ]
        async with site.sender.transaction() as session:
            ids = await site.sender.send_many(session, calls)
            assert await site.sender.send_many(session, []) == []
        async with running(site.worker):
            messages = await receive_all(queue, len(calls))
        for key in range(7):
            own = [message for message in messages if message.key == str(key)]
            assert [value[0] for value in values_of(own)] == list(range(key, len(calls), 7))
            assert [message.headers["dss-outbox-id"] for message in own] == ids[key::7]

    play(scenario)


@pytest.mark.parametrize("driver", ["postgresql+psycopg_async", "mysql+aiomysql"])
def test_open_transaction__delays_no_later_one_and_is_not_missed(play):
    async def scenario(site):
        async with running(site.worker):
            async with site.sender.transaction() as session:
                first = await site.sender.send(session, site.echo, "first")
                waiter = asyncio.create_task(site.echo.result(first))
                watcher = asyncio.create_task(anext(aiter(site.echo.watch(first))))
                assert await site.echo.result(await site.commit(site.echo, "second")) == "second"
                await until(lambda: site.states() == ["sent"])
                assert not waiter.done()
            assert await waiter == "first"
            assert (await watcher).state != "unknown"

    play(scenario)


def test_dedup_id__drops_only_a_repetition_of_the_same_task(play):
    async def scenario(site):
        queue, task = await site.other_queue()
        other = site.worker.task("other", queue=queue.name)(task.function)
        site.worker.configure(queues=[site.worker.queue])
        first, second = (one.with_options(dedup_id="order-42") for one in (task, other))
        await first.send("direct")
        await site.commit(first, "repetition")
        await site.commit(second, "other task")
        async with running(site.worker):
            await until(lambda: "pending" not in site.states())
        assert sorted(values_of(await queue.receive(10))) == ["direct", "other task"]

    play(scenario)


def test_send__applies_all_options(play):
    async def scenario(site):
        queue, task = await site.other_queue()

        def send(value, **options):
            return site.commit(task.with_options(**options), value)

        delayed = await send("delayed", delay=3_600)
        timed = await send("timed", at=time.time() + 7_200)
        expired = await send("expired", ttl=0.001)
        await send("plain", headers={"tenant": "7"}, key="k", ttl=600)
        await send("urgent", priority=9)
        merged = [await send(f"unique {n}", unique_id="u") for n in range(2)]
        merged += [await send(f"dedup {n}", dedup_id="d") for n in range(2)]
        async with running(site.worker):
            await until(lambda: "pending" not in site.states())
        messages = await receive_all(queue, 4)
        assert values_of(messages) == ["urgent", "plain", "unique 0", "dedup 0"]
        assert (messages[1].key, messages[1].headers["tenant"]) == ("k", "7")
        # The row names the queue, so the task needs no `with_options` for a lookup.
        ids = [(await site.echo.status(each)).id for each in merged]
        assert ids == [messages[2].id] * 2 + [messages[3].id] * 2
        for task_id, seconds in ((delayed, 3_600), (timed, 7_200)):
            due_s = (await site.echo.status(task_id)).due_at.timestamp()
            assert seconds - 180 < due_s - time.time() <= seconds + 1
        assert (await site.echo.status(expired)).state == "expired"
        with pytest.raises(TaskGone, match="expired before it ran"):
            await site.echo.result(expired)

    play(scenario)


def test_send_and_status__work_while_dss_is_down(open_site):
    async def main():
        async with open_site("http://127.0.0.1:1") as offline:
            task_id = await offline.commit(offline.echo, 1)
            assert (await offline.echo.status(task_id)).reason == "outbox"
            with pytest.raises(TimeoutError, match="no worker has relayed it"):
                await offline.echo.result(task_id, wait=0)
        async with open_site(queue=offline.worker.queue) as site, running(site.worker):
            assert await site.echo.result(task_id) == 1

    run(main())


@each_database
def test_bad_rows__block_no_others_and_are_visible(play, cluster, caplog, monkeypatch):
    monkeypatch.setattr(relay, "SURVEY_S", 0.05)
    monkeypatch.setattr(relay, "LOG_S", 0.1)

    async def scenario(site):
        queue, task = await site.other_queue(ordered=True, max_bytes=5_000)
        await site.commit(task, 0)
        damaged = await site.commit(task, "damaged")
        urgent = await site.commit(task.with_options(priority=5), "an ordered queue refuses this")
        large = await site.commit(task, "x" * 6_000)
        await site.commit(task, 1)
        query(site.url, "UPDATE dss_outbox SET message = :m WHERE id = :id", m=b"\xff", id=damaged)
        async with running(site.worker):
            assert values_of(await receive_all(queue, 2)) == [0, 1]
            await until(lambda: gauge(cluster, "refused_rows", site) == 3)
            for task_id, text in ((damaged, "be read"), (urgent, "ordered"), (large, "max_bytes")):
                status = await site.echo.status(task_id)
                assert status.state == "waiting"
                assert text in status.detail
                assert caplog.text.count(f"{task_id} stays in the outbox") == 1
            await until(lambda: "of which 3 were refused" in caplog.text)
            await queue.create(max_bytes=50_000)
            assert values_of(await receive_all(queue, 1)) == ["x" * 6_000]
            for task_id in (damaged, urgent):
                assert (await site.echo.cancel(task_id)).state == "cancelled"
                with pytest.raises(TaskFailed, match="cancelled"):
                    await site.echo.result(task_id)

    play(scenario)


def test_full_queue__keeps_its_order_and_delays_no_other(play, cluster, caplog, monkeypatch):
    monkeypatch.setattr(relay, "SURVEY_S", 0.05)
    monkeypatch.setattr(relay, "BEHIND_S", 0.1)
    monkeypatch.setattr(relay, "LOG_S", 0.1)
    caplog.set_level(logging.INFO, "dss.worker")

    async def scenario(site):
        queue, task = await site.other_queue(max_length=150)
        async with site.sender.transaction() as session:
            await site.sender.send_many(session, map(task.prepare, range(600)))
        last = await site.commit(site.echo, "behind them")
        async with running(site.worker):
            assert await site.echo.result(last) == "behind them"
            await until(
                lambda: (
                    f"450 rows pending, of which 0 were refused. Queue '{queue.name}'"
                    in caplog.text
                )
            )
            await until(lambda: gauge(cluster, "lag_seconds", site) > 0)
            assert values_of(await receive_all(queue, 600)) == list(range(600))
            await until(lambda: "has caught up" in caplog.text)
            await until(lambda: gauge(cluster, "lag_seconds", site) == 0)

    play(scenario)


@pytest.mark.parametrize("driver", ["sqlite+pysqlite"])
def test_slow_database_with_parked_rows__all_queues_make_progress(play, monkeypatch):
    """Four statements take longer than the time for which a row is sent after its read."""
    monkeypatch.setattr(relay, "SEND_S", 1.0)
    monkeypatch.setattr("dss.client.worker.outbox.reader.DISCOVERY_S", 0)
    execute = Connection.execute

    async def slowly(self, *args):
        await asyncio.sleep(0.26)
        return await execute(self, *args)

    async def scenario(site):
        queue, task = await site.other_queue()
        await site.commit(task, "parked")
        await site.sender.outbox._table_for(site.client).park([queue.name])
        await site.commit(task, "behind it")
        await site.commit(site.echo, "not parked")
        monkeypatch.setattr(Connection, "execute", slowly)
        async with running(site.worker):
            await until(lambda: site.states() == ["sent"] * 3, 30)
        assert values_of(await receive_all(queue, 2)) == ["parked", "behind it"]

    play(scenario)


def test_cancel__wins_against_a_relay_that_has_read_the_row(play, monkeypatch):
    due = Reader.due

    async def scenario(site):
        task_id = await site.commit(site.echo, "cancelled")
        statuses = []

        async def cancel_after_read(self, excluded):
            rows = await due(self, excluded)
            if rows and not statuses:
                statuses.append(await site.echo.cancel(task_id))
            return rows

        monkeypatch.setattr(Reader, "due", cancel_after_read)
        async with running(site.worker):
            await site.echo.result(await site.commit(site.echo, "later"))
        assert [status.state for status in statuses] == ["cancelled"]
        assert site.ran == ["later"]
        with pytest.raises(TaskFailed, match="cancelled"):
            await site.echo.result(task_id)

    play(scenario)


@pytest.mark.parametrize("driver", ["sqlite+pysqlite"])
@pytest.mark.parametrize("is_read", [False, True], ids=["unread", "read by a relay"])
@pytest.mark.parametrize("other", ["sent", "earlier row", "later row"])
@pytest.mark.parametrize(
    ("option", "partitions"), [("unique_id", 1), ("dedup_id", 1), ("dedup_id", 4)]
)
def test_cancel_of_a_pending_row__spares_a_task_with_the_same_id(
    play, monkeypatch, option, partitions, other, is_read
):
    due = Reader.due

    async def scenario(site):
        await site.queue.create(partitions=partitions)
        task = site.echo.with_options(**{option: "v"})
        if other != "later row":
            kept = await (task.send("kept") if other == "sent" else site.commit(task, "kept"))
        cancelled = await site.commit(task, "cancelled")
        if other == "later row":
            kept = await site.commit(task, "kept")
        statuses = []

        async def cancel_after_read(self, excluded):
            rows = await due(self, excluded)
            if not statuses:
                statuses.append(await site.echo.cancel(cancelled))
            return rows

        if is_read:
            monkeypatch.setattr(Reader, "due", cancel_after_read)
        else:
            statuses.append(await site.echo.cancel(cancelled))
        await run_until_empty(site.worker)
        assert (site.ran, await site.echo.result(kept)) == (["kept"], "kept")
        statuses.append(await site.echo.status(cancelled))
        assert [status.state for status in statuses] == ["cancelled", "cancelled"]

    play(scenario)


@pytest.mark.parametrize(
    ("options", "due_s"),
    [({}, 60), ({"delay": 3_600}, 3_600), ({"at": time.time() + 90_000}, None), ({"ttl": 50}, 50)],
    ids=["plain", "delay", "at", "ttl"],
)
def test_cancel_fails_midway__the_task_is_neither_early_nor_late(play, monkeypatch, options, due_s):
    async def fail(*_, **__):
        raise Unavailable("lost")

    async def scenario(site):
        task_id = await site.commit(site.echo.with_options(**options), 1)
        due_at_s = time.time() + due_s if due_s else options["at"]
        monkeypatch.setattr(task_lookups, "cancel", fail)
        with pytest.raises(Unavailable, match="lost"):
            await site.echo.cancel(task_id)
        assert (await site.echo.status(task_id)).due_at.timestamp() == pytest.approx(
            due_at_s, abs=9
        )

    play(scenario)


def test_row_expires_after_an_unrecorded_send__its_status_is_the_messages(play):
    async def scenario(site):
        await site.queue.create(history=600)
        task_id = await site.commit(site.echo, 1)
        await run_until_empty(site.worker)
        query(site.url, "UPDATE dss_outbox SET state = 'expired', message_id = NULL")
        assert await site.echo.result(task_id) == 1

    play(scenario)


@pytest.mark.parametrize("driver", ["mysql+pymysql"])
def test_engine_reads_uncommitted_rows__the_relay_does_not(play):
    async def scenario(site):
        engine = site.sender.outbox.engine = engine_for(
            site.url, isolation_level="READ UNCOMMITTED"
        )
        with engine.connect() as connection:
            await site.commit(site.echo, "committed")
            site.sender.outbox.send(connection, site.echo, "uncommitted")
            with pytest.warns(RuntimeWarning, match="still open") as caught:
                await run_until_empty(site.worker)
        assert caught[0].filename == __file__
        engine.dispose()
        assert site.ran == ["committed"]

    play(scenario)


@pytest.mark.parametrize("driver", DRIVERS[:4])
def test_connect_event__also_sets_up_the_outboxs_connections(play):
    async def scenario(site):
        query(site.url, "CREATE SCHEMA shop; ALTER TABLE dss_outbox SET SCHEMA shop")
        engine = getattr(site.sender.engine, "sync_engine", site.sender.engine)

        @sa.event.listens_for(engine, "connect", insert=True)
        def use_schema(connection, _):
            connection.cursor().execute("SET search_path = shop")
            connection.commit()

        task_id = await site.commit(site.echo, 1)
        async with running(site.worker):
            assert await site.echo.result(task_id) == 1

    play(scenario)


@pytest.mark.parametrize("driver", ["postgresql+psycopg", "mysql+pymysql"])
def test_connect_event_leads_to_another_table__the_relay_needs_the_setting(play, driver):
    """That table is empty, but a sender of 0.4.0 may still write to it."""
    schema = f"shop{uuid4().hex}"
    is_mysql = driver.startswith("mysql")

    async def scenario(site):
        query(site.url, f"CREATE SCHEMA {schema}")
        query(site.url, f"CREATE TABLE {schema}.dss_outbox (LIKE dss_outbox)")

        @sa.event.listens_for(site.sender.engine, "connect")
        def use_schema(connection, _):
            connection.cursor().execute(f"{'USE' if is_mysql else 'SET search_path ='} {schema}")

        with pytest.raises(Unavailable, match=f"finds that of '{schema}'.*pass schema="):
            await run_until_empty(site.worker)

    play(scenario)


@pytest.mark.parametrize("driver", ["postgresql+psycopg"])
def test_replaced_engine__is_used_for_lookups_and_the_old_database_is_released(
    play, new_database, driver
):
    other = new_database(driver)
    create_tables(other)

    async def scenario(site):
        assert (await site.echo.status(await site.commit(site.echo, 1))).state == "waiting"
        await site.sender.close()
        site.sender.engine = site.sender.outbox.engine = engine_for(other)
        assert (await site.echo.status(await site.commit(site.echo, 2))).state == "waiting"
        users = "SELECT pid FROM pg_stat_activity WHERE datname = :name"
        await until(lambda: not query(other, users, name=sa.make_url(site.url).database))

    play(scenario)


@pytest.mark.parametrize("driver", DRIVERS[:4])
def test_locked_table__is_named_as_the_cause_and_delays_no_shutdown(
    open_site, play, url, monkeypatch
):
    monkeypatch.setattr(base, "LOOKUP_S", 60)
    waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query ~ 'id = '"

    async def scenario(site):
        task_id = await site.commit(site.echo, 1)
        with engine_for(blocking_url(url), poolclass=sa.NullPool).begin() as migration:
            migration.exec_driver_sql("LOCK TABLE dss_outbox")
            async with running(site.worker):
                with pytest.raises(Unavailable, match="lock timeout"):
                    await site.echo.status(task_id)
                assert not query(url, waiting)
        async with open_site(queue=site.worker.queue) as successor, running(successor.worker):
            await until(lambda: successor.ran, 40)

    play(scenario)


@pytest.mark.parametrize("driver", ["sqlite+pysqlite"])
def test_merged_rows__are_both_known_to_the_queue(play):
    async def scenario(site):
        task = site.echo.with_options(unique_id="acme", delay=3_600)
        ids = [await site.commit(task, number) for number in range(2)]
        await run_until_empty(site.worker, delayed=False)
        first, second = [await site.queue.status(task_id) for task_id in ids]
        assert (second.state, second.id) == ("waiting", first.id)

    play(scenario)


@pytest.mark.parametrize("driver", ["sqlite+pysqlite"])
def test_cancelled_row_is_rerun__a_second_cancellation_stops_the_copy(play):
    async def scenario(site):
        await site.queue.create(history=600)
        task_id = await site.commit(site.echo, 1)
        assert (await site.echo.cancel(task_id)).state == "cancelled"
        await site.queue.rerun(task_id)
        assert (await site.echo.status(task_id)).state == "waiting"
        assert (await site.echo.cancel(task_id)).state == "cancelled"
        await run_until_empty(site.worker)
        assert site.ran == []

    play(scenario)


@each_database
def test_cancel_all__also_cancels_the_matching_pending_rows(play, monkeypatch):
    monkeypatch.setattr(table, "BATCH_ROWS", 2)

    async def scenario(site):
        other = site.worker.task("other")(site.echo.function)
        acme = site.echo.with_options(key="acme")
        await acme.send("queued")
        for value in ("a", "b" * 20_000, "c"):
            await site.commit(acme, value)
            await site.commit(site.echo, "another key")
        await site.commit(other.with_options(key="acme"), "another task")
        assert (await site.echo.cancel_all(state="running")).cancelled == 0
        assert (await site.echo.cancel_all(key="acme")).cancelled == 4
        await run_until_empty(site.worker)
        assert sorted(site.ran) == [*["another key"] * 3, "another task"]

    play(scenario)


@pytest.mark.parametrize("driver", ["sqlite+pysqlite"])
def test_cancel_all_of_a_full_queue__cancels_the_rows_that_wait_for_it(play):
    async def scenario(site):
        queue, task = await site.other_queue(max_length=3)
        async with site.sender.transaction() as session:
            ids = await site.sender.send_many(session, map(task.prepare, range(40)))
        async with running(site.worker):
            await until(lambda: site.states().count("sent") == 3)
        assert (await task.cancel_all()).cancelled == 40
        assert {(await task.status(task_id)).state for task_id in ids} == {"cancelled"}
        assert "pending" not in site.states()
        assert await queue.receive() == []

    play(scenario)


@pytest.mark.parametrize("driver", ["sqlite+pysqlite"])
def test_cancel_all_with_a_search__waits_for_the_relay_or_cancels_nothing(play, monkeypatch):
    async def scenario(site):
        later = site.echo.with_options(delay=3_600)
        await later.send("order 42")
        await site.commit(later, "order 42")
        await site.commit(later, "order 43")
        with monkeypatch.context() as patch:
            patch.setattr(lookups, "WATCH_COMMIT_S", 0.05)
            with pytest.raises(Unavailable, match="2 calls"):
                await site.echo.cancel_all(search="42")
        cancelling = asyncio.create_task(site.echo.cancel_all(search="42"))
        async with running(site.worker):
            assert (await cancelling).cancelled == 2

    play(scenario)


@pytest.mark.parametrize("driver", ["postgresql+psycopg"])
def test_burst_of_cancellations__takes_longer_than_a_lookup_may_and_cancels_all(play, monkeypatch):
    execute = EngineLink.execute

    def slowly(link, sql, parameters):
        time.sleep(base.LOOKUP_S / 250)
        return execute(link, sql, parameters)

    async def scenario(site):
        await site.queue.create()
        async with site.sender.transaction() as session:
            ids = await site.sender.send_many(session, map(site.echo.prepare, range(300)))
        monkeypatch.setattr(EngineLink, "execute", slowly)
        statuses = await asyncio.gather(*map(site.echo.cancel, ids))
        assert {status.state for status in statuses} == {"cancelled"}

    play(scenario)


@pytest.mark.parametrize("driver", ["sqlite+pysqlite"])
def test_row_of_another_workers_queue__creates_it_as_a_direct_send_would(play, caplog):
    async def scenario(site):
        names = [f"ledger-{uuid4().hex}" for _ in range(2)]
        ledger = Worker(queue=names[0], queue_settings={names[0]: {"ordered": True}})
        sender = SqlAlchemySender(ledger, site.url)
        for name in names:
            await sender.commit(ledger.task(name, queue=name)(print).with_options(key="k"))
        await sender.close()
        await run_until_empty(site.worker)
        ordered = [(await site.client.queue(name).settings())["ordered"] for name in names]
        assert ordered == [True, False]
        assert "no task declares" not in caplog.text

    play(scenario)


@pytest.mark.parametrize("driver", ["sqlite+pysqlite"])
def test_sqlite_transaction_reads_and_then_writes__a_waiting_relay_does_not_fail_it(
    play, monkeypatch
):
    attempts, mark_sent = [], table.Table.mark_sent

    def recording(*args):
        attempts.append(1)
        return mark_sent(*args)

    async def scenario(site):
        await site.commit(site.echo, 1)
        async with site.sender.transaction() as session:
            session.execute(sa.text("SELECT id FROM orders")).all()
            async with running(site.worker):
                await until(lambda: attempts and site.ran)
                await asyncio.sleep(0.2)  # A relay that waited for the lock would now hold one.
                with closing(sqlite3.connect(sa.make_url(site.url).database, timeout=1)) as reader:
                    reader.execute("SELECT id FROM orders").fetchall()
            await site.sender.send(session, site.echo, 2)
        assert site.states() == ["pending"] * 2

    monkeypatch.setattr(table.Table, "mark_sent", recording)
    play(scenario)


@pytest.mark.parametrize("driver", ["postgresql+asyncpg", "sqlite+aiosqlite"])
@pytest.mark.parametrize("kind", ["session", "connection"])
def test_send_is_not_awaited__its_transaction_does_not_commit(play, kind):
    async def scenario(site):
        sender = site.sender
        begin = sender.transaction if kind == "session" else sender.engine.begin

        async def forget_await():
            async with begin() as session:
                await sender.add_order(session, "lost")
                sender.outbox.send(session, site.echo, 0).close()

        with pytest.raises(Invalid, match="was not awaited"):
            await forget_await()
        async with begin() as session:
            for send in [sender.outbox.send(session, site.echo, number) for number in (1, 2)]:
                await send
        assert (site.states(), query(site.url, "SELECT id FROM orders")) == (["pending"] * 2, [])

    play(scenario)


def test_table_that_cannot_be_updated__causes_no_second_send(play, monkeypatch):
    failures, mark_sent = [], table.Table.mark_sent

    async def fail_three_times(self, *args, **options):
        if len(failures) < 3:
            failures.append(1)
            raise DatabaseError("read-only")
        return await mark_sent(self, *args, **options)

    async def scenario(site):
        await site.commit(site.echo, 1)
        async with running(site.worker):
            await until(lambda: site.states() == ["sent"])
        assert (await site.queue.stats())["duplicates"] == 0

    monkeypatch.setattr(table.Table, "mark_sent", fail_three_times)
    play(scenario)


@each_database
def test_old_rows__are_deleted_and_the_history_still_has_their_ids(play, monkeypatch):
    monkeypatch.setattr(relay, "CLEANUP_S", 0.0)

    async def scenario(site):
        await site.queue.create(history=600)
        plain = site.worker.task("plain")(lambda value: None)
        delayed = await site.commit(plain.with_options(delay=600), 0)
        with_result = await site.commit(site.echo, 0)
        async with site.sender.transaction() as session:
            ids = await site.sender.send_many(session, map(plain.prepare, range(500)))
        async with running(site.worker):
            await until(lambda: site.states() == ["sent"] * 2)
            assert [status async for status in plain.watch(ids[0])][-1].state == "succeeded"
        kept = query(site.url, "SELECT id FROM dss_outbox ORDER BY seq")
        assert kept == [(delayed,), (with_result,)]
        assert (await site.queue.status(delayed)).reason == "delay"

    play(scenario, keep=0)


@pytest.mark.parametrize("driver", DRIVERS[:4])
def test_notification__leaves_the_connection_transactional(play):
    async def scenario(site):
        await site.commit(site.echo, "committed")
        with suppress(Abort):
            async with site.sender.transaction() as session:
                await site.sender.send(session, site.echo, "rolled back")
                raise Abort
        assert site.states() == ["pending"]

    play(scenario)


@pytest.mark.parametrize("driver", DRIVERS[:4])
@pytest.mark.parametrize("is_lost", [False, True], ids=["refused", "connection lost"])
def test_notification_fails__the_application_never_continues_in_another_session(
    play, monkeypatch, is_lost
):
    failure = "SELECT pg_terminate_backend(pg_backend_pid())" if is_lost else "SELECT 1 / 0"
    monkeypatch.setattr("dss.sqlalchemy.notifications.NOTIFY", failure)

    def use(site):
        engine = getattr(site.sender.engine, "sync_engine", site.sender.engine)
        with engine.connect() as connection:
            connection.exec_driver_sql("SET search_path = acme")
            site.sender.outbox.send(connection, site.echo, "committed")
            connection.commit()
            with pytest.raises(sa.exc.DBAPIError) if is_lost else nullcontext():
                assert connection.exec_driver_sql("SHOW search_path").scalar() == "acme"
                site.sender.outbox.send(connection, site.echo, "rolled back")
        with engine.begin() as connection:  # This one goes back to the pool after the failure.
            site.sender.outbox.send(connection, site.echo, "committed")

    async def scenario(site):
        await greenlet_spawn(use, site)
        assert site.states() == ["pending"] * 2

    play(scenario)


@pytest.mark.parametrize("driver", DRIVERS[:4])
def test_notification__wakes_the_relay_also_after_a_lost_connection(play, monkeypatch, statements):
    monkeypatch.setattr(relay.Relay, "_interval_s", lambda *_: 3_600)

    def is_idle():
        connection = statements and statements[0][0]
        return connection and connection.is_listening and not connection._turn.locked()

    async def scenario(site):
        async with running(site.worker):
            for number in range(3):
                await until(is_idle)
                await site.commit(site.echo, number)
                await until(lambda: site.states() == ["sent"] * (number + 1))  # noqa: B023
            query(
                site.url,
                "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity "
                "WHERE datname = current_database() AND query LIKE 'SELECT seq%'",
            )
            await site.commit(site.echo, 3)
            await until(lambda: len(site.ran) == 4)

    play(scenario)


def test_small_batch__lets_rows_gather_before_the_next_read(play, monkeypatch):
    monkeypatch.setattr(relay, "GATHER_S", 0.3)
    reads, due = [], Reader.due

    async def recording(self, excluded):
        started_s = time.monotonic()
        rows = await due(self, excluded)
        if rows or reads:
            reads.append(started_s)
        return rows

    monkeypatch.setattr(Reader, "due", recording)

    async def scenario(site):
        async with running(site.worker):
            await site.commit(site.echo, 0)
            await until(lambda: len(reads) >= 2)
        assert reads[1] - reads[0] >= 0.29

    play(scenario)


def test_full_batch__is_followed_by_the_next_at_once(play, monkeypatch):
    monkeypatch.setattr(relay, "GATHER_S", 3_600)
    count = table.BATCH_ROWS + 1

    async def scenario(site):
        _, task = await site.other_queue()
        async with site.sender.transaction() as session:
            await site.sender.send_many(session, map(task.prepare, range(count)))
        async with running(site.worker):
            await until(lambda: site.states() == ["sent"] * count)

    play(scenario)


def test_standby__makes_no_queries_until_the_leader_stops(open_site, statements, caplog):
    caplog.set_level(logging.INFO, "dss.worker")

    async def main():
        async with open_site() as first, open_site(queue=first.worker.queue) as second:
            leading = asyncio.create_task(first.worker.run(signals=False))
            await until(lambda: statements)
            async with running(second.worker):
                for number in range(1, 4):
                    await first.commit(first.echo, number)
                    await until(lambda: first.states() == ["sent"] * number)  # noqa: B023
                assert len({connection for connection, _ in statements}) == 1
                first.worker.stop()
                await leading
                await until(lambda: caplog.text.count("this process relays it now") == 2)
                assert await second.echo.result(await second.commit(second.echo, 4)) == 4

    run(main())


def test_run_until_empty__includes_the_outbox_and_reports_refused_rows(play):
    async def scenario(site):
        @site.worker.task("count_down")
        async def count_down(number):
            site.ran.append(number)
            if number:
                await site.commit(count_down, number - 1)

        await site.commit(count_down, 5)
        await run_until_empty(site.worker)
        assert site.ran == [5, 4, 3, 2, 1, 0]
        _, task = await site.other_queue(ordered=True)
        await site.commit(task.with_options(priority=1), 0)
        with pytest.raises(AssertionError, match="is ordered"):
            await run_until_empty(site.worker)

    play(scenario)


def test_missing_table__is_logged_and_relayed_once_it_exists(play, caplog):
    async def scenario(site):
        query(site.url, "DROP TABLE dss_outbox")
        with pytest.raises(Unavailable, match="dss_outbox"):
            await site.echo.status(f"{0:032x}")
        async with running(site.worker):
            await until(lambda: "that its migrations have run" in caplog.text)
            create_tables(site.url)
            assert await site.echo.result(await site.commit(site.echo, 1)) == 1

    play(scenario)


def test_rolled_back_task__has_no_result_once_it_cannot_be_committed(play, monkeypatch):
    async def scenario(site):
        with suppress(Abort):
            async with site.sender.transaction() as session:
                task_id = await site.sender.send(session, site.echo, 1)
                raise Abort
        with pytest.raises(TimeoutError, match="has not committed") as raised:
            await site.echo.result(task_id, wait=0)
        assert not isinstance(raised.value, TaskGone)
        monkeypatch.setattr(lookups, "RESULT_COMMIT_S", 0)
        with pytest.raises(TaskGone):
            await site.echo.result(task_id)

    play(scenario)


@each_database
def test_alembic__creates_the_table_and_then_finds_no_changes(new_database, driver, tmp_path):
    engine = engine_for(blocking_url(new_database(driver)), poolclass=sa.NullPool)
    config = Config(tmp_path / "alembic.ini")
    command.init(config, str(tmp_path / "migrations"))
    (tmp_path / "migrations/env.py").write_text(ALEMBIC_ENV)
    config = Config(tmp_path / "alembic.ini", attributes={"engine": engine, "metadata": metadata})
    command.revision(config, "outbox", autogenerate=True)
    command.upgrade(config, "head")
    assert sa.inspect(engine).has_table("dss_outbox")
    command.check(config)
