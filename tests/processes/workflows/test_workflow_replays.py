"""A replay neither repeats an item under another name, nor lets a cancellation end a cleanup."""

import asyncio
import uuid
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from zoneinfo import ZoneInfo

import pytest
from workflow_lab import HOUR

from dss.client import Reject, RunCancelled, TaskFailed


@dataclass(frozen=True)
class Payee:
    name: str


def decline():
    raise Reject("declined")


CALLS = {
    "argument": lambda pay, name, key: (pay, name),
    "with a key": lambda pay, name, key: (pay, name, key),
    "record": lambda pay, name, key: (lambda payee: pay(payee.name), Payee(name)),
    "dict": lambda pay, name, key: (lambda row: pay(row["to"]), {"key": key, "to": name}),
    "partial": lambda pay, name, key: (partial(pay, name=name),),
    "closure": lambda pay, name, key: (lambda: pay(name),),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
@pytest.mark.parametrize("replayed", ["bacd", "cdab", "dbca"])
def test_items_in_another_order__are_not_repeated_or_skipped_silently(lab, call, replayed):
    lab.deploy(unknown_retries=0)
    orders = iter(["abcd", replayed])

    def pay(name, key=None):
        lab.note(name)

    @lab.workflow
    async def flow(run):
        for number, name in enumerate(next(orders)):
            if number == 2:
                await run.sleep("nap", HOUR)
            step = f"pay {number}"
            await run.step(step, *call(pay, name, run.idempotency_key(step)))

    flow.send()
    with pytest.raises(AssertionError, match=r"an argument that step 'pay \d' had.*sorted"):
        lab.drain(timers=True)
    assert len(set(lab.log)) == len(lab.log)


def test_arguments_that_change_or_repeat__do_not_stop_a_run(lab):
    regions = iter(["eu", "us"])

    def send(*arguments):
        lab.note(arguments[0])

    @lab.workflow
    async def flow(run):
        await run.step("first", send, next(regions), uuid.uuid4(), object(), not lab.log)
        await run.step("second", send, "eu", uuid.uuid4(), object(), True)
        await run.sleep("nap", HOUR)
        await run.step("other function", lab.note, "eu")
        await run.step("third", send, "us", uuid.uuid4(), object(), True)

    flow.send()
    lab.drain(timers=True)
    assert lab.log == ["eu", "eu", "eu", "us"]


def test_clock_uuid_and_class__are_steps_without_an_annotation(lab):
    seen = []

    @lab.workflow
    async def flow(run):
        now = await run.step("now", datetime.now, ZoneInfo("Europe/Berlin"))
        seen.append((now, await run.step("id", uuid.uuid4), await run.step("to", Payee, "ann")))
        await run.sleep("nap", HOUR)

    flow.send()
    lab.drain(timers=True)
    first, replayed = seen
    assert first == replayed
    assert list(map(type, replayed)) == [datetime, uuid.UUID, Payee]
    assert replayed[0].tzinfo.key == "Europe/Berlin"


def cancel_before_the_retry(lab, flow, **options):
    """Cancel a run while a step that has failed once waits for its next attempt."""
    run_id = flow.send()
    lab.drain(check=False, delayed=False, **options)
    assert lab.log[-1] == "outage"
    flow.cancel(run_id, wait=0)
    lab.drain(check=False)
    return flow.status(run_id).state


def after_an_outage(lab, text):
    if "outage" not in lab.log:
        lab.note("outage")
        raise ConnectionError
    return lab.note(text)


@pytest.mark.parametrize("cause", ["step", "timeout", "own exception"])
def test_cancellation__lets_the_steps_of_an_error_handler_finish(lab, cause):
    @lab.workflow(pause=HOUR, pause_max=HOUR)
    async def flow(run):
        try:
            if cause == "step":
                await run.step("charge", decline)
            elif cause == "timeout":
                await run.signal("approval", timeout=HOUR)
            raise LookupError
        except TaskFailed, TimeoutError, LookupError, RunCancelled:
            await run.step("release", after_an_outage, lab, "release")
            await run.step("refund", lab.note, "refund")
            raise

    assert cancel_before_the_retry(lab, flow, timers=True) == "cancelled"
    assert lab.log == ["outage", "release", "refund"]


@pytest.mark.parametrize("lab", ["asyncio"], indirect=True)
def test_cancellation__lets_the_concurrent_steps_of_an_error_handler_finish(lab):
    @lab.workflow(pause=HOUR, pause_max=HOUR)
    async def flow(run):
        try:
            await run.step("charge", decline)
        finally:
            await run.step("release", after_an_outage, lab, "release")
            await asyncio.gather(*(run.step(name, lab.note, name) for name in "ab"))

    assert cancel_before_the_retry(lab, flow) == "cancelled"
    assert sorted(lab.log) == ["a", "b", "outage", "release"]


@pytest.mark.parametrize(
    ("then", "state", "log"),
    [
        ("step", "cancelled", ["refund"]),
        ("wait", "cancelled", ["refund"]),
        ("failure", "failed", []),
        ("return", "succeeded", []),
    ],
)
def test_cancellation__follows_the_steps_of_an_error_handler(lab, then, state, log):
    @lab.workflow(pause=HOUR, pause_max=HOUR)
    async def flow(run):
        try:
            try:
                await run.step("first card", decline)
            except TaskFailed:
                await run.step("second card", after_an_outage, lab, "charged")
                if then == "wait":
                    await run.signal("approval")
                elif then == "failure":
                    await run.step("notify", decline)
            if then == "step":
                await run.step("ship", lab.note, "shipped")
        except RunCancelled:
            await run.step("refund", lab.note, "refund")

    assert cancel_before_the_retry(lab, flow) == state
    assert lab.log == ["outage", "charged", *log]
