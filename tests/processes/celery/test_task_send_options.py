"""The send options `unique_id`, `key` and `MessageGroupId` of Celery and Dramatiq.

An application may use these names for labels of its own. The rule is that no value fails a send,
and that every task runs with its options, unless an independent task with the same name and id is
waiting in a queue that can merge them. A Celery task that will not run has a final result.
"""

import asyncio
from collections import Counter
from itertools import product
from uuid import UUID, uuid4

import dramatiq
import pytest
from celery import chain, chord, group
from celery.exceptions import TaskRevokedError
from celery_lab import TIMEOUT_S, Lab, url_of
from dramatiq.middleware import CurrentMessage, Pipelines, Retries
from kombu import serialization
from kombu.utils import json

from dss.base.errors import Indeterminate, TooLarge, Unavailable
from dss.base.limits import BODY_BYTES_MAX
from dss.cli.main import main
from dss.client import sync
from dss.client.queues.requests import QueueRequests
from dss.client.transport.channel import Channel
from dss.client.transport.send_batcher import SendBatcher
from dss.dramatiq import DssBroker

IDS = ["order-44", 0, 2**70, "é" * 128, "x" * 5_000, "x" * 5_001, "\udc80" * 99, "a\0\n"]
NOT_IDS = [True, False, None, "", 1.5, ["a"], {"a": 1}]
OPTIONS = ["unique_id", "key", "MessageGroupId"]
slow = pytest.mark.slow


@pytest.fixture
def lab(cluster, tmp_path):
    made = Lab(cluster, tmp_path)
    yield made
    made.close()


def combinations(names, partitions):
    """Yield the name and options of each send, and whether the rule lets the task run."""
    for option, (at, value), name, is_repeat in product(
        OPTIONS, enumerate(IDS + NOT_IDS), names, (False, True)
    ):
        merges = is_repeat and option == "unique_id" and at < len(IDS) and partitions == 1
        yield name, {option: value}, not merges


def ready(lab):
    return lab.queue().stats()["ready"]


def broker_of(lab, *middleware):
    return DssBroker(lab.client, namespace=lab.namespace, middleware=list(middleware))


def send_with_both(lab, name, **options):
    lab.app.send_task(name, **options)
    broker_of(lab).enqueue(dramatiq.Message("celery", f"{name} actor", (), {}, options))


def cancel(lab, task_id, queue="celery"):
    endpoints = lab.cluster.endpoints()
    assert main(["queue", "cancel", lab.queue(queue).name, task_id, "--endpoints", endpoints]) == 0


# --- the rule, with workers -----------------------------------------------------------------


@slow
@pytest.mark.parametrize("partitions", [pytest.param(1, marks=pytest.mark.smoke), 2])
def test_celery__any_option_value_follows_the_rule(lab, partitions):
    lab.queue().create(partitions=partitions)
    sent = [
        (lab.task(name, *options).apply_async(countdown=at % 3 / 10, **options), options, runs)
        for at, (name, options, runs) in enumerate(combinations(("label", "tag"), partitions))
    ]
    lab.worker(pool="solo")
    lab.wait_until_empty()
    for result, options, runs in sent:
        if runs:
            assert [result.get(TIMEOUT_S)] == list(options.values())
        else:
            assert result.state == "REVOKED"


@slow
def test_celery_workflows_with_one_label__run_every_task(lab):
    label = {"unique_id": UUID(int=1), "key": "\udc80"}

    def add(*args):
        return lab.task("add", *args, **label)

    lab.worker(pool="solo")
    (lab.folder / "gate").touch()
    for name in ("add", "total", "length"):
        lab.app.send_task(name, countdown=3_600, **label)
    for workflow, expected in [
        (chain(add(1, 2), add(3), add(4), app=lab.app), 10),
        (group(add(1, 2), add(3, 4), app=lab.app), [3, 7]),
        (chord([add(1, 2), add(3, 4)], lab.task("total", **label), app=lab.app), 10),
        (lab.task("gated", "once", "retry", **label), 1),
        (lab.task("length", "x" * 2**21, **label), 2**21),
    ]:
        assert workflow.delay().get(TIMEOUT_S) == expected


