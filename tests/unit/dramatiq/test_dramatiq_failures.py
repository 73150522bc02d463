"""A Dramatiq message is never lost or stuck: refused sends, full queues, crashes and redrives."""

import threading
import time
from typing import Any

import dramatiq
import pytest
from dramatiq_scenarios import RunningWorker, assert_stats, dead_letters, with_broker

from dss.base.backoff import Backoff
from dss.base.errors import Overloaded
from dss.client import Queue, Snooze
from dss.client.queues import poison
from dss.dramatiq import DssBroker
from dss.dramatiq import broker as dramatiq_broker
from helpers.waiting import wait_until

FAST = {"min_backoff": 1, "max_backoff": 1}


async def refuse(*args: Any, **options: Any) -> str:
    error = Overloaded("the node is full")
    error.code = "queue_full"
    raise error


def test_actor_raises_a_mixed_group__it_is_retried_and_its_reason_names_the_members() -> None:
    def scenario(broker: DssBroker) -> None:
        runs = []

        @dramatiq.actor(broker=broker, max_retries=1, **FAST)
        def work() -> None:
            runs.append(1)
            raise BaseExceptionGroup("children", [Snooze(3_600), KeyError("colour")])

        with RunningWorker(broker):
            work.send()
        [letter] = broker.client.queue("default").dead_letters()
        assert letter.reason.endswith("KeyError: 'colour' (also Snooze: snoozed for 3600 s)")
        assert len(runs) == 2

    with_broker(scenario)


def test_delay_in_the_past__means_now() -> None:
    def scenario(broker: DssBroker) -> None:
        runs = []

        @dramatiq.actor(broker=broker)
        def work() -> None:
            runs.append(1)
            if len(runs) == 1:
                raise dramatiq.Retry(delay=-20)

        with RunningWorker(broker):
            work.send_with_options(delay=-20)
        assert len(runs) == 2

    with_broker(scenario)


def test_traceback_makes_the_retry_too_large__it_is_shortened() -> None:
    def scenario(broker: DssBroker) -> None:
        runs = []

        @dramatiq.actor(broker=broker, **FAST)
        def parse(document: str) -> None:
            runs.append(len(document))
            if len(runs) == 1:
                raise ValueError(document)

        with RunningWorker(broker):
            parse.send("x" * 600_000)
        assert runs == [600_000] * 2

    with_broker(scenario)


def test_retry_can_never_be_sent__a_dead_letter_with_both_reasons() -> None:
    def scenario(broker: DssBroker) -> None:
        @dramatiq.actor(broker=broker)
        def work() -> None:
            raise dramatiq.Retry("in ten years", delay=10 * 365 * 86_400_000)

        with RunningWorker(broker):
            work.send()
        [letter] = dead_letters(broker)
        assert letter.reason.startswith("its retry could not be sent (Invalid: ")
        assert letter.reason.endswith("Retry: in ten years")

    with_broker(scenario)


def test_pipeline_step_can_never_be_sent__a_dead_letter_that_names_it() -> None:
    def scenario(broker: DssBroker) -> None:
        first = dramatiq.actor(lambda: "x" * 2_000_000, actor_name="first", broker=broker)
        second = dramatiq.actor(lambda text: None, actor_name="second", broker=broker)
        with RunningWorker(broker):
            dramatiq.pipeline([first.message(), second.message()], broker=broker).run()
        [letter] = dead_letters(broker)
        assert letter.reason.startswith("its message to second could not be sent (TooLarge")

    with_broker(scenario)


def test_full_queue__retries_drain_it_and_count_towards_max_retries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def scenario(broker: DssBroker) -> None:
        runs: list[int] = []

        @dramatiq.actor(broker=broker, max_retries=2, **FAST)
        def work(number: int) -> None:
            runs.append(number)
            if number == 0 or runs.count(number) == 1:
                raise ValueError("not yet")

        for number in range(6):
            work.send(number)
        broker.client.queue("default").create(max_length=1)
        monkeypatch.setattr("dss.client.transport.retries.RETRY_S", 0.1)
        with RunningWorker(broker, threads=2):
            pass
        assert [runs.count(number) for number in range(6)] == [3, 2, 2, 2, 2, 2]
        assert [letter.reason for letter in dead_letters(broker)] == ["ValueError: not yet"]
        assert broker.client.queue("default").stats()["nacked"] > 0

    with_broker(scenario)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("sender", ["actor", "pipeline"])
def test_every_send_is_refused__the_sender_is_redelivered_and_other_messages_run(
    monkeypatch: pytest.MonkeyPatch, sender: str
) -> None:
    monkeypatch.setattr(dramatiq_broker, "FULL_S", 0.05)
    monkeypatch.setattr(dramatiq_broker, "OUTAGE_S", 0.01)

    def scenario(broker: DssBroker) -> None:
        ran: list[str] = []
        note = dramatiq.actor(ran.append, actor_name="note", broker=broker)

        @dramatiq.actor(broker=broker, min_backoff=200, max_backoff=200)
        def first() -> Any:
            if sender == "pipeline":
                return "follow-up"
            note.send("follow-up")
            return None

        if sender == "actor":
            first.send()
        else:
            dramatiq.pipeline([first.message(), note.message()], broker=broker).run()
        note.send("other")
        queue = broker.client.queue("default")
        with monkeypatch.context() as full:
            full.setattr(Queue, "send", refuse)
            with RunningWorker(broker, threads=1):
                wait_until("progress", lambda: ran and queue.stats()["nacked"], 30)
                full.undo()
        assert ran == ["other", "follow-up"]

    with_broker(scenario)


