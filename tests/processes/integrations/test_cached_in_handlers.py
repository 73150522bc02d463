"""`dss.client.cached` in FastAPI's `def` handlers and background tasks."""

from uuid import uuid4

import pytest
from fastapi import BackgroundTasks, FastAPI
from fastapi.testclient import TestClient

from dss.client import Invalid, Worker, cached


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