@slow
@pytest.mark.parametrize("partitions", [1, 2])
def test_dramatiq__any_option_value_follows_the_rule(lab, partitions):
    lab.queue("default").create(partitions=partitions)
    broker = broker_of(lab, CurrentMessage(), Pipelines(), Retries(min_backoff=1, max_backoff=1))
    seen, expected = [], []

    def work(option):
        message = CurrentMessage.get_current_message()
        if not message.options.get("retries"):
            raise dramatiq.Retry
        seen.append(repr((message.actor_name, {option: message.options[option]})))

    actors = {name: dramatiq.actor(work, broker=broker, actor_name=name) for name in "ab"}
    for at, (name, options, runs) in enumerate(combinations(actors, partitions)):
        alone, *steps = (
            actors[name].message_with_options(args=tuple(options), pipe_ignore=True, **options)
            for _ in range(3)
        )
        broker.enqueue(alone, delay=at % 3 * 100)
        dramatiq.pipeline(steps, broker=broker).run()
        expected += [repr((name, options))] * (len(steps) + runs)
    worker = dramatiq.Worker(broker, worker_timeout=50)
    worker.start()
    try:
        broker.join("default", timeout=1_000 * TIMEOUT_S)
    finally:
        worker.stop()
        broker.close()
    assert Counter(seen) == Counter(expected)


# --- sends ----------------------------------------------------------------------------------


def test_one_id__merges_only_the_same_task_and_logs_that_once(lab, caplog):
    names = [uuid4().hex, uuid4().hex]
    for name in names * 3:
        send_with_both(lab, name, unique_id="order-44")
        send_with_both(lab, name, unique_id=True)
    assert ready(lab) == 2 * (2 + 6)
    assert caplog.text.count("was merged") == 4


def test_several_partitions__send_every_task_and_warn_once(lab, caplog):
    lab.queue().create(partitions=2)
    for _ in range(2):
        send_with_both(lab, "add", unique_id="x")
    assert (ready(lab), caplog.text.count("has several partitions")) == (4, 1)


def test_serializer_that_the_sender_cannot_decode__sends_and_warns_once(lab, caplog, request):
    serialization.register("sealed", json.dumps, lambda _: 1 / 0, f"sealed/{lab.namespace}")
    request.addfinalizer(lambda: serialization.unregister("sealed"))
    for _ in range(2):
        lab.app.send_task("add", unique_id="x", serializer="sealed")
    assert (ready(lab), caplog.text.count("cannot decode")) == (2, 1)


@slow
def test_kombu_messages_and_values_without_json_form__are_never_merged(lab):
    cycle = []
    cycle.append(cycle)
    for value in (cycle, object(), b"\xff") * 2:
        lab.app.send_task("add", **dict.fromkeys(OPTIONS, value))
    with lab.app.producer_or_acquire() as producer:
        for body in "ab":
            producer.publish(body, routing_key="celery", unique_id="x")
    assert ready(lab) == 8


@slow
def test_largest_dramatiq_message__also_fits_with_a_key_and_an_id(lab):
    def send(size, *options):
        labels = dict.fromkeys(options, "x" * 128)
        broker_of(lab).enqueue(dramatiq.Message("celery", "a", ("x" * size,), {}, labels))

    for size in range(BODY_BYTES_MAX, 0, -50):
        try:
            send(size, "KEY", "UNIQUE_ID")
            break
        except TooLarge:
            continue
    send(size, "key", "unique_id")
    assert ready(lab) == 2


@pytest.mark.parametrize(("partitions", "key"), [(1, "0"), (2, None)])
def test_dedup_id__drops_tasks_with_other_keys(lab, partitions, key):
    lab.queue().create(partitions=partitions)
    for number in range(12):
        lab.app.send_task("add", dedup_id="x", **{OPTIONS[1 + number % 2]: number})
    assert [one.key for one in lab.queue().peek()] == [key]