def test_redrive_to_another_queue__the_message_runs_and_is_retried_there() -> None:
    def scenario(broker: DssBroker) -> None:
        runs = []

        @dramatiq.actor(broker=broker, **FAST)
        def work() -> None:
            runs.append(1)
            if len(runs) == 1:
                raise ValueError

        broker.enqueue(work.message().copy(queue_name="old"))
        old = broker.client.queue("old")
        old.reject(*old.receive(wait=60))
        broker.client.queue("default").create()
        old.redrive(to="default")
        with RunningWorker(broker, threads=1):
            wait_until("the retry runs", lambda: len(runs) == 2, 30)
        assert_stats(broker, acked=2, dead=0)

    with_broker(scenario)


def test_redelivery_after_crashes__each_message_runs_alone_over_all_queues() -> None:
    def scenario(broker: DssBroker) -> None:
        active, seen = set(), []

        @dramatiq.actor(broker=broker)
        def work(name: str) -> None:
            active.add(name)
            time.sleep(0.05)
            seen.append(len(active))
            active.remove(name)

        for name in ("default", "other"):
            broker.declare_queue(name)
            queue = broker.client.queue(name)
            queue.create(max_deliveries=2)
            queue.send_many([work.message(f"{name}{number}").encode() for number in range(3)])
            held = []
            while len(held) < 3:
                held += queue.receive(3, wait=60, visibility=600)
            queue.extend(*held, visibility=0.001)
        with RunningWorker(broker):
            broker.join("other", timeout=30_000)
        assert seen == [1] * 6

    with_broker(scenario)


@pytest.mark.slow
def test_unknown_retries__the_message_waits_for_a_worker_that_has_the_actor(monkeypatch) -> None:
    monkeypatch.setattr("dss.client.queues.deferrals.BACKOFF", Backoff(3_600, 3_600))

    def scenario(broker: DssBroker) -> None:
        ran: list[int] = []
        broker.declare_queue("default")
        broker.enqueue(dramatiq.Message("default", "new", (7,), {}, {}))
        with RunningWorker(broker):
            wait_until("it is offered", lambda: broker.client.queue("default").stats()["released"])
            dramatiq.actor(ran.append, actor_name="new", broker=broker)
        assert ran == [7]

    with_broker(scenario, unknown_retries=100)


def test_broker_closes_while_an_actor_runs__its_message_stays_leased() -> None:
    def scenario(broker: DssBroker) -> None:
        began, proceed = threading.Event(), threading.Event()

        @dramatiq.actor(broker=broker)
        def work() -> None:
            began.set()
            proceed.wait(60)

        work.send()
        worker = RunningWorker(broker, threads=1).worker
        worker.start()
        began.wait(60)
        worker.stop(timeout=300)
        broker.close()
        assert_stats(broker, leased=1, released=0)
        proceed.set()
        worker.workers[0].join()
        assert_stats(broker, acked=1)

    with_broker(scenario)


def test_suspect_waits_for_a_message_that_it_has_sent__it_does_not_run_alone_for_ever(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(poison, "ALONE_S", 0.1)

    def scenario(broker: DssBroker) -> None:
        done = threading.Event()
        part = dramatiq.actor(done.set, actor_name="part", broker=broker)

        @dramatiq.actor(broker=broker, max_retries=0)
        def whole() -> None:
            part.send()
            assert done.wait(20)

        queue = broker.client.queue("default")
        queue.create(max_deliveries=2)
        whole.send()
        queue.extend(*queue.receive(wait=60, visibility=600), visibility=0.001)
        with RunningWorker(broker):
            pass
        assert_stats(broker, acked=2, dead=0)

    with_broker(scenario)


def test_eta_of_another_broker__waits_in_the_queue_and_blocks_no_other_message() -> None:
    def scenario(broker: DssBroker) -> None:
        ran: list[str] = []
        note = dramatiq.actor(ran.append, actor_name="note", broker=broker)
        queue, now_ms = broker.client.queue("default"), time.time() * 1_000
        for _ in range(4):
            broker.enqueue(note.message_with_options(args=("later",), eta=now_ms + 3_600_000))
        with RunningWorker(broker, threads=1):
            wait_until("they are delayed", lambda: queue.stats()["delayed"] == 4, 20)
            for eta in (now_ms, "tomorrow"):
                broker.enqueue(note.message_with_options(args=("due",), eta=eta))
            wait_until("the others run", lambda: queue.stats()["acked"] == 6, 20)
            queue.purge()
        assert ran == ["due", "due"]

    with_broker(scenario)


def test_eta_of_another_broker_and_a_full_queue__the_message_runs_when_it_is_due(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def scenario(broker: DssBroker) -> None:
        ran_ms: list[float] = []

        @dramatiq.actor(broker=broker)
        def work() -> None:
            ran_ms.append(time.time() * 1_000)

        eta = time.time() * 1_000 + 500
        work.send_with_options(eta=eta)
        monkeypatch.setattr(Queue, "send", refuse)
        with RunningWorker(broker):
            wait_until("it runs", lambda: ran_ms, 20)
        assert len(ran_ms) == 1
        assert ran_ms[0] >= eta - 1

    with_broker(scenario)
