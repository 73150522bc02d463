"""The shop's tests, on the real cluster that DSS's pytest plugin starts."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import django
import pytest
from celery.contrib.testing.worker import start_worker
from django.test import Client

from dss.client import sync
from examples.shop import stock, tasks

django.setup()


def new_visitor() -> Client:
    return Client(headers={"host": "localhost"})


@pytest.fixture
def worker() -> Iterator[None]:
    with start_worker(tasks.app, perform_ping_check=False, shutdown_timeout=60):
        yield


def test_each_visitor_has_a_cart() -> None:
    ann, bob = new_visitor(), new_visitor()
    ann.post("/cart/tea")
    assert bob.post("/cart/coffee").json() == {"cart": ["coffee"]}
    assert ann.post("/cart/tea").json() == {"cart": ["tea", "tea"]}


def test_prices_are_loaded_once() -> None:
    with patch.object(stock, "load_prices", return_value={"tea": 1}) as load:
        for _ in range(3):
            assert new_visitor().get("/products").json()["prices"] == {"tea": 1}
    assert load.call_count == 1


def test_concurrent_orders_do_not_oversell(dss_client: sync.Client) -> None:
    def buy(_: int) -> int:
        visitor = new_visitor()
        visitor.post("/cart/tea")
        return int(visitor.post("/orders").status_code)

    stock.take(["tea"] * (stock.FULL - 3))
    with ThreadPoolExecutor(5) as pool:
        assert sorted(pool.map(buy, range(5))) == [202, 202, 202, 409, 409]
    assert dss_client.queue("shop/celery").stats()["ready"] == 3


@pytest.mark.usefixtures("worker")
def test_worker_writes_the_invoice() -> None:
    visitor = new_visitor()
    visitor.post("/cart/tea")
    visitor.post("/cart/coffee")
    order = visitor.post("/orders").json()["order"]
    tasks.app.AsyncResult(order).get(timeout=60)
    assert visitor.get(f"/orders/{order}").json()["invoice"]["cents"] == 1_400


def test_scheduled_task_fills_the_shelf() -> None:
    stock.take(["tea"])
    tasks.app.tasks[tasks.app.conf.beat_schedule["restock"]["task"]]()
    assert stock.levels()["tea"] == stock.FULL
