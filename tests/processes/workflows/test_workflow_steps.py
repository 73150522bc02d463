"""Steps: replays, types, retries, redrives, changed code, and what a suspension must not cause."""

import logging
import time
from dataclasses import dataclass
from datetime import date
from uuid import UUID, uuid4

import pytest
from workflow_lab import HOUR

from dss.base.errors import Overloaded, Unavailable
from dss.base.limits import BODY_BYTES_MAX
from dss.client import Invalid, Reject, Retry, Snooze, TaskFailed
from dss.client.queues.requests import QueueRequests
from dss.client.worker.workflows import journal_client, operations

all_workers = pytest.mark.parametrize("lab", ["asyncio", "blocking", "processes"], indirect=True)


@dataclass
class Invoice:
    due: date
    lines: tuple[int, ...] = ()


def invoice() -> Invoice:
    return Invoice(date(2030, 1, 2), (1, 2))


@all_workers
def test_pipeline__runs_each_step_once_and_keeps_the_types(lab):
    @lab.task(queue="pages")
    def ocr(page: int) -> Invoice:
        lab.note(f"page {page}")
        return Invoice(date(2030, 1, page))

    @lab.workflow
    async def flow(run, pages: int, due: date = date.min) -> list[Invoice]:
        first = await run.step("invoice", invoice)
        await run.step("split", lab.note, "split")
        found = await run.gather("pages", (ocr.prepare(page + 1) for page in range(pages)))
        approved = await run.signal("approval", type=Invoice, timeout=HOUR)
        await run.sleep("cooling off", HOUR)
        return [first, *found, approved, Invoice(due)]

    run_id = flow.send(2, due=date.max)
    lab.drain()
    assert lab.steps(run_id)["approval"] == "waiting"
    flow.signal(run_id, "approval", invoice())
    lab.drain(timers=["cooling off"])
    pages = [Invoice(date(2030, 1, 1)), Invoice(date(2030, 1, 2))]
    assert flow.result(run_id) == [invoice(), *pages, invoice(), Invoice(date.max)]
    assert sorted(lab.log) == ["page 1", "page 2", "split"]
    names = ["invoice", "split", "pages", "approval", "cooling off"]
    assert lab.steps(run_id) == dict.fromkeys(names, "succeeded")


def test_step__returns_the_same_copy_in_the_first_execution_and_in_a_replay(lab):
    original = (1, [2])

    @lab.workflow
    async def flow(run):
        value = await run.step("pair", lambda: original)
        lab.note(f"{value} {value[1] is original[1]}")
        await run.sleep("nap", 0.05)

    run_id = flow.send()
    lab.while_running(lambda: flow.result(run_id))
    assert set(lab.log) == {"[1, [2]] False"}


@pytest.mark.parametrize(
    ("function", "problem"),
    [
        (lambda: Invoice(date.min), "annotate the function's return type"),
        (lambda: [uuid4()], "would arrive as a str"),
        (lambda: b"bytes", "JSON does not have"),
        (lambda: "x" * BODY_BYTES_MAX, "return a reference"),
    ],
)
def test_step__whose_result_would_arrive_changed__fails_without_a_retry(lab, function, problem):
    @lab.workflow
    async def flow(run):
        lab.note("execution")
        await run.step("make", function)

    run_id = flow.send()
    lab.drain(check=False)
    with pytest.raises(TaskFailed, match=problem):
        flow.result(run_id)
    assert lab.log == ["execution"]


def test_large_results__are_recorded_and_read_in_pages(lab):
    @lab.workflow
    async def flow(run):
        texts = [await run.step(f"{n}", lambda: '"é' * 200_000) for n in range(5)]
        await run.sleep("nap", HOUR)
        return sum(map(len, texts))

    run_id = flow.send()
    lab.drain(timers=True)
    assert flow.result(run_id) == 2_000_000


def test_idempotency_key__is_the_same_in_each_attempt_and_differs_by_step_and_run(lab):
    def charge(key):
        lab.note(key)
        if lab.log.count(key) == 1:
            raise ConnectionError

    @lab.workflow
    async def flow(run):
        for name in ("first", "second"):
            await run.step(name, charge, run.idempotency_key(name))

    flow.send(), flow.send()
    lab.drain()
    assert [lab.log.count(str(UUID(key))) for key in set(lab.log)] == [2] * 4


@all_workers
def test_each_step__has_all_retries__and_handlers_see_only_the_final_failure(lab):
    def flaky(name, failures):
        lab.note(name)
        if lab.log.count(name) <= failures:
            raise ConnectionError("refused")

    @lab.workflow(retries=2)
    async def flow(run):
        try:
            await run.step("a", flaky, "a", 2)
            await run.step("b", flaky, "b", 2)
            await run.step("c", flaky, "c", 9)
        except TaskFailed as failure:
            await run.sleep("nap", HOUR)  # The replay must raise the same failure.
            return [failure.step, failure.error_type, failure.error]
        finally:
            await run.step("finally", lab.note, "finally")

    run_id = flow.send()
    lab.drain(timers=True)
    assert flow.result(run_id) == ["c", "ConnectionError", "ConnectionError: refused"]
    assert lab.log == [*"aaabbbccc", "finally"]


