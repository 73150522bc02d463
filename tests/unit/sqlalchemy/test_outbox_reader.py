"""Parking keeps the order of a queue's rows, whichever relays read the table."""

import asyncio
import random

import pytest
import sqlalchemy as sa

from dss.client import Worker
from dss.client.worker.outbox import reader, table
from dss.client.worker.outbox.connection import Connection
from dss.sqlalchemy import Outbox, outbox_table
from helpers.waiting import run

QUEUES = ("a", "A", "b", "c", "d", "e")


@pytest.mark.parametrize("seed", range(4))
def test_relays_with_different_full_queues__send_each_queues_rows_in_order(
    tmp_path, monkeypatch, seed
):
    for module in (table, reader):
        monkeypatch.setattr(module, "BATCH_ROWS", 4)
    monkeypatch.setattr(table, "PARK_ROWS", 6)
    monkeypatch.setattr(reader, "READ_QUEUES_MAX", 2)
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool)
    sa.event.listen(engine, "connect", lambda driver, _: driver.execute("PRAGMA synchronous = 0"))
    worker, rows, rng = Worker(), outbox_table(sa.MetaData()), random.Random(seed)
    outbox, task = Outbox(worker, engine, rows), worker.task("ship")(print)
    rows.create(engine)
    written, sent = [], {}
    shared = table.Table(Connection(outbox._database()))

    async def step(relay, full):
        due = await relay.due(full)
        assert not {row.queue for row in due} & {*full}
        sent.update({row.id: row.queue for row in due})  # A queue drops a repeated row.
        if due and (not full or rng.random() < 0.8):  # Otherwise the relay dies.
            await shared.mark_sent(dict.fromkeys(due, "1"))
        return due or relay.has_more

    async def main():
        relays = [reader.Reader(shared) for _ in range(3)]
        has_parked = False
        for _ in range(25):
            queues = rng.choices(QUEUES, k=rng.randrange(12))
            with engine.begin() as connection:
                calls = [task.with_options(queue=queue).prepare() for queue in queues]
                written.extend(zip(outbox.send_many(connection, calls), queues, strict=True))
            # They share a connection, so their statements alternate.
            for _ in range(2):
                await asyncio.gather(*[step(relay, rng.sample(QUEUES, 4)) for relay in relays])
            has_parked |= bool(await shared.parked_queues(1))
        assert has_parked
        successor = reader.Reader(shared)
        while await step(successor, ()):
            pass
        await shared.connection.close()

    run(main())
    assert sorted(sent.items(), key=lambda item: item[1]) == sorted(
        written, key=lambda item: item[1]
    )


@pytest.mark.parametrize("queues", ["ab", "ba"])
def test_several_queues_have_long_backlogs__the_lag_is_that_of_the_oldest_row(
    tmp_path, monkeypatch, queues
):
    monkeypatch.setattr(table, "COUNT_ROWS_MAX", 3)
    monkeypatch.setattr(table, "BATCH_ROWS", 2)
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool)
    worker, rows = Worker(), outbox_table(sa.MetaData())
    outbox, task = Outbox(worker, engine, rows), worker.task("ship")(print)
    rows.create(engine)
    with engine.begin() as connection:
        for queue in queues:
            outbox.send_many(connection, [task.with_options(queue=queue).prepare()] * 4)
        connection.execute(rows.update().values(created_ms=rows.c.seq))

    async def main():
        shared = table.Table(Connection(outbox._database()))
        try:
            await shared.park(queues)
            return await shared.backlog()
        finally:
            await shared.connection.close()

    assert run(main()).oldest_ms == 1
