"""A Celery send stores its task, repeats an earlier send, or raises. A revocation lasts."""

import json
import subprocess
import sys
from collections import Counter

import pytest
from celery import chain, chord, group
from celery_lab import TIMEOUT_S, Lab
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError

from dss.base.errors import Indeterminate, Invalid
from dss.base.limits import DEDUP_ID_CHARS_MAX
from dss.client.cache.near_copies import DRIFT
from dss.client.queues.queue import requests_of
from dss.client.queues.requests import QueueRequests
from helpers.processes.dss_up import environment

PROTOCOLS = pytest.mark.parametrize("protocol", [2, 1])
DAY_S = 86_400


@pytest.fixture
def lab(cluster, tmp_path):
    made = Lab(cluster, tmp_path)
    yield made
    made.close()


def ready(lab):
    return lab.queue().stats()["ready"]


# --- dedup_id -------------------------------------------------------------------------------


@PROTOCOLS
def test_one_dedup_id__drops_only_the_same_task(lab, protocol):
    lab.settings["task_protocol"] = protocol
    dedup_id = "é" * DEDUP_ID_CHARS_MAX
    for name in ("add", "note") * 2:
        task = lab.task(name, 1, 2)
        task.apply_async(dedup_id=dedup_id)
        task.type.chunks([(1, 2)] * 4, 2).apply_async(dedup_id=dedup_id)
    assert ready(lab) == 2 * (1 + 2)


def test_members_with_their_own_ids__are_recognized_in_any_group_and_alone(lab):
    def mail(user):
        return lab.task("note", user, dedup_id=f"mail-{user}")

    for users in ("ab", "cba"):
        group(map(mail, users), app=lab.app).delay()
    mail("c").delay()
    assert ready(lab) == 3


def test_member_whose_response_is_lost__is_sent_once(lab, monkeypatch):
    call, losses = QueueRequests.call, [False, True, False]

    async def lossy_call(self, op, *args):
        response = await call(self, op, *args)
        if op == "send" and losses and losses.pop():
            raise Indeterminate("the response was lost")
        return response

    lab.queue().create()
    monkeypatch.setattr(QueueRequests, "call", lossy_call)
    chord([lab.task("add", 1, 2)] * 3, lab.task("total"), app=lab.app).apply_async(dedup_id="sums")
    assert (losses, ready(lab)) == ([], 3)


@pytest.mark.parametrize("is_frozen", [False, True])
def test_chord_that_is_repeated_after_half_a_send__raises_unless_it_can_finish(lab, is_frozen):
    def sums(exchange):
        route = {"exchange": exchange, "routing_key": "celery"}
        header = [lab.task("add", 1, 2), lab.task("add", 3, 4, **route)]
        return chord(header, lab.task("total"), app=lab.app)

    workflow = sums("later")
    if is_frozen:
        workflow.freeze()
    with pytest.raises(OperationalError, match="was not sent"):
        workflow.apply_async(dedup_id="sums")
    with lab.app.connection_for_write() as connection:
        Queue("celery", Exchange("later", "topic"), "celery")(connection).declare()
    if is_frozen:
        workflow.apply_async(dedup_id="sums")
        assert ready(lab) == 2
    else:
        with pytest.raises(Invalid, match="this chord cannot finish"):
            sums("later").apply_async(dedup_id="sums")


