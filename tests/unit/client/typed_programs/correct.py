"""A program that type checkers accept. It is never run."""

import asyncio
import sqlite3
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, assert_type

import msgspec
import psycopg
import pydantic
from fastapi import FastAPI
from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
from sqlalchemy.orm import Session

from dss.client import Client, Entry, Run, Task, TaskFailed, Worker, sync
from dss.guards import SqlGuard


@dataclass
class Item:
    price: int


class Model(pydantic.BaseModel):
    price: int


class Record(msgspec.Struct):
    price: int


def find() -> Item | None: ...


async def find_async() -> Item | None: ...


async def load() -> Item:
    return Item(1)


def version_of(entry: Entry | None) -> str:
    return entry.version if entry else ""


def blocking_cache(cache: sync.Cache) -> None:
    assert_type(cache.get("k"), Any)
    assert_type(cache.get("k", 0), Any)
    assert_type(cache.get("k", type=Item), Item | None)
    assert_type(cache.get("k", Item(0), type=Item), Item)
    assert_type(cache.get("k", type=list[Item]), list[Item] | None)
    assert_type(cache.get_many(["k"]), dict[str, Any])
    assert_type(cache.get_many(["k"], type=Item), dict[str, Item])
    assert_type(cache.get_or_load("k", lambda: Item(1), type=Item, ttl=60), Item)
    assert_type(cache.get_or_load("k", lambda: {"price": 1}, type=Item), Item)
    assert_type(cache.get_or_load("k", lambda: Model(price=1), type=Model), Model)
    assert_type(cache.get_or_load("k", lambda: Record(1), type=Record), Record)
    assert_type(cache.get_or_load("k", find, type=Item, cache_none=True), Item | None)
    assert_type(cache.get_or_load("k", lambda: Item(1)), Any)
    assert_type(cache.entry("k", type=Item), Entry[Item] | None)
    assert_type(cache.wait_for("k", wait=1, type=Item), Entry[Item] | None)
    assert_type(cache.wait_for_any({"k": ""}, type=Item), dict[str, Entry[Item]])
    version_of(cache.entry("k", type=Item))
    cache.get("k", type=list[Item] | None)
    assert_type(cache.cached("k")(find).forget(), bool)
    cache.cached("k")(lambda: cache.get("other")).forget()  # A result of type Any needs no await.


async def asyncio_cache(client: Client, blocking: sync.Cache) -> None:
    cache = client.cache
    assert_type(await cache.get("k"), Any)
    assert_type(await cache.get("k", type=Item), Item | None)
    assert_type(await cache.get("k", "none", type=Item), Item | str)
    assert_type(await cache.get_many(["k"], type=Item), dict[str, Item])
    assert_type(await cache.get_or_load("k", load, type=Item, stale=timedelta(1)), Item)
    assert_type(await cache.get_or_load("k", lambda: Item(1), type=Item), Item)
    assert_type(await cache.get_or_load("k", find_async, type=Item), Item | None)
    assert_type(await cache.entry("k", type=Item), Entry[Item] | None)
    assert_type(await cache.wait_for("k", type=Item), Entry[Item] | None)
    assert_type(await cache.wait_for_any(["k"], type=Item), dict[str, Entry[Item]])
    assert_type(await cache.cached("k")(load)(), Item)
    assert_type(await cache.cached("k")(load).forget(), bool)
    int(await asyncio.to_thread(blocking.get, "k", 0))


def queues(queue: sync.Queue, settings: dict[str, Any]) -> None:
    queue.create(visibility=timedelta(minutes=1), max_deliveries=3, expires_ms=None)
    queue.create(**settings)
    queue.send({"order": 1}, delay=3, ttl_ms=60_000)
    queue.redrive(to="other", contains="timeout")
    queue.drop_dead(queue.dead_letters(cause="ttl"))


def blocking_worker(worker: sync.Worker) -> None:
    @worker.task("converted", result_ttl=60)
    def converted(price: int) -> Item:
        return Item(price)

    @worker.task("plain", convert=False, result_ttl=60)
    def plain(price: int) -> Item:
        return Item(price)

    @worker.task("count", result_ttl=60)
    def count() -> int:
        return 1

    assert_type(converted.with_options(delay=3, queue="slow").result(converted.send(1)), Item)
    assert_type(plain.result(plain.send(1)), Any)
    assert_type(count.result(count.send()), int)
    worker.schedule(converted, "0 * * * *", args=[1])
    worker.configure(concurrency=4)


