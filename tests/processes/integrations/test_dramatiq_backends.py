"""Dramatiq's namespaces, results and rate limiters, on a real cluster."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from uuid import uuid4

import dramatiq
import pytest
from dramatiq.middleware import GroupCallbacks
from dramatiq.rate_limits import Barrier, ConcurrentRateLimiter, WindowRateLimiter
from dramatiq.results import ResultFailure, ResultMissing, Results, ResultTimeout

from dss.client import sync
from dss.dramatiq import DssBroker, DssRateLimiterBackend, DssResultBackend, backends

HOUR_MS = 3_600_000


@pytest.fixture
def client(cluster):
    with sync.connect(cluster.endpoints()) as made:
        yield made


@pytest.fixture
def limits(client):
    return DssRateLimiterBackend(client, namespace=uuid4().hex)


def test_application__keeps_to_its_namespace_and_gets_results_and_callbacks(client, limits):
    namespace, attempts, finished = uuid4().hex, [], threading.Event()
    with ExitStack() as stack:
        broker, other = (
            stack.enter_context(closing(DssBroker(client, namespace=name)))
            for name in (namespace, f"{namespace}-other")
        )
        results = DssResultBackend(client, namespace=namespace)
        broker.add_middleware(Results(backend=results, store_results=True))
        broker.add_middleware(GroupCallbacks(limits))

        @dramatiq.actor(broker=broker, max_retries=1, min_backoff=1, max_backoff=1)
        def text(size):
            attempts.append(size)
            return "x" * size or None

        @dramatiq.actor(broker=broker)
        def finish():
            finished.set()

        foreign = other.enqueue(text.message(7))
        group = dramatiq.group([text.message(size) for size in (0, 1, 2**21)], broker=broker)
        group.add_completion_callback(finish.message())
        group.run()
        worker = dramatiq.Worker(broker, worker_threads=2, worker_timeout=100)
        worker.start()
        stack.callback(worker.stop)
        found = [results.get_result(one, block=True, timeout=60_000) for one in group.children]
        assert found == [None, "x", "x" * 2**21]
        assert finished.wait(60)
        for size, error in (("many", "TypeError"), (2**25, "TooLarge")):
            with pytest.raises(ResultFailure, match=error):
                results.get_result(text.send(size), block=True, timeout=60_000)
        assert attempts.count("many") == 2
        with pytest.raises(ResultMissing):
            results.get_result(foreign)
        with pytest.raises(ResultTimeout):
            results.get_result(foreign, block=True, timeout=10)
        assert client.queue(f"{namespace}-other/default").stats()["ready"] == 1


@pytest.mark.parametrize("namespace", ["", "shop/", "a/../b", 7])
def test_invalid_namespace__is_refused(namespace):
    with pytest.raises(sync.Invalid, match="namespace is a name"):
        DssBroker(namespace=namespace)


def test_concurrent_callers__get_exactly_the_limit(limits):
    limiter = ConcurrentRateLimiter(limits, "exports", limit=9)
    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(lambda _: limiter._acquire(), range(24))) == 9
        assert sum(pool.map(lambda _: limiter._release(), range(24))) == 9
    window = WindowRateLimiter(limits, "calls", limit=2, window=100)
    assert [window._acquire() for _ in range(3)] == [True, True, False]


def test_callers_in_different_seconds_of_a_window__do_not_both_take_its_last_slot(limits):
    def acquire(key):
        return limits.incr_and_sum(key, lambda: ["1", "2"], 1, 1, HOUR_MS)

    def overtaken(*args):
        del limits._replace
        assert acquire("2")
        return limits._replace(*args)

    limits._replace = overtaken
    assert not acquire("1")
    assert not limits.decr("1", 1, 0, HOUR_MS)


def lose_next_response(limits, *, is_applied, meanwhile):
    def lossy(*args):
        del limits._replace
        if is_applied:
            limits._replace(*args)
        meanwhile()
        raise sync.Indeterminate("the connection was lost")

    limits._replace = lossy


@pytest.mark.parametrize("is_applied", [True, False])
def test_lost_response__a_barrier_counts_the_party_once(limits, is_applied):
    barrier = Barrier(limits, "group")
    assert (barrier.create(4), barrier.create(9)) == (True, False)
    lose_next_response(limits, is_applied=is_applied, meanwhile=lambda: barrier.wait(block=False))
    assert [barrier.wait(timeout=1) for _ in range(3)] == [False, False, True]
    assert limits.wait(barrier.key_events, None)


def test_lost_response_before_many_other_writes__is_indeterminate(limits, monkeypatch):
    monkeypatch.setattr(backends, "WRITE_IDS_MAX", 1)
    lose_next_response(limits, is_applied=True, meanwhile=lambda: limits.incr("n", 1, 9, HOUR_MS))
    with pytest.raises(sync.Indeterminate, match="may have counted"):
        limits.incr("n", 1, 9, HOUR_MS)