def test_retry_and_snooze__keep_their_meaning_in_a_step(lab):
    errors = [Snooze(HOUR), Snooze(HOUR), Retry(delay=HOUR)]

    def call():
        lab.note("call")
        if errors:
            raise errors.pop(0)

    @lab.workflow(retries=1)
    async def flow(run):
        await run.step("call", call)

    run_id = flow.send()
    lab.drain(delayed=False)
    assert lab.log == ["call"]
    lab.drain(skip="all")
    assert (flow.status(run_id).state, len(lab.log)) == ("succeeded", 4)


def test_exit_in_a_step__is_not_recorded_as_its_outcome(lab):
    """A run that was stopped between a step's retries could not be recovered (DBOS issue 260)."""
    errors = [ConnectionError(), SystemExit(1)]

    def call():
        if errors:
            raise errors.pop(0)
        return "done"

    @lab.workflow(retries=1)
    async def flow(run):
        return await run.step("call", call)

    run_id = flow.send()
    lab.drain(check=False)
    assert (flow.status(run_id).state, lab.steps(run_id)) == ("failed", {})
    lab.queue.redrive()
    lab.drain()
    assert flow.result(run_id) == "done"


def test_redrive__runs_the_failed_step_again__but_no_handled_failure(lab):
    def fail(name):
        lab.note(name)
        if "fixed" not in lab.log:
            raise Reject(name)

    @lab.workflow
    async def flow(run):
        try:
            await run.step("optional", fail, "optional")
        except TaskFailed:
            await run.step("fallback", lab.note, "fallback")
        try:
            await run.step("needed", fail, "needed")
        except TaskFailed:
            await run.step("clean up", lab.note, "clean up")
            raise

    run_id = flow.send()
    with pytest.raises(TaskFailed, match="step 'needed' failed: Reject: needed"):
        lab.drain()
    lab.queue.redrive()
    lab.drain(check=False)
    lab.note("fixed")
    lab.queue.redrive()
    lab.drain()
    assert flow.status(run_id).state == "succeeded"
    assert lab.log == ["optional", "fallback", "needed", "clean up", "needed", "fixed", "needed"]


def test_suspension__runs_no_finally_step__and_a_bare_except_cannot_end_the_run(lab, caplog):
    outcomes = []

    @lab.worker.around_task
    def observe(call):
        try:
            yield
        except BaseException as error:
            outcomes.append(error)
            raise

    @lab.workflow(retries=0)
    async def flow(run):
        try:
            try:
                return await run.signal("go")
            finally:
                await run.step("finally", lab.note, "finally")
        except BaseException:
            return "swallowed"

    run_id = flow.send()
    lab.drain()
    assert (flow.status(run_id).reason, lab.log) == ("workflow", [])
    flow.signal(run_id, "go", "signalled")
    lab.drain()
    assert (flow.result(run_id), lab.log, outcomes) == ("signalled", ["finally"], [])
    assert [one for one in caplog.records if one.levelno >= logging.WARNING] == []


@pytest.mark.parametrize("lab", ["asyncio", "processes"], indirect=True)
def test_timeout__does_not_include_waiting(lab):
    @lab.workflow(timeout=1, retries=0)
    async def flow(run):
        await run.sleep("nap", 1.2)
        return "rested"

    run_id = flow.send()
    lab.while_running(lambda: flow.result(run_id))
    assert flow.status(run_id).attempts == 1


def test_changed_code__may_add_remove_and_move_steps(lab):
    """Matching by position failed when the order of steps varied (DBOS issue 688)."""

    @lab.workflow
    async def old(run):
        for name in "abc":
            await run.step(name, lab.note, name)
        await run.signal("go")

    run_id = old.send()
    lab.drain()
    lab.deploy()

    @lab.workflow
    async def new(run):
        await run.signal("go")
        return [await run.step(name, lab.note, name.upper()) for name in "cda"]

    new.signal(run_id, "go")
    lab.drain()
    assert (new.result(run_id), lab.log) == (["c", "D", "a"], [*"abcD"])


@pytest.mark.parametrize("change", ["result", "kind"])
def test_unreadable_step__is_left_for_other_workers__and_then_names_the_remedy(lab, change):
    async def old(run):
        await run.step("invoice", lab.note, "text")
        await run.signal("go")

    async def new(run):
        lab.note("new")
        try:
            await (run.step("invoice", invoice) if change == "result" else run.sleep("invoice", 0))
        except Exception:
            lab.note("caught")

    run_id = lab.workflow(old).send()
    lab.drain()
    lab.queue.signal(run_id, "go")
    lab.deploy(unknown_retries=2)
    lab.workflow(new)
    with pytest.raises(AssertionError, match=r"step 'invoice' does not match.*dss queue redrive"):
        lab.drain(skip="all")
    assert lab.log == ["text", "new", "new", "new"]
    lab.deploy()
    lab.workflow(old)
    lab.queue.redrive()
    lab.drain()
    assert lab.queue.status(run_id).state == "succeeded"


