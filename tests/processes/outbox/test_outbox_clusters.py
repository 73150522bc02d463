"""The outbox on clusters that are restricted, older, or partly down."""

import asyncio
import json

import pytest
from outbox_lab import SqlAlchemySender, create_tables, running

from dss.client import Worker, connect
from helpers.inputs.token_specs import secret_of, token_entry
from helpers.processes.dss_serve import Serve
from helpers.processes.dss_up import Cluster
from helpers.waiting import run, until

pytestmark = pytest.mark.slow


@pytest.fixture
def url(new_database):
    made = new_database("sqlite+aiosqlite")
    create_tables(made)
    return made


@pytest.fixture
def serve(tmp_path):
    made = Serve(tmp_path)
    yield made
    made.kill()


def with_worker(url, endpoints, scenario, **options):
    """Call `scenario(sender, task, ran)` while a worker of the queue `shop/tasks` runs."""

    async def main():
        async with connect(endpoints, **options) as client:
            worker, ran = Worker(client, queue="shop/tasks"), []
            sender = SqlAlchemySender(worker, url)
            task = worker.task("note")(lambda value: ran.append(value))
            try:
                async with running(worker):
                    await scenario(sender, task, ran)
            finally:
                await sender.close()

    run(main(), 180)


def test_narrow_token__relays_without_an_election_and_keeps_forbidden_rows(url, tmp_path, caplog):
    tokens = [token_entry("wide", role="admin"), token_entry("narrow", "shop/")]
    env = {"AUTH_TOKENS": json.dumps(tokens), "DSS_TOKEN": secret_of("wide")}

    async def scenario(sender, task, ran):
        forbidden = await sender.commit(task.with_options(queue="hr/tasks"), "forbidden")
        await sender.commit(task, "allowed")
        await until(lambda: ran == ["allowed"])
        for lookup in (task, task.with_options(queue="hr/tasks")):
            assert (await lookup.status(forbidden)).reason == "outbox"
        async with sender.transaction() as session:
            calls = [task.with_options(queue=f"hr/{n}").prepare(n) for n in range(1_200)]
            await sender.send_many(session, [*calls, task.prepare("behind them")])
        await until(lambda: "behind them" in ran)

    cluster = Cluster(tmp_path / "data", (1, 1, 1), env)
    try:
        cluster.start()
        with_worker(url, cluster.endpoints(), scenario, token=secret_of("narrow"))
    finally:
        cluster.stop()
    assert caplog.text.count("Add lock.acquire on dss/outbox/shop/tasks/") == 1


def test_outage__delays_the_rows_and_keeps_their_order(url, serve):
    async def scenario(sender, task, ran):
        await sender.commit(task, 0)
        await until(lambda: ran)
        serve.kill()
        target = task.with_options(queue="shop/other")
        for number in range(20):
            await sender.commit(target, number)
        await asyncio.to_thread(serve.start)
        await sender.commit(task, 1)
        await until(lambda: 1 in ran)
        queue = task._worker.client.queue("shop/other")
        await queue.create()
        await until(lambda: has_all(queue))
        assert [message.body["args"][0] for message in await queue.receive(100)] == [*range(20)]

    async def has_all(queue):
        return (await queue.stats())["ready"] >= 20

    serve.start()
    with_worker(url, serve.url, scenario)
