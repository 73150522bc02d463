"""`dss.client.cached` in FastAPI's `def` handlers and background tasks."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from uuid import uuid4

import pytest
from fastapi import BackgroundTasks, FastAPI
from fastapi.testclient import TestClient

from dss.client import Closed, Invalid, Worker, cached, connect


@pytest.fixture
def app(cluster):
    return FastAPI(lifespan=Worker().lifespan(cluster.endpoints()))


def test_forget__works_as_a_background_task_also_for_a_method(app):
    class Shop:
        cents = 1

        @cached(f"{uuid4().hex}/{{item}}", ignore=["self"])
        async def price(self, item: int) -> int:
            return self.cents

    shop = Shop()

    @app.put("/")
    async def raise_price(background: BackgroundTasks):
        shop.cents += 1
        background.add_task(shop.price.forget, 7)
        return await shop.price(7)

    with TestClient(app) as http:
        assert [http.put("/").json() for _ in range(2)] == [2, 3]


def test_def_function__is_refused_in_a_def_handler_and_can_still_be_awaited(app):
    is_admin = cached(f"{uuid4().hex}/{{user}}")(lambda user: False)
    app.get("/def")(lambda: bool(is_admin(1)))

    @app.get("/async")
    async def awaiting():
        return await is_admin(1)

    with TestClient(app) as http:
        assert http.get("/async").json() is False
        with pytest.raises(Invalid, match="must be awaited"):
            http.get("/def")


async def price_of(item: int) -> int:
    return 5


def test_forget_in_a_def_handler__blocks_until_the_result_is_deleted(app):
    class Shop:
        price = cached(f"{uuid4().hex}/{{item}}", ignore=["self"])(lambda self, item: 5)

    price = cached(f"{uuid4().hex}/{{item}}")(price_of)

    @app.get("/")
    async def read():
        return [await price(7), await Shop().price(7)]

    @app.delete("/")
    def forget():
        return [partial(price.forget, 7)(), price.forget(item=7), Shop().price.forget(7)]

    with TestClient(app) as http:
        assert http.get("/").json() == [5, 5]
        assert http.delete("/").json() == [True, False, True]
    with pytest.raises(Invalid, match="no event loop runs this function's client"):
        price.forget(7)


def test_several_loops_have_clients__a_thread_uses_the_loop_of_the_functions_cache(app, cluster):
    async def scenario():
        async with connect(cluster.endpoints()) as client:
            key = f"{uuid4().hex}/{{item}}"
            for decorator in (client.cache.cached(key), cached(key, cache=lambda: client.cache)):
                price = decorator(price_of)
                await price(7)
                assert await asyncio.to_thread(price.forget, 7) is True
                with pytest.raises(Invalid, match="must be awaited"):
                    await asyncio.to_thread(decorator(lambda item: False), 7)
            with pytest.raises(Invalid, match="several event loops"):
                await asyncio.to_thread(cached(key)(price_of).forget, 7)

    with TestClient(app):
        asyncio.run(scenario())


def test_forget_on_an_event_loop_without_the_client__raises_even_if_it_is_not_awaited(cluster):
    async def call_def_handler(price):
        with pytest.raises(Closed, match="event loop"):
            price.forget(7)

    async def scenario():
        async with connect(cluster.endpoints()) as client:
            price = client.cache.cached("{item}")(price_of)
            await asyncio.to_thread(asyncio.run, call_def_handler(price))

    asyncio.run(scenario())


def test_caller_runs_the_clients_loop_itself__forget_returns_a_coroutine(cluster):
    async def open_client():
        return await connect(cluster.endpoints())

    price = cached(f"{uuid4().hex}/{{item}}")(price_of)
    with asyncio.Runner() as runner:
        client = runner.run(open_client())
        assert [runner.run(price(7)), runner.run(price.forget(7))] == [5, True]
        runner.run(client.aclose())


@pytest.mark.slow
def test_loop_stops_while_a_thread_waits_for_it__forget_raises(cluster):
    async def scenario(pool):
        client = await connect(cluster.endpoints())
        future = pool.submit(client.cache.cached("{item}")(price_of).forget, 7)
        with pytest.raises(TimeoutError):
            future.result(0.3)  # The loop is blocked, so it cannot finish the deletion.
        return client, future

    with asyncio.Runner() as runner, ThreadPoolExecutor(1) as pool:
        client, future = runner.run(scenario(pool))
        with pytest.raises(Invalid, match="may still be cached"):
            future.result(60)
        runner.run(client.aclose())