async def repeated(run):
    await run.step("a", int)
    await run.sleep("a", 1)


async def unnamed(run):
    await run.step("", int)


async def called(run):
    await run.step("a", 7)


async def endless(run):
    for number in range(9):
        await run.step(f"step {number}", int)


async def negative(run):
    await run.sleep("nap", -1)


@pytest.mark.parametrize(
    ("function", "problem"),
    [
        (repeated, "two steps of this run are called"),
        (unnamed, "1 to 200 printable characters"),
        (called, "takes a function and its arguments"),
        (endless, "at most 5 steps"),
        (negative, "0 or more"),
    ],
)
def test_broken_rule__makes_a_dead_letter_at_once(lab, function, problem, monkeypatch):
    monkeypatch.setattr(operations, "RUN_STEPS_MAX", 5)
    run_id = lab.workflow(function).send()
    with pytest.raises(Invalid, match=problem):
        lab.drain()
    assert lab.queue.status(run_id).attempts == 1


def test_run__is_refused_inside_a_step(lab):
    @lab.workflow
    async def flow(run):
        await run.step("outer", lambda: run.step("inner", int).send(None))

    flow.send()
    with pytest.raises(TaskFailed, match="a step's function cannot use the run"):
        lab.drain()


def test_workflow__refuses_a_direct_call_and_a_function_without_a_run(lab):
    @lab.workflow
    async def flow(run, number: int): ...

    with pytest.raises(Invalid, match="runs only in a worker"):
        flow(1)
    with pytest.raises(Invalid, match="missing a required argument: 'number'"):
        flow.send()
    with pytest.raises(Invalid, match="needs a first parameter"):
        lab.worker.workflow("other")(lambda: None)


def test_outage_or_full_node__loses_no_result_and_uses_no_attempt(lab, monkeypatch):
    """An outage during a recovery left runs pending for ever (DBOS issue 716)."""
    call = QueueRequests.call
    errors = {op: [Unavailable("down"), Overloaded("full")] for op in ("run.read", "run.record")}

    async def failing(self, op, *args):
        if errors.get(op):
            raise errors[op].pop()
        return await call(self, op, *args)

    monkeypatch.setattr(QueueRequests, "call", failing)
    monkeypatch.setattr(journal_client, "OUTAGE_S", 0.01)

    @lab.workflow(retries=0)
    async def flow(run):
        await run.step("a", lab.note, "a")
        await run.sleep("nap", HOUR)
        return await run.step("b", lab.note, "b")

    run_id = flow.send()
    lab.drain(timers=True)
    assert (flow.result(run_id), lab.log, any(errors.values())) == ("b", ["a", "b"], False)


def test_lost_lease__records_nothing__and_the_next_delivery_continues(lab):
    """A recovered run stayed between two steps, and blocked its queue (DBOS issue 805)."""
    worker = lab.deploy(concurrency=1)

    def lose_lease():
        if "lost" in lab.log:
            return "second"
        lab.queue.release(worker.message)
        return lab.note("lost")

    @lab.workflow(retries=0)
    async def flow(run):
        await run.step("before", lab.note, "before")
        return await run.step("after", lab.note, await run.step("middle", lose_lease))

    ids = [flow.send(), flow.send()]
    lab.drain()
    assert [flow.result(run_id) for run_id in ids] == ["second", "second"]
    assert sorted(lab.log) == ["before", "before", "lost", "second", "second"]


def test_stopping_worker__hands_the_run_over_after_the_current_step(lab):
    def stop():
        lab.worker.stop()
        time.sleep(0.3)

    @lab.workflow(retries=0)
    async def flow(run):
        await run.step("first", lab.note, "running")
        await run.step("stop", stop)
        await run.step("last", lab.note, "last")

    run_id = flow.send()
    lab.drain()
    assert (flow.status(run_id).state, lab.log) == ("waiting", ["running"])
    lab.drain()
    assert (flow.status(run_id).state, lab.log) == ("succeeded", ["running", "last"])


@pytest.mark.parametrize("lab", ["processes"], indirect=True)
def test_killed_last_attempt__is_retried_if_it_has_recorded_a_step(lab):
    def first():
        lab.note("first")
        if lab.log == ["first"]:
            raise ConnectionError

    def hang_once():
        lab.note("hang")
        time.sleep(60 if lab.log.count("hang") == 1 else 0)

    @lab.workflow(retries=1, timeout=1)
    async def flow(run):
        await run.step("first", first)
        await run.step("hang", hang_once)

    flow.send()
    lab.drain()
    assert lab.log == ["first", "first", "hang", "hang"]


def test_schedule__starts_a_run(lab):
    @lab.workflow
    async def flow(run, name: str):
        await run.step("note", lab.note, name)

    lab.worker.schedule(flow, "0 0 29 2 *", args=["nightly"])
    lab.drain(schedules=["flow"])
    assert lab.log == ["nightly"]