def test_dedup_id_in_an_ordered_queue__keeps_the_key(lab):
    lab.queue().create(partitions=2, ordered=True)
    for dedup_id in "aab":
        lab.app.send_task("add", dedup_id=dedup_id, key="account")
    assert [one.key for one in lab.queue().peek()] == ["account"] * 2


# --- Celery's results -----------------------------------------------------------------------


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"task_protocol": 1},
        {"result_serializer": "pickle", "accept_content": ["pickle"], "result_extended": True},
        {"result_backend": "cache+memory://"},
        {"result_backend": "rpc://", "broker_pool_limit": 1},
    ],
    ids=["dss", "protocol-1", "pickle", "other", "rpc"],
)
def test_merged_task__is_revoked(lab, settings):
    lab.settings |= settings
    first, other, merged = (lab.app.send_task(name, unique_id="x") for name in "aba")
    assert (ready(lab), first.state, other.state) == (2, "PENDING", "PENDING")
    with pytest.raises(TaskRevokedError, match="merged"):
        merged.get(TIMEOUT_S)


@pytest.mark.parametrize("is_consumed", [pytest.param(False, marks=slow), True])
@pytest.mark.parametrize("cause", ["merge", "same task id", "SDK retry", "kombu retry"])
def test_duplicate_response__revokes_only_a_task_that_will_not_run(
    lab, monkeypatch, cause, is_consumed
):
    task_id, call, attempt = uuid4().hex, QueueRequests.call, SendBatcher.request
    losses = [cause]

    def lose_response(op, layer):
        if op == "send" and layer in losses:
            raise Indeterminate(losses.pop())

    def lossy_attempt(self, op, *args):
        async def outcome(pending):
            response = await pending
            lose_response(op, "SDK retry")
            return response

        # The router also waits for the last send, so this must be a future, and not a coroutine.
        return asyncio.ensure_future(outcome(attempt(self, op, *args)))

    async def lossy_call(self, op, *args):
        if op == "peek" and is_consumed:
            return {"items": []}
        response = await call(self, op, *args)
        lose_response(op, "kombu retry")
        return response

    if "retry" not in cause:
        lab.app.send_task(
            "add", unique_id="x", task_id=None if losses.pop() == "merge" else task_id
        )
    monkeypatch.setattr(Channel, "request_directly", lambda *_: None)
    monkeypatch.setattr(SendBatcher, "request", lossy_attempt)
    monkeypatch.setattr(QueueRequests, "call", lossy_call)
    result = lab.app.send_task("add", unique_id="x", task_id=task_id)
    assert (losses, ready(lab)) == ([], 1)
    assert result.state == ("REVOKED" if cause == "merge" else "PENDING")


@slow
def test_merge_during_a_cache_outage__does_not_fail_the_send(lab, monkeypatch, caplog):
    def refuse(*_, **__):
        raise Unavailable("no cache node responds")

    monkeypatch.setattr(sync.Cache, "add", refuse)
    for _ in range(2):
        lab.app.send_task("add", unique_id="x")
    assert "stays PENDING" in caplog.text


@pytest.mark.parametrize("is_customized", [False, pytest.param(True, marks=slow)])
def test_cancelled_task__is_revoked_unless_it_has_succeeded(lab, is_customized):
    if is_customized:
        lab.settings |= {
            "result_serializer": "pickle",
            "accept_content": ["pickle"],
            "result_backend_transport_options": {"global_keyprefix": "eu"},
        }
    new, retried, done = (lab.app.send_task("add", queue="a/b") for _ in range(3))
    lab.app.backend.mark_as_retry(retried.id, OSError())
    lab.app.backend.mark_as_done(done.id, 3)
    for result in (new, retried, done):
        cancel(lab, result.id, "a/b")
    assert (new.state, retried.state, done.state) == ("REVOKED", "REVOKED", "SUCCESS")
    with pytest.raises(TaskRevokedError, match="cancelled"):
        new.get(TIMEOUT_S)


