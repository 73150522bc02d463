"""A test cluster replaces the default cluster, also for the clients that are already connected."""

import asyncio
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest import mock

import pytest

import dss.client
from dss.client import sync
from dss.client.transport.discovery import endpoints_of
from dss.limits import DssStorage
from dss.testing import Cluster, run_until_empty
from helpers.waiting import run, wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def real_cluster():
    """The cluster that DSS_ENDPOINTS names outside of a test, as a developer's own would be."""
    cluster = Cluster()
    with mock.patch("dss.testing.cluster.Isolation"):
        cluster.start()
    cluster.reset()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DSS_ENDPOINTS", cluster.endpoints)
        yield cluster
    cluster.stop()


@pytest.fixture
def real(real_cluster):
    """A client with explicit endpoints, of a cluster with one value and one waiting task."""
    real_cluster.reset()
    with sync.connect(real_cluster.endpoints) as client:
        client.cache.set("origin", "real")
        client.queue("tasks").create()
        client.queue("tasks").send({"task": "mail", "args": ["customer"]})
        yield client


def assert_untouched(real):
    assert list(real.cache.keys()) == ["origin"]
    assert real.cache.get("origin") == "real"
    assert {"sent": 1, "received": 0}.items() <= real.queue("tasks").stats().items()


@pytest.mark.smoke
def test_connected_blocking_clients__move_to_the_test_cluster_and_back(real):
    with sync.connect() as client, sync.connect(near_cache="1 MB") as near:
        worker, sent = sync.Worker(client), []
        mail = worker.task("mail")(lambda address: sent.append(address))
        for _ in range(50):  # This opens the direct connections, and fills the near cache.
            assert client.cache.get("origin") == near.cache.get("origin") == "real"
            with client.lock("door"):
                client.queue("tasks").stats()
        with real.lock("door"), Cluster():
            assert client.cache.get("origin") is near.cache.get("origin") is None
            client.cache.set("origin", "test")
            assert near.cache.get("origin") == "test"
            with client.lock("door", wait=0):
                mail.send("test")
            run_until_empty(worker)
            assert sent == ["test"]
            assert_untouched(real)
        assert client.cache.get("origin") == near.cache.get("origin") == "real"
        with client.lock("door"):
            run_until_empty(worker)
        assert sent == ["test", "customer"]


@pytest.mark.parametrize("started_in", ["its loop", "another thread", "its idle loop"])
def test_connected_asyncio_client__moves_with_the_worker_and_functions_that_use_it(
    real, started_in
):
    worker, sent, cluster = dss.client.Worker(), [], Cluster()
    mail = worker.task("mail")(lambda address: sent.append(address))

    @dss.client.cached("origin")
    async def origin() -> str:
        return "test"

    async def connect():
        client = await dss.client.connect(near_cache="1 MB")
        assert [await origin() for _ in range(20)] == ["real"] * 20
        await client.queue("tasks").stats()
        return client

    async def use():
        if started_in == "its loop":
            cluster.start()
        elif started_in == "another thread":
            await asyncio.to_thread(cluster.start)
        assert await origin() == "test"
        async with dss.client.connect():  # A worker without a client refuses two clusters.
            await mail.send("test")
            await run_until_empty(worker)

    with closing(asyncio.new_event_loop()) as loop:
        client = loop.run_until_complete(connect())
        try:
            if started_in == "its idle loop":
                cluster.start()
            loop.run_until_complete(use())
            cluster.stop()
            assert loop.run_until_complete(origin()) == "real"
        finally:
            cluster.stop()
            loop.run_until_complete(client.aclose())
    assert sent == ["test"]
    assert_untouched(real)


def test_default_that_was_read_earlier__leads_to_the_test_cluster(real):
    unopened, checked = dss.client.connect(), tuple(endpoints_of(None))

    async def write():
        async with unopened as client:
            await client.cache.set("first", 1)

    with Cluster() as cluster, sync.connect(cluster.endpoints) as direct:
        run(write())
        with sync.connect(checked) as client:
            client.cache.set("second", 2)
        assert sorted(direct.cache.keys()) == ["first", "second"]
    assert_untouched(real)


def test_worker_of_an_earlier_client_with_explicit_endpoints__is_not_run(real, real_cluster):
    worker = sync.Worker(real)
    worker.task("mail")(print)
    with Cluster():
        with pytest.raises(sync.Invalid, match="dss_autouse"):
            run_until_empty(worker)
        assert_untouched(real)
        with sync.connect(real_cluster.endpoints) as worker.client:
            run_until_empty(worker)
    assert real.queue("tasks").stats()["acked"] == 1


