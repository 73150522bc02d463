"""Signals and timers: their order, deadlines and types, and the timers that a test skips."""

import asyncio
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Any

import pytest
import sqlalchemy as sa
from workflow_lab import HOUR

from dss.client import Conflict, Invalid, NotFound
from dss.client.queues.requests import QueueRequests
from dss.client.worker.workflows import scheduler
from dss.sqlalchemy import Outbox, outbox_table
from helpers.waiting import wait_until


@dataclass
class Approval:
    by: str
    on: date = date.min


def test_early_signals__are_consumed_in_order__and_a_duplicate_counts_once(lab):
    @lab.workflow
    async def flow(run):
        return [await run.signal("vote", step=f"vote {number}") for number in range(3)]

    run_id = flow.send()
    flow.signal(run_id, "vote", 1, dedup_id="ann")
    flow.signal(run_id, "vote", 1, dedup_id="ann")
    flow.signal(run_id, "other", 9)
    lab.worker.signal(run_id, "vote", {"a": None})
    lab.drain()
    lab.queue.signal(run_id, "vote")
    lab.drain()
    assert flow.result(run_id) == [1, {"a": None}, None]


def test_log__decides_between_a_signal_and_its_deadline(lab):
    @lab.workflow
    async def flow(run, seconds: float):
        try:
            return await run.signal("go", timeout=seconds)
        except TimeoutError:
            return ["late", await run.signal("go", step="again")]

    late, timely = flow.send(2), flow.send(2)
    lab.drain()
    flow.signal(timely, "go", "timely")
    wait_until("the deadline has passed", lambda: flow.status(late).reason != "workflow")
    flow.signal(late, "go", "kept")
    lab.drain()
    assert [flow.result(timely), flow.result(late)] == ["timely", ["late", "kept"]]


def test_uncaught_timeout__makes_a_dead_letter__whose_redrive_waits_again(lab):
    @lab.workflow
    async def flow(run):
        return await run.signal("go", timeout=HOUR)

    run_id = flow.send()
    with pytest.raises(TimeoutError, match="has not arrived in time"):
        lab.drain(timers=True)
    lab.queue.redrive()
    lab.drain()
    flow.signal(run_id, "go", 7)
    lab.drain()
    assert flow.result(run_id) == 7


def test_signal_of_the_wrong_type__makes_a_dead_letter__whose_redrive_skips_it(lab):
    lab.deploy(unknown_retries=1)

    @lab.workflow
    async def flow(run) -> Approval:
        approval = await run.signal("approval", type=Approval)
        await run.sleep("nap", HOUR)
        return approval

    run_id = flow.send()
    flow.signal(run_id, "approval", {"name": "ann"})
    flow.signal(run_id, "approval", {"by": "bob", "on": "2030-01-02"})
    with pytest.raises(AssertionError, match="let the redrive skip this signal"):
        lab.drain(skip="all")
    lab.queue.redrive()
    lab.drain(timers=True)
    assert flow.result(run_id) == Approval("bob", date(2030, 1, 2))


def test_signal__is_refused_unless_a_run_can_receive_it(lab):
    @lab.workflow
    async def flow(run): ...

    @lab.workflow(name="other")
    async def other(run): ...

    run_id = flow.send()
    with pytest.raises(NotFound):
        other.signal(run_id, "go")
    with pytest.raises(Invalid, match="a signal's name"):
        flow.signal(run_id, "")
    with pytest.raises(TypeError):
        flow.signal(run_id, "go", b"bytes")
    lab.drain()
    with pytest.raises(Conflict):
        flow.signal(run_id, "go")


def test_signal__finds_a_run_in_another_queue_and_in_an_outbox(lab, tmp_path):
    lab.deploy(queues=["flows", "urgent"])
    engine = sa.create_engine(f"sqlite:///{tmp_path / 'app.db'}")
    table = outbox_table(sa.MetaData())
    table.create(engine)
    outbox = Outbox(lab.worker, engine, table)

    @lab.workflow
    async def flow(run):
        return await run.signal("go")

    def signal():
        with engine.begin() as connection:
            stored = outbox.send(connection, flow)
        for run_id in (stored, flow.with_options(queue="urgent").send()):
            flow.signal(run_id, "go", run_id)
            assert flow.result(run_id) == run_id

    lab.while_running(signal)
    engine.dispose()


@pytest.mark.parametrize("lab", ["asyncio", "blocking", "processes"], indirect=True)
def test_run_until_empty__skips_the_chosen_timers_in_the_order_of_time(lab):
    @lab.workflow
    async def flow(run, name: str, hours: list[int]):
        for number, duration in enumerate(hours):
            await run.sleep(f"nap {number}", duration * HOUR)
            await run.step(f"note {number}", lab.note, name)
        await run.sleep("new year", datetime(2099, 1, 1, tzinfo=UTC))

    ids = [flow.send("often", [2, 2, 2]), flow.send("once", [5])]
    lab.drain(skip="all")
    assert lab.log == []
    lab.drain(timers=["nap 0", "nap 1", "nap 2"])
    assert lab.log == ["often", "often", "once", "often"]
    assert {flow.status(run_id).state for run_id in ids} == {"waiting"}
    lab.drain(timers=True)
    assert {flow.status(run_id).state for run_id in ids} == {"succeeded"}


def test_early_signal__is_consumed_although_each_read_outlasts_a_poll(lab, monkeypatch):
    call = QueueRequests.call

    async def slow(self, op, *args):
        await asyncio.sleep(0.05 * (op == "run.read"))
        return await call(self, op, *args)

    monkeypatch.setattr(QueueRequests, "call", slow)
    monkeypatch.setattr(scheduler, "POLL_S", 0.01)
    monkeypatch.setattr(scheduler, "PROBE_S", 0.01)

    @lab.workflow
    async def flow(run):
        return await run.signal("go", type=dict[str, Any])

    run_id = flow.send()
    flow.signal(run_id, "go", Approval("ann"))
    lab.drain(timeout=10)
    assert flow.result(run_id) == {"by": "ann", "on": "0001-01-01"}
