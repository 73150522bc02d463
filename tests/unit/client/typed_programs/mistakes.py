"""A program in which type checkers reject each line that is marked as wrong. It is never run."""

from dataclasses import dataclass

from sqlalchemy.ext.asyncio import AsyncSession

from dss.client import Client, Run, Worker, sync
from dss.guards import SqlGuard


@dataclass
class Item:
    price: int


def find() -> Item | None: ...


def blocking(client: sync.Client, worker: sync.Worker) -> None:
    cache, queue = client.cache, client.queue("q")
    print(cache.get("k", type=Item).price)  # wrong: a miss is None
    print(cache.get("k", Item(0), type=Item).prise)  # wrong
    print(cache.get_many(["k"], type=Item)["k"].prise)  # wrong
    print(cache.get_or_load("k", lambda: Item(1), type=Item).prise)  # wrong
    print(cache.get_or_load("k", find, type=Item).price)  # wrong: the load may return None
    print(cache.wait_for_any(["k"], type=Item)["k"].value.prise)  # wrong
    cache.get_or_load("k", find, tll=60)  # wrong
    queue.send(1, dealy=3)  # wrong
    queue.create(visiblity=3)  # wrong
    queue.create(max_deliveries="3")  # wrong
    queue.dead_letters(reasn="x")  # wrong
    queue.redrive(contians="x")  # wrong
    queue.drop_dead(caus="ttl")  # wrong
    worker.configure(concurency=3)  # wrong
    worker.task("t", retrys=3)  # wrong

    @worker.task("t", convert=True)
    def task(price: int) -> Item:
        return Item(price)

    task.with_options(dealy=3)  # wrong
    task.with_options(delay=3).send("1")  # wrong
    print(task.result("id").prise)  # wrong


async def with_asyncio(client: Client, worker: Worker) -> None:
    cache, queue = client.cache, client.queue("q")
    print((await cache.get("k", type=Item)).price)  # wrong: a miss is None
    print((await cache.get_many(["k"], type=Item))["k"].prise)  # wrong
    print((await cache.get_or_load("k", lambda: Item(1), type=Item)).prise)  # wrong
    if entry := await cache.entry("k", type=Item):
        print(entry.value.prise)  # wrong
    await cache.get_or_load("k", find, type=Item, tll=60)  # wrong
    await queue.send(1, dealy=3)  # wrong
    await queue.create(visiblity=3)  # wrong
    queue.dead_letters(reasn="x")  # wrong
    await queue.redrive(contians="x")  # wrong
    await queue.drop_dead(caus="ttl")  # wrong
    worker.main(tokn="x")  # wrong
    worker.task("t", convert=True, retrys=3)  # wrong

    @worker.task("t", convert=True)
    async def task(price: int) -> Item:
        return Item(price)

    task.with_options(dealy=3)  # wrong
    task.send(1)  # wrong: without await, nothing is sent
    task.send_blocking("1")  # wrong
    print((await task.result("id")).prise)  # wrong
    task.prepare("1")  # wrong

    @worker.workflow("flow")
    async def flow(run: Run, price: int) -> None:
        await run.step("a", task, "1")  # wrong
        print((await run.step("b", task, 1)).prise)  # wrong
        print((await run.child("c", task.prepare(1))).prise)  # wrong
        print((await run.signal("d", type=Item)).prise)  # wrong
        run.sleep("e", 1)  # wrong: without await, nothing waits

    await flow.send("1")  # wrong
    worker.lifespan(tokn="x")  # wrong
    SqlGuard().check(AsyncSession(), "a", 1)  # wrong: without await, nothing is checked