def test_default_cluster_is_down_and_has_a_token__its_client_works_in_the_test(monkeypatch):
    with Cluster() as stopped:
        endpoints = stopped.endpoints
    monkeypatch.setenv("DSS_ENDPOINTS", endpoints)
    monkeypatch.setenv("DSS_TOKEN", "a-token-of-the-real-cluster")
    with sync.connect(cache_wait=1) as client:
        with pytest.raises(sync.Unavailable):
            client.cache.get("key")
        with Cluster():
            client.queue("tasks").create()
            assert client.cache.get("key") is None


def test_worker_is_left_running__it_does_not_follow_its_client_to_the_real_cluster(real):
    with sync.connect() as client, ThreadPoolExecutor(1) as pool:
        worker, sent = sync.Worker(client, grace=0), []
        mail = worker.task("mail")(lambda address: sent.append(address))
        try:
            with Cluster() as cluster:
                endpoints = cluster.endpoints.split(",")
                pool.submit(worker.run, signals=False)
                mail.send("test")
                wait_until("the task has run", lambda: sent)
            assert client._loop.client._queues.stream.nodes.endpoints == endpoints
        finally:
            worker.stop()
    assert_untouched(real)


APPLICATION = """
import celery, django, dramatiq, flask, flask_caching, limits.storage
from django.conf import settings
import dss.celery, dss.limits
from dss.client import sync
from dss.dramatiq import DssBroker

settings.configure(SECRET_KEY="test", CACHES={
    "default": {"BACKEND": "dss.django.DssCache"},
    "lazy": {"BACKEND": "dss.django.DssCache", "KEY_PREFIX": "lazy", "OPTIONS": {"name": "lazy"}},
})
django.setup()
from django.core.cache import caches

client = sync.connect()
app = celery.Celery(broker="dss://", backend="dss://")

@app.task
def in_celery(): ...

in_dramatiq = dramatiq.actor(lambda: None, actor_name="in_dramatiq", broker=DssBroker())
web = flask.Flask("shop")
web.secret_key = "test"
pages = flask_caching.Cache(web, config={"CACHE_TYPE": "dss.flask.DssCache"})
hits = limits.storage.storage_from_string("dss://")

def use_all(tag):
    client.cache.set(f"sdk-{tag}", 1)
    caches["default"].set(f"django-{tag}", 1)
    if tag != "import":
        caches["lazy"].set(f"lazy-{tag}", 1)
    with web.app_context():
        pages.set(f"flask-{tag}", 1)
    hits.incr(f"limits-{tag}", 600)
    app.backend.store_result(f"celery-{tag}", 1, "SUCCESS")
    in_celery.delay()
    in_dramatiq.send()

use_all("import")
"""
TESTS = """
import os, pytest, shop

ENDPOINTS = os.environ["DSS_ENDPOINTS"]

@pytest.fixture(scope="session")
def seeded():
    shop.client.cache.set("sdk-inside-seed", 1)

@pytest.fixture
def cleaned_up():
    yield
    shop.client.cache.set("sdk-inside-teardown", 1)

def check_inside(client):
    shop.use_all("inside")
    assert len([key for key in client.cache.keys() if "-inside" in key]) == 5
    assert shop.hits.get("limits-inside") == 1

def test_outside():
    assert os.environ["DSS_ENDPOINTS"] == ENDPOINTS
    shop.client.cache.set("sdk-outside", 1)

def test_inside(seeded, cleaned_up, dss_client):
    check_inside(dss_client)

def test_inside_again(request):
    check_inside(request.getfixturevalue("dss_client"))

def test_later_without_a_fixture():
    shop.use_all("inside")
"""


def test_pytest__no_test_reaches_the_real_cluster_once_a_fixture_was_used(real, tmp_path):
    (tmp_path / "shop.py").write_text(APPLICATION)
    (tmp_path / "test_shop.py").write_text(TESTS)
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [sys.executable, "-m", "pytest", "-p", "dss.testing.plugin"]
    result = subprocess.run(
        command, cwd=tmp_path, env=env | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True, text=True, timeout=600, check=False,
    )  # fmt: skip
    assert "4 passed" in result.stdout, result.stdout
    keys = list(real.cache.keys())
    counts = [sum(f"-{tag}" in key for key in keys) for tag in ("import", "inside", "outside")]
    assert counts == [4, 0, 1], keys
    hits = DssStorage("dss://")
    assert [hits.get(f"limits-{tag}") for tag in ("import", "inside", "outside")] == [1, 0, 0]
    for queue in ("celery/celery", "default"):
        assert real.queue(queue).stats()["sent"] == 1
