"""The senders and workers of `benchmarks.outbox`: one application, on DSS or on procrastinate.

Each process writes lines of JSON to stdout, the first when it is ready, and ends when stdin closes.
Times are those of `time.monotonic`, which all processes of a Linux machine share.
"""

import asyncio
import json
import random
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from time import monotonic
from typing import Any

import sqlalchemy as sa
import uvloop
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, create_async_engine

from dss.client import Worker, connect
from dss.sqlalchemy import Outbox, outbox_table

CONCURRENCY = 16
"""How many tasks a worker runs at once."""
TRANSACTIONS = 8
"""How many transactions a sender has open at once."""
REPORT_S = 0.1

metadata = sa.MetaData()
orders = sa.Table(
    "orders", metadata, sa.Column("id", sa.BigInteger, primary_key=True, autoincrement=False)
)
table = outbox_table(metadata)
jobs = sa.Table(
    "jobs", metadata, sa.Column("id", sa.BigInteger, primary_key=True), sa.Column("body", sa.Text)
)
"""Gets a plain insert instead of a send, for comparison."""
starts: list[tuple[int, float]] = []
"""The number and the start time of each task that has not been reported yet."""


async def invoice(number: int) -> None:
    starts.append((number, monotonic()))


class DssApp:
    def __init__(self, engine: AsyncEngine, endpoints: str, queue: str) -> None:
        self._endpoints = endpoints
        self._worker = Worker(queue=queue, concurrency=CONCURRENCY)
        self._task = self._worker.task("invoice")(invoice)
        self._outbox = Outbox(self._worker, engine, table)

    async def send(self, connection: AsyncConnection, numbers: Sequence[int]) -> None:
        if len(numbers) == 1:
            await self._outbox.send(connection, self._task, number=numbers[0])
        else:
            calls = [self._task.prepare(number=number) for number in numbers]
            await self._outbox.send_many(connection, calls)

    @asynccontextmanager
    async def working(self) -> AsyncIterator[asyncio.Task[None]]:
        async with connect(self._endpoints) as self._worker.client:
            running = asyncio.create_task(self._worker.run(signals=False))
            yield running
            self._worker.stop()
            await running


class ProcrastinateApp:
    """Uses procrastinate's defaults, which include LISTEN, and a connection for each task."""

    def __init__(self, url: str) -> None:
        import procrastinate

        connector = procrastinate.PsycopgConnector(conninfo=url, max_size=CONCURRENCY + 2)
        self._app = procrastinate.App(connector=connector)
        self._task = self._app.task(name="invoice")(invoice)

    async def send(self, connection: AsyncConnection, numbers: Sequence[int]) -> None:
        driver = (await connection.get_raw_connection()).driver_connection
        deferrer = self._task.configure(connection=driver)
        await deferrer.batch_defer_async(*[{"number": number} for number in numbers])

    @asynccontextmanager
    async def working(self) -> AsyncIterator[asyncio.Task[None]]:
        async with self._app.open_async():
            running = asyncio.create_task(
                self._app.run_worker_async(concurrency=CONCURRENCY, install_signal_handlers=False)
            )
            yield running
            running.cancel()
            with suppress(asyncio.CancelledError):
                await running


App = DssApp | ProcrastinateApp


def emit(value: Any) -> None:
    print(json.dumps(value), flush=True)


async def work(app: App) -> None:
    """Run tasks, and report their starts."""
    closed = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
    async with app.working() as running:
        emit("ready")
        while not closed.done():
            await asyncio.sleep(REPORT_S)
            if running.done():
                emit(f"the worker has ended: {running.exception()!r}")
                break
            if starts:
                emit(starts)
                starts.clear()
    emit(starts)


async def send(app: App, engine: AsyncEngine, numbers: range, batch: int) -> dict[str, float]:
    """Send tasks in transactions that each also insert an order."""
    parts = (numbers[first : first + batch] for first in range(0, len(numbers), batch))
    times = {"first_send": monotonic()}

    async def commit_parts() -> None:
        for part in parts:
            async with engine.begin() as connection:
                await connection.execute(orders.insert(), {"id": part[0]})
                await app.send(connection, part)
                # The clock starts before COMMIT, because a task can start before that returns.
                times["last_commit"] = monotonic()

    await asyncio.gather(*(commit_parts() for _ in range(TRANSACTIONS)))
    return times


async def commit_for(app: DssApp, engine: AsyncEngine, seconds: float, sends: bool) -> float:
    """Run one transaction after another, each with a send or a plain insert. Return their rate."""
    started, count = monotonic(), 0
    while monotonic() < started + seconds:
        number = random.getrandbits(62)
        async with engine.begin() as connection:
            await connection.execute(orders.insert(), {"id": number})
            if sends:
                await app.send(connection, [number])
            else:
                await connection.execute(jobs.insert(), {"id": number, "body": f"invoice {number}"})
        count += 1
    return count / (monotonic() - started)


async def main(role: str, system: str, url: str, endpoints: str, queue: str) -> None:
    driver_url = url.replace("postgresql:", "postgresql+psycopg:")
    engine = create_async_engine(driver_url, pool_size=TRANSACTIONS)
    app = DssApp(engine, endpoints, queue) if system == "dss" else ProcrastinateApp(url)
    if role == "worker":
        await work(app)
    elif role == "committer":
        emit("ready")
        while line := await asyncio.to_thread(sys.stdin.readline):
            emit(await commit_for(app, engine, *json.loads(line)))
    else:
        emit("ready")
        while line := await asyncio.to_thread(sys.stdin.readline):
            start, stop, step, batch = json.loads(line)
            emit(await send(app, engine, range(start, stop, step), batch))
    await engine.dispose()


if __name__ == "__main__":
    # procrastinate warns about an application that is defined in `__main__`.
    from benchmarks import outbox_app

    uvloop.run(outbox_app.main(*sys.argv[1:]))
