"""Long-running clients continue when their `dss serve` returns as a new installation."""

import json
import os
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import kombu
import pytest
from consumer_lab import TIMEOUT_S, Site
from limits.storage import storage_from_string

import dss.limits  # noqa: F401 - registers the storage
from dss.cli.main import main
from dss.client import sync
from dss.client.transport.channel import Channel
from helpers.processes.backing_stores import redis_server
from helpers.processes.dss_serve import Serve
from helpers.waiting import wait_until
from tools.cluster.http import request

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def serve(tmp_path_factory):
    server = Serve(tmp_path_factory.mktemp("reset"))
    try:
        server.start(PARTITIONS="2")
        yield server
    finally:
        server.kill()


def reset(serve):
    serve.kill()
    shutil.rmtree(serve.data)
    serve.start(PARTITIONS="2")


def eventually(condition):
    return wait_until("the client continues", condition, TIMEOUT_S)


# The cluster is reset at each scenario's `yield`. `other` is a second client.


def observer(client, other):
    seen = []

    def follow():
        with suppress(sync.Closed):
            for leader in client.election("observed").observe():
                seen.append(leader and leader.token)

    for _ in range(100):
        with other.lock("raises-the-token"):
            pass
    threading.Thread(target=follow, daemon=True).start()
    with other.election("observed") as old:
        eventually(lambda: old.token in seen)
    yield
    with other.election("observed") as new:
        assert new.token < old.token
        eventually(lambda: seen[-1] == new.token)
    eventually(lambda: seen[-1] is None)


def holder(client, other):
    held = client.lock("held", ttl=300).acquire()
    yield
    client.cache.get("any")  # Over HTTP, only a request can notice the reset.
    eventually(lambda: not held.is_safe)
    with other.lock("held"), client.lock("next", ttl=300):
        pass


def candidate(client, other):
    other.election("contested").campaign()
    pool = ThreadPoolExecutor(1)
    campaign = pool.submit(client.election("contested").campaign)
    pool.shutdown(wait=False)
    read = {"name": "contested"}
    eventually(lambda: other.run(lambda aio: aio._locks.channel.call_once("get", read))["waiters"])
    yield
    assert campaign.result(TIMEOUT_S).token == other.election("contested").leader().token


def receiver(client, other):
    def lease(queue):
        queue.create()
        queue.send("job")
        return queue.receive(1, wait=TIMEOUT_S, visibility=600)[0]

    old = lease(client.queue("leased"))
    yield
    lease(other.queue("leased"))
    with pytest.raises(sync.Conflict):
        client.queue("leased").ack(old)
    assert other.queue("leased").stats()["leased"] == 1


def near_cache(client, other):
    other.cache.set("price", 1)
    assert [client.cache.get("price") for _ in range(5)] == [1] * 5
    yield
    assert client.cache.get("price") is None
    other.cache.set("price", 2)
    assert client.cache.get("price") == 2


def rate_limiter(client, other):
    storage = storage_from_string("dss:///limits", cache_wait=TIMEOUT_S)
    with closing(storage._client):
        assert [storage.incr("calls", 3_600) for _ in range(2)] == [1, 2]
        yield
        assert storage.incr("calls", 3_600) == 1


def exchange(client, other):
    orders = kombu.Exchange("orders", "topic")
    with kombu.Connection("dss:///shop", transport="dss.celery:Transport") as connection:
        kombu.Queue("billing", orders, "order.*")(connection).declare()
        yield
        connection.Producer().publish("order", "order.new", exchange=orders)
        assert other.queue("shop/billing").stats()["ready"] == 1
        assert "billing" in str(other.cache.get("shop/exchange/orders"))


def result_reader(client, other):
    task = sync.Worker(client, queue="sums").task("add", result_ttl=600)(lambda: None)
    client.queue("sums").create(partitions=2)
    old = {task.with_options(key=str(key)).send() for key in range(20)}
    yield
    assert old.isdisjoint(task.send() for _ in range(20)), "an id identifies a task's result"


SCENARIOS = [
    result_reader,
    observer,
    holder,
    candidate,
    receiver,
    near_cache,
    rate_limiter,
    exchange,
]


@pytest.mark.parametrize("transport", ["stream", "http"])
def test_clients__continue_after_a_reset(serve, transport, monkeypatch):
    reset(serve)
    monkeypatch.setenv("DSS_ENDPOINTS", serve.url)
    if transport == "http":
        monkeypatch.setattr(Channel, "_uses_http", lambda self: True)
        monkeypatch.setattr(
            Channel, "_http_until_s", property(lambda _: 1.0, lambda *_: None), raising=False
        )
    with ExitStack() as stack:
        running = []
        for scenario in SCENARIOS:
            clients = [stack.enter_context(sync.connect(near_cache=size)) for size in ("1 MB", 0)]
            running.append(stack.enter_context(closing(scenario(*clients))))
            next(running[-1])
        reset(serve)
        for scenario in running:
            next(scenario, None)


@pytest.mark.parametrize(
    "kind", ["worker", "worker-processes", "async", "django", "dramatiq", "celery-prefork"]
)
def test_worker_and_producer__continue_after_resets(serve, kind, tmp_path):
    with (
        redis_server(tmp_path) as port,
        closing(Site(kind, serve.url, tmp_path, f"redis://127.0.0.1:{port}/0")) as site,
    ):
        site.configure(attempts=3, max_length=77)
        worker = site.worker()
        site.send("gated", "prefetched")
        site.wait_for_run("gated")

        reset(serve)  # A task is running, and the worker finds its queue missing.
        site.open_gate()
        eventually(lambda: site.queue.name in str(request("GET", f"{serve.url}/v1/queues").body))
        site.send("second")
        assert site.call("succeeded", "second")

        os.killpg(worker.pid, signal.SIGSTOP)
        reset(serve)  # Another program creates the queue first, without its settings.
        site.queue.create()
        os.killpg(worker.pid, signal.SIGCONT)
        site.send("third")
        assert site.call("succeeded", "third")
        eventually(lambda: site.queue.settings()["max_length"] == 77)
        assert worker.poll() is None


def test_two_installations__status_names_both_and_each_role_refuses(serve, tmp_path, capsys):
    other = Serve(tmp_path)
    try:
        other.start(PARTITIONS="2")
        own, foreign = (
            request("GET", f"{one.url}/v1/node").body["installation_id"] for one in (serve, other)
        )
        assert main(["status", "--json", "--endpoints", f"{serve.url},{other.url}"]) == 1
        status = json.loads(capsys.readouterr().out)
        assert status["installation_id"] == own
        assert any(own in line and foreign in line for line in status["problems"])
        for method, path in (("PUT", "queues/q"), ("PUT", "cache/k"), ("POST", "sessions")):
            reply = request(method, f"{other.url}/v1/{path}", {}, headers={"DSS-Installation": own})
            assert (reply.status, reply.body["code"]) == (421, "wrong_installation")
    finally:
        other.kill()
