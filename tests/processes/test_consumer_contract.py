"""The rules for every consumer: `consume()`, `Worker`, Django tasks, Dramatiq and Celery."""

import os
import signal
import time
from collections import Counter
from contextlib import contextmanager

import pytest
from cluster_process import Cluster
from consumer_lab import TIMEOUT_S, Site
from memory_servers import redis_server
from waiting import wait_until

pytestmark = pytest.mark.slow

PREFETCHED = {
    "consume": 3, "worker": 0, "django": 0, "dramatiq": 1, "celery-prefork": 3,
    "celery-threads": 3, "celery-gevent": 1, "celery-solo": 0,
}  # fmt: skip
"""How many more messages each kind of consumer keeps while its only slot is busy."""
KINDS = list(PREFETCHED)
MAIN_KINDS = KINDS[:5]
OTHERS = ["a", "b", "c", "d", "e"]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    made = Cluster(tmp_path_factory.mktemp("contract") / "data", (1, 1, 1))
    try:
        made.start()
        yield made
    finally:
        made.stop()


@pytest.fixture(scope="module")
def results_url(tmp_path_factory):
    with redis_server(tmp_path_factory.mktemp("results")) as port:
        yield f"redis://127.0.0.1:{port}/0"


@pytest.fixture
def site(kind, nodes, results_url, tmp_path):
    wait_until("the nodes are ready", nodes.all_ready, TIMEOUT_S)
    made = Site(kind, ",".join(map(nodes.url, nodes.all_names())), tmp_path, results_url)
    yield made
    made.close()


@contextmanager
def outage(nodes, role):
    nodes.process.send_signal(signal.SIGSTOP)  # The supervisor would restart the node.
    try:
        nodes.kill(f"{role}-1")
        yield
    finally:
        nodes.process.send_signal(signal.SIGCONT)
    wait_until("the node is back", nodes.all_ready, TIMEOUT_S)


@pytest.mark.parametrize("kind", MAIN_KINDS)
def test_response_never_reaches_the_worker__the_task_keeps_its_only_attempt(site):
    site.configure(attempts=1)
    frozen = site.worker(lease_s=2)

    def is_polling():
        found = site.client.run(lambda aio: aio.queue(site.queue.name)._call("queue.consumers", {}))
        return any(one["waiting"] for one in found["items"])

    wait_until("the worker waits for a task", is_polling, TIMEOUT_S)
    os.killpg(frozen.pid, signal.SIGSTOP)
    site.send("a")
    site.wait_for(expired=1)
    assert site.has(ready=1, dead=0)
    site.worker()
    site.wait_for(acked=1)
    assert site.runs() == {"a": 1}


@pytest.mark.smoke(first_only=True)
@pytest.mark.parametrize("attempts", [1, 2])
@pytest.mark.parametrize("kind", [*KINDS, "async"])
def test_task_keeps_killing_its_worker__only_it_is_dead_lettered_and_it_fails(site, attempts):
    site.configure(attempts)
    site.send("killer", *OTHERS)
    workers = []

    def is_drained():
        if not workers or workers[-1].poll() is not None:
            site.wait_for(leased=0)  # The next worker thus receives the same batch.
            workers.append(site.worker(lease_s=3))
        return site.has(ready=0, leased=0)

    wait_until("the queue is empty", is_drained, 2 * TIMEOUT_S)
    runs = site.runs()
    is_exact = attempts == 1 or site.kind in ("worker", "async", "django")
    assert attempts <= runs.pop("killer") <= attempts + (not is_exact)
    assert runs == Counter(OTHERS)
    assert site.has(dead=1, acked=len(OTHERS))
    if site.kind != "consume":
        assert not site.call("succeeded", "killer")
        assert site.call("succeeded", "a")


@pytest.mark.parametrize("kind", KINDS)
def test_worker_stalls_beyond_its_leases__it_starts_no_prefetched_task(site):
    site.configure(attempts=20)
    site.send("gated", *OTHERS)
    stalled = site.worker(lease_s=3)
    site.wait_for_run("gated")
    os.killpg(stalled.pid, signal.SIGSTOP)
    site.wait_for(leased=0)
    taken = site.queue.receive(10, visibility=600)
    assert [one.tries for one in taken[1:]] == [1] * len(OTHERS)
    site.open_gate()
    os.killpg(stalled.pid, signal.SIGCONT)
    site.send("later")
    site.wait_for_run("later")
    assert site.runs() == {"gated": 1, "later": 1}


@pytest.mark.parametrize("kind", KINDS)
def test_worker_is_busy__an_idle_one_gets_all_tasks_beyond_its_prefetch(site):
    site.configure(attempts=20)
    site.send("gated", *OTHERS)
    site.worker()
    site.wait_for_run("gated")
    idle = site.worker()
    site.send("later")
    free = 1 + len(OTHERS) - PREFETCHED[site.kind]
    site.wait_for(acked=free, ready=0)
    assert site.runs(idle).total() == free
    site.open_gate()
    site.wait_for(leased=0, ready=0)
    assert site.runs() == Counter(["gated", "later", *OTHERS])


@pytest.mark.parametrize("role", ["queue", "cache"])
@pytest.mark.parametrize("kind", MAIN_KINDS)
def test_task_ends_during_an_outage__its_result_and_successor_are_only_delayed(site, nodes, role):
    site.configure(attempts=1)
    has_chains = site.kind in ("dramatiq", "celery-prefork")
    names = ["gated", "next"] if has_chains else ["gated"]
    site.call("send_chain" if has_chains else "send", *names)
    site.worker()
    site.wait_for_run("gated")
    with outage(nodes, role):
        site.open_gate()
        if role == "cache" and site.kind in ("consume", "dramatiq"):  # They do not use the cache.
            site.wait_for(acked=len(names))
        else:
            time.sleep(7)  # The SDK's own retries end after five seconds.
            assert role == "queue" or site.has(acked=0, dead=0)
    site.wait_for(acked=len(names), dead=0)
    assert site.runs() == Counter(names)
    assert site.kind == "consume" or site.call("succeeded", names[-1])


@pytest.mark.parametrize("kind", MAIN_KINDS)
def test_lock_nodes_are_down__a_new_worker_runs_tasks(site, nodes):
    site.configure(attempts=1)
    site.queue.create(max_deliveries=20)
    site.send("a")
    with outage(nodes, "lock"):
        site.worker()
        site.send("b")
        site.wait_for(acked=2)


@pytest.mark.parametrize("is_moved", [False, True])
@pytest.mark.parametrize("kind", ["worker", "django"])
def test_dead_lettered_without_a_stored_failure__the_result_is_a_failure(site, is_moved):
    site.configure(attempts=1)
    if is_moved:
        site.client.queue("failed").create()
        site.queue.create(dead_letter_queue="failed")
    site.send("a")
    site.queue.nack(*site.queue.receive(wait=TIMEOUT_S))
    assert not site.call("succeeded", "a")