@slow
@pytest.mark.parametrize("backend", ["rpc://", "file://{folder}", "{dss}"])
def test_cancelled_task__is_revoked_by_a_worker_in_any_other_backend(lab, backend):
    elsewhere = url_of(lab.cluster, f"{lab.namespace}-results")
    lab.settings["result_backend"] = backend.format(folder=lab.folder, dss=elsewhere)
    waiting, done, reused = (lab.task("add", 1, 2).apply_async(countdown=3_600) for _ in range(3))
    if is_readable := backend != "rpc://":
        lab.app.backend.mark_as_done(done.id, 3)
    for result in (done, reused, waiting):
        cancel(lab, result.id)
    lab.task("add", 3, 4).apply_async(task_id=reused.id)
    lab.worker(pool="solo")
    lab.wait_until_empty()
    assert (reused.state, done.state) == ("SUCCESS", "SUCCESS" if is_readable else "REVOKED")
    with pytest.raises(TaskRevokedError, match="cancelled"):
        waiting.get(TIMEOUT_S)
    assert lab.queue().stats()["dead"] == 0


@slow
def test_cancellation_during_an_outage_of_the_backend__is_recorded_afterwards(lab):
    results, away = lab.folder / "results", lab.folder / "away"
    results.mkdir()
    lab.settings["result_backend"] = f"file://{results}"
    worker = lab.worker(pool="solo")
    waiting = lab.task("add", 1, 2).apply_async(countdown=3_600)
    results.rename(away)
    cancel(lab, waiting.id)
    lab.wait_for(worker, "was not stored")
    away.rename(results)
    with pytest.raises(TaskRevokedError):
        waiting.get(TIMEOUT_S)


@slow
def test_task_with_its_own_backend_in_an_ordered_queue__gets_final_results(lab):
    lab.settings["add_backend"] = f"file://{lab.folder}"
    lab.queue().create(ordered=True)
    first, merged = (lab.task("add", 1, 2).apply_async(unique_id="x") for _ in range(2))
    cancel(lab, first.id)
    lab.worker(pool="solo")
    lab.wait_until_empty()
    assert (first.state, merged.state) == ("REVOKED", "REVOKED")


@slow
@pytest.mark.parametrize("compression", [None, "gzip"])
def test_cancelled_task__ends_the_last_results_of_any_workflow(lab, compression):
    """Each workflow is a task inside one or two of the shapes."""
    lab.settings["task_compression"] = compression

    def other():
        return lab.task("add", 1, 2, immutable=True)

    shapes = [
        lambda inner: chain(inner, other(), app=lab.app),
        lambda inner: chain(inner, group(other(), other(), app=lab.app), app=lab.app),
        lambda inner: chord([inner, other()], lab.task("total"), app=lab.app),
    ]
    last_ids = {}
    for (at, outer), (inner_at, inner) in product(
        enumerate(shapes), enumerate([*shapes, lambda task: task])
    ):
        name = f"shape-{at}-around-{inner_at}"
        result = outer(inner(lab.task("add", 1, 2, task_id=name))).delay()
        last_ids[name] = getattr(result, "results", [result])[-1].id
        cancel(lab, name)
    lab.worker(pool="solo")
    lab.wait_until_empty()
    ends = {name: lab.app.AsyncResult(task_id).state for name, task_id in last_ids.items()}
    assert [name for name, state in ends.items() if state not in ("REVOKED", "FAILURE")] == []


@slow
@pytest.mark.parametrize("workflow", ["chain", "chord"])
def test_cancelled_first_task__ends_the_wait_for_its_workflow(lab, workflow):
    first, last = lab.task("add", 1, 2, task_id="first"), lab.task("total")
    head = first if workflow == "chain" else group(first, lab.task("add", 3, 4), app=lab.app)
    result = (head | last).delay()
    cancel(lab, "first")
    with pytest.raises(TaskRevokedError):
        result.get(10)