async def asyncio_worker(worker: Worker) -> None:
    @worker.task("converted", result_ttl=60)
    async def converted(price: int) -> Item:
        return Item(price)

    @worker.task("plain", convert=False, result_ttl=60)
    async def plain(price: int) -> Item:
        return Item(price)

    @worker.task("count", result_ttl=60)
    async def count() -> int:
        return 1

    @worker.task("in-thread", convert=True, result_ttl=60)
    def in_thread() -> Item:
        assert_type(converted.send_blocking(1), str)
        return Item(1)

    assert_type(await converted.with_options(priority=9).result(await converted.send(1)), Item)
    assert_type(await plain.result(await plain.send(1)), Any)
    assert_type(await count.result(await count.send()), int)
    assert_type(await in_thread.result(await in_thread.send()), Item)
    tasks: list[Task[..., Any]] = [converted, plain]
    await asyncio.create_task(tasks[0].send(1))
    worker.main(name="worker", near_cache="64MiB")


async def workflows(worker: Worker) -> None:
    @worker.task("fetch")
    async def fetch(price: int) -> Item:
        return Item(price)

    @worker.task("plain", convert=False)
    def plain() -> Item:
        return Item(1)

    @worker.workflow("flow", result_ttl=60)
    async def flow(run: Run, price: int) -> Item:
        assert_type(await run.step("async", fetch, price), Item)
        assert_type(await run.step("def", Item, price=price), Item)
        assert_type(await run.gather("all", [fetch.prepare(1)]), list[Item])
        outcomes = await run.gather("each", [fetch.prepare(1)], return_exceptions=True)
        assert_type(outcomes, list[Item | TaskFailed])
        assert_type(await run.child("plain", plain.prepare()), Any)
        assert_type(await run.signal("json"), Any)
        await run.sleep("nap", timedelta(hours=1))
        return await run.signal("item", type=Item, timeout=60)

    @worker.workflow("outer")
    def outer(run: sync.Run) -> None:
        assert_type(run.child("flow", flow.with_options(key="a").prepare(1)), Item)

    await flow.signal(await flow.send(1), "item", Item(1))
    assert_type(await flow.result(await flow.send(price=1)), Item)


def blocking_workflows(worker: sync.Worker) -> None:
    @worker.workflow("flow", result_ttl=60)
    def flow(run: sync.Run, price: int) -> Item:
        assert_type(run.signal("item", type=Item), Item)
        return run.step("make", Item, price)

    @worker.workflow("outer")
    def outer(run: sync.Run) -> None:
        assert_type(run.gather("flows", [flow.prepare(1)]), list[Item])

    assert_type(flow.result(flow.send(1)), Item)


async def web_application(worker: Worker, task: Task[[int], None]) -> None:
    FastAPI(lifespan=worker.lifespan(run=True, name="shop"))
    async with worker.lifespan() as client:
        assert_type(client, Client)
        assert_type(await worker.send_many(task.prepare(user) for user in range(3)), list[str])


async def async_guards(
    session: AsyncSession,
    scoped: async_scoped_session[AsyncSession],
    connection: AsyncConnection,
    cursor: psycopg.AsyncCursor[Any],
) -> None:
    await SqlGuard().create(connection)
    await SqlGuard().check(session, "a", 1)
    await SqlGuard().check(scoped, "a", 1)
    await SqlGuard().check(cursor, "a", 1, mode="shared")


def blocking_guards(session: Session, connection: Connection, cursor: psycopg.Cursor[Any]) -> None:
    SqlGuard().create(connection)
    SqlGuard().check(session, "a", 1)
    SqlGuard().check(cursor, "a", 1)
    partial(SqlGuard().check, cursor)("a", 1)
    SqlGuard().check(connection.connection.cursor(), "a", 1)
    SqlGuard().check(sqlite3.connect(":memory:").cursor(), "a", 1)
