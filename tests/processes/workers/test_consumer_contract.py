"""The rules for every consumer: `consume()`, `Worker`, Django tasks, Dramatiq and Celery."""

import itertools
import json
import os
import random
import signal
import time
from collections import Counter
from contextlib import contextmanager

import pytest
from consumer_lab import TIMEOUT_S, Site

from dss.client import Rate
from dss.client.queues.leases import Leases
from dss.client.queues.queue import requests_of
from helpers.processes.backing_stores import redis_server
from helpers.processes.dss_up import Cluster
from helpers.waiting import wait_until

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
        found = site.client.run(
            lambda aio: requests_of(aio.queue(site.queue.name)).call("queue.consumers", {})
        )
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
        if role == "cache" and not site.kind.startswith("celery"):  # Only Celery uses the cache.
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


@pytest.mark.parametrize("kind", [*MAIN_KINDS[:4], "async", "celery-threads", "celery-solo"])
def test_each_task_freezes_its_worker_for_half_a_lease__no_lease_expires(site):
    site.configure(attempts=20)
    site.send("frozen-1", "frozen-2", "frozen-3")
    site.worker()
    site.wait_for(acked=3)
    assert site.has(expired=0)


@pytest.mark.parametrize("kind", [*KINDS[1:], "worker-processes", "celery-prefork-soft"])
def test_stopping_worker_is_killed__its_task_is_not_suspected_of_a_crash(site):
    site.configure(attempts=20)
    site.send("gated", "a")
    stopping = site.worker(lease_s=3)
    site.wait_for_run("gated")
    stopping.send_signal(signal.SIGQUIT if site.kind.endswith("soft") else signal.SIGTERM)
    site.wait_for(leased=1, ready=1)
    time.sleep(3)  # No response shows the mark. A worker that needs longer also loses its lease.
    os.killpg(stopping.pid, signal.SIGKILL)
    site.wait_for(leased=0)
    [again] = site.client.run(
        lambda aio: Leases(requests_of(aio.queue(site.queue.name))).receive(1, TIMEOUT_S)
    )
    assert (again.tries, again.interruptions) == (2, 0)


# --- flow control -------------------------------------------------------------------------------

LIMITS = ["max_in_flight", "rate", "fair", "fair+max_in_flight", "fair+rate",
          "fair+key_max_in_flight", "fair+key_rate"]  # fmt: skip
BYSTANDERS = ["busy", "stopping", "killed"]
STARTS = {"expired": 0, "revoked": 0, "unknown": 0, "retried": 2, "snoozed": 2}
"""How often each kind of odd task starts."""


def situations():
    """Give each API every limit, and each kind of consumer every state of a bystander."""
    draw = random.Random(os.environ.get("CONTRACT_SEED", "1"))
    for kind in [*KINDS, "celery-prefork-early", "worker-processes"]:
        states = itertools.cycle(draw.sample(BYSTANDERS, len(BYSTANDERS)))
        # Neighbours in this order get different states, so rates meet all of them.
        limits = sorted(LIMITS, key=lambda limit: "rate" not in limit)
        for limit in limits if kind in MAIN_KINDS else draw.sample(LIMITS, len(BYSTANDERS)):
            state, odd = next(states), draw.sample(list(STARTS), len(STARTS) - 1)
            yield kind, limit, state, "+".join(odd)


@pytest.mark.parametrize(("kind", "limit", "state", "odd"), list(situations()))
def test_limits_allow_a_task_and_a_worker_is_free__it_starts(site, limit, state, odd):
    """The limits allow exactly the expected starts. A wasted token or slot is gone for an hour."""
    is_elsewhere = state == "busy" and site.kind != "consume"
    expected = Counter({name: STARTS[name] for name in odd.split("+")})
    runs_again = state == "killed" and not site.kind.endswith("-early")
    expected += Counter(a=1, b=1, c=1, gated=1 + runs_again)
    rate = Rate(1, per=3_600, burst=expected.total() - is_elsewhere)
    slots = 1 if is_elsewhere or state == "killed" else 2
    values = {"fair": True, "rate": rate, "max_in_flight": slots}
    site.queue.create(**{name: values[name.removeprefix("key_")] for name in limit.split("+")})
    site.configure(attempts=20)

    bystander = site.worker(
        5 if state == "killed" else 15, OTHER="1", SLOTS="3" if state == "stopping" else "1"
    )
    site.send("gated", key="k", **({"other": True} if is_elsewhere else {}))
    site.wait_for_run("gated")
    if state == "stopping":
        bystander.terminate()
    site.queue.pause()  # The odd tasks must expire or be revoked before their delivery.
    for name in odd.split("+"):
        site.call("send" if STARTS[name] else f"send_{name}", name, key="k")
    site.send("a", "b", "c", key="k")
    time.sleep(1.5 if state == "stopping" else 0.01)  # Dramatiq's idle threads take 1 s to exit.
    site.queue.resume()
    site.worker()
    if state == "killed":
        os.killpg(bystander.pid, signal.SIGKILL)
        site.open_gate()
    wait_until("every allowed task has started", lambda: site.runs() >= expected, TIMEOUT_S)

    if "rate" in limit:
        site.send("excess", key="k")
        assert site.queue.peek(1, newest=True)[0].throttled_by == limit.rpartition("+")[2]
    assert site.runs() == expected