@pytest.mark.slow
def test_group_that_loads_the_transport__sends_every_member_once(lab):
    program = f"""
import celery
app = celery.Celery(broker={json.dumps(lab.settings["broker_url"].split(";")[-1])})
app.conf.broker_transport = "dss.celery:Transport"
for _ in range(2):
    steps = [app.signature("a") | app.signature("b") for _ in range(3)]
    celery.group(steps).apply_async(dedup_id="all")
"""
    subprocess.run(
        [sys.executable, "-c", program], env=environment(), check=True, timeout=TIMEOUT_S
    )
    assert ready(lab) == 3


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["dss", "protocol 1", "chord_unlock"])
def test_workflow_that_is_sent_twice_with_one_dedup_id__runs_each_task_once(lab, variant):
    if variant == "protocol 1":
        lab.settings["task_protocol"] = 1
    elif variant == "chord_unlock":
        lab.settings["result_backend"] = f"file://{lab.folder}"
    app = lab.app

    def pair(task):
        return group(task(), task(), app=app)

    def gathered(task):
        return chord([task(), task()], task(), app=app)

    # Each shape has its number of tasks. They all have the same name and arguments.
    shapes = {
        "group": (2, pair),
        "generator": (3, lambda task: group((task() for _ in range(3)), app=app)),
        "groups": (4, lambda task: group(iter([pair(task), pair(task)]), app=app)),
        "chain": (3, lambda task: chain(task(), task(), task(), app=app)),
        "chains": (4, lambda task: pair(lambda: task() | task())),
        "callback": (2, lambda task: task().set(link=task())),
        "chord": (3, gathered),
        "chords": (6, lambda task: pair(lambda: gathered(task))),
        "chord of chains": (5, lambda task: chord(pair(lambda: task() | task()), task(), app=app)),
        "chord of chords": (7, lambda task: chord(pair(lambda: gathered(task)), task(), app=app)),
        "chord with a group": (4, lambda task: chord(pair(task), pair(task), app=app)),
    }
    expected, results = Counter(), []
    for shape, (count, build) in shapes.items():
        for owner in ("workflow", "tasks"):
            name = f"{shape}, id on its {owner}"
            own = {"dedup_id": name} if owner == "tasks" else {}
            shared = {} if own else {"dedup_id": name}

            def task(name=name, own=own):
                return lab.task("note", name, immutable=True, **own)

            first, _ = (build(task).apply_async(**shared) for _ in range(2))
            results.append(first)
            expected |= {name: count, f"{name} done": count}
    lab.worker(pool="solo")
    for result in results:
        result.get(TIMEOUT_S, interval=0.05)
    lab.task("note", "last").delay().get(TIMEOUT_S, interval=0.05)
    assert lab.runs() == expected | Counter(["last", "last done"])


@pytest.mark.slow
def test_sends_of_a_worker__are_dropped_only_if_they_repeat_another(lab):
    for how in ("retry", "replace"):
        members = [lab.task("resent", how, how) for _ in range(2)]
        group(members, app=lab.app).apply_async(dedup_id=how)
    for _ in range(2):
        lab.task("resent", "child", "child").delay()
        (lab.task("add", 1, 2) | lab.task("note", "step", immutable=True, dedup_id="step")).delay()
    lab.settings["task_acks_late"] = True
    lab.worker(pool="solo")
    lab.wait_until_empty()
    runs = lab.runs()
    assert (runs["resent retry"], runs["resent replacement"]) == (6, 2)
    assert (runs["child"], runs["step"]) == (1, 1)


# --- routes ---------------------------------------------------------------------------------


@PROTOCOLS
@pytest.mark.parametrize("kind", ["topic", "fanout"])
@pytest.mark.parametrize("delivery_mode", [1, 2])
def test_task_for_an_exchange_without_queues__raises(lab, protocol, kind, delivery_mode):
    lab.settings["task_protocol"] = protocol
    with lab.app.producer_or_acquire() as producer:
        Exchange("orders", kind)(producer.channel).declare()
        with pytest.raises(OperationalError, match="was not sent"):
            lab.app.send_task(
                "add", exchange="orders", routing_key="order.new", delivery_mode=delivery_mode,
                producer=producer,
            )  # fmt: skip


def test_task_whose_temporary_queue_is_gone__raises(lab):
    queue = Queue("session", Exchange("orders", "topic"), "order.*", auto_delete=True)
    lab.app.conf.task_queues = [queue]
    with lab.app.connection_for_write() as connection:
        queue(connection).declare()
    lab.queue("session").delete()
    with pytest.raises(OperationalError, match="was not sent"):
        lab.app.send_task("add", exchange="orders", routing_key="order.new", queue=Queue("other"))


# --- revocations ----------------------------------------------------------------------------


@pytest.mark.parametrize("days", [60, 365, 4_000])
def test_revocation__outlasts_the_delay_of_its_message(lab, days):
    result = lab.task("add", 1, 2).apply_async(countdown=days * DAY_S)
    result.revoke()
    [message] = lab.queue().peek()
    for key in (f"{lab.namespace}/revoked/{result.id}", f"{lab.namespace}/revoked"):
        # A node that is not the key's home subtracts a margin for clock drift.
        assert lab.client.cache.entry(key).ttl > message.due * (1 - DRIFT)


@pytest.mark.slow
def test_revoked_task_beyond_the_longest_delay__is_discarded_at_its_first_delivery(lab):
    result = lab.task("add", 1, 2).apply_async(countdown=4_000 * DAY_S)
    result.revoke()
    [message] = lab.queue().peek()
    promotion = "promote", {"ids": [message.id]}
    lab.client.run(lambda aio: requests_of(aio.queue(lab.queue().name)).call(*promotion))
    lab.worker(pool="solo")
    lab.wait_until_empty()
    assert result.state == "REVOKED"