@pytest.mark.parametrize("kind", KINDS[1:-1])
def test_task_ends_in_a_stopping_worker__it_frees_its_slot_before_the_others_end(site):
    site.queue.create(max_in_flight=2)
    site.configure(attempts=20)
    site.send("gated", "gated-2")
    stopping = site.worker(SLOTS="2")
    site.wait_for_run("gated")
    site.wait_for_run("gated-2")
    stopping.terminate()
    time.sleep(3)  # Celery leaves its main loop meanwhile.
    site.open_gate()
    site.wait_for(acked=1, leased=1)


@pytest.mark.parametrize("kind", KINDS[1:])
def test_worker_has_a_limited_and_a_plain_backlog__neither_starves_the_other(site):
    site.queue.create(max_in_flight=5)
    site.configure(attempts=20)
    site.send(*["slow-plain"] * 30, other=True)
    site.send(*["slow-limited"] * 30)
    site.worker(OTHER="1")
    wait_until(
        "both run", lambda: len(runs := site.runs()) == 2 and min(runs.values()) > 5, TIMEOUT_S
    )
    assert max(site.runs().values()) < 30


@pytest.mark.parametrize("kind", KINDS[1:])
def test_limit_is_set_while_a_worker_is_busy__it_keeps_no_later_task(site):
    site.configure(attempts=20)
    site.worker(OTHER="1")
    site.send("gated", other=True)
    site.wait_for_run("gated")
    site.queue.create(max_in_flight=1)
    site.send("a")
    site.worker()
    site.wait_for(acked=1)
    site.open_gate()
    site.send("later", other=True)
    site.wait_for_run("later")
    assert site.runs() == {"gated": 1, "a": 1, "later": 1}


@pytest.mark.parametrize("kind", ["dramatiq", "celery-prefork"])
def test_queue_becomes_fair_long_after_a_prefetch__the_busy_worker_releases_the_task(site):
    site.configure(attempts=20)
    site.worker()
    site.send("gated")
    site.wait_for_run("gated")
    site.send("a")
    site.wait_for(leased=2)
    time.sleep(3)  # The worker reads the unchanged settings, and receives nothing afterwards.
    site.queue.create(fair=True)
    site.wait_for(leased=1, ready=1)


@pytest.mark.parametrize("scope", ["key", "queue"])
@pytest.mark.parametrize("kind", [*KINDS, "async", "celery-prefork-early"])
def test_task_snoozes__it_keeps_its_only_attempt_and_can_pause_others(site, scope):
    site.queue.create(fair=scope == "key", key_max_in_flight=1 if scope == "key" else None)
    site.configure(attempts=1)
    site.send("snoozed")
    site.worker()
    wait_until("it runs again", lambda: site.runs()["snoozed"] == 2, TIMEOUT_S)
    assert site.kind == "consume" or site.call("succeeded", "snoozed")
    site.send(f"pause-{scope}", key="k")
    site.wait_for(delayed=1, leased=0)
    site.send("held", key="k")
    assert "timed_pause" in site.queue.peek(state="ready")[0].throttled_by
    if scope == "key":
        site.send("free", key="other")
        site.wait_for_run("free")
    assert site.has(dead=0, nacked=0)
    assert "held" not in site.runs()


@pytest.mark.parametrize("kind", ["dramatiq", "celery-prefork"])
@pytest.mark.parametrize(
    ("target", "key"),
    [({}, "k"), ({"fair": True}, "k"), ({"ordered": True}, None), ({"partitions": 2}, None)],
    ids=str,
)
def test_chain_has_a_key__a_step_inherits_it_unless_its_queue_orders_by_key(site, target, key):
    other = site.client.queue(f"{site.queue.name}-other")
    other.create(**target)
    site.configure(attempts=1)
    site.call("send_chain", "a", "b", key="k", other=True)
    site.worker()
    [step] = other.receive(wait=TIMEOUT_S)
    assert step.key == key


@pytest.mark.parametrize("kind", ["dramatiq", "celery-prefork-early"])
def test_step_has_an_inherited_key__it_keeps_the_key_when_it_is_requeued(site):
    site.configure(attempts=1)
    site.call("send_chain", "a", "pause-key", key="k")
    site.worker()
    site.wait_for(delayed=1)
    assert site.queue.peek(state="delayed")[0].key == "k"


@pytest.mark.parametrize("kind", ["worker", "django", "dramatiq"])
def test_task_deferred_as_unknown__a_worker_that_knows_it_skips_the_delay(site):
    site.configure(attempts=1)
    site.send("a")
    [message] = site.queue.receive(wait=None)
    body = json.loads(message.data)
    reason = f"unknown task {body.get('task') or body['actor_name']!r}"
    site.client.run(
        lambda aio: requests_of(aio.queue(site.queue.name)).release(
            message, delay_ms=3_600_000, reason=reason
        )
    )
    site.wait_for(delayed=1)
    site.worker()
    site.wait_for_run("a")
