"""Gathers: results, failures, redrives, nesting, limits, cancellation, and the run's status."""

import asyncio
import subprocess
import time

import pytest
from workflow_lab import HOUR, QUEUE

from dss.client import Invalid, RunCancelled, TaskFailed, report_progress
from dss.client.errors import error_of
from dss.client.queues.requests import QueueRequests
from dss.client.worker.workflows import gathers, scheduler
from helpers.waiting import wait_until

all_workers = pytest.mark.parametrize("lab", ["asyncio", "blocking", "processes"], indirect=True)


def test_nested_workflows__finish_with_one_slot(lab):
    lab.deploy(concurrency=1)

    @lab.workflow
    async def tree(run, depth: int) -> int:
        calls = [tree.prepare(depth - 1) for _ in range(2 if depth else 0)]
        return 1 + sum(await run.gather("children", calls))

    run_id = tree.send(3)
    lab.drain()
    assert tree.result(run_id) == 15


def test_fan_out__sends_each_child_once__and_replays_once(lab):
    sent = []

    @lab.task(queue="squares")
    def square(number: int) -> int:
        sent.append(number)
        return number * number

    @lab.workflow
    async def flow(run) -> int:
        lab.note("execution")
        squares = await run.gather("squares", map(square.prepare, range(2_100)))
        assert squares == [number * number for number in range(2_100)]
        return len(squares)

    run_id = flow.send()
    lab.drain(timeout=120)
    assert (flow.result(run_id), sorted(sent)) == (2_100, list(range(2_100)))
    assert len(lab.log) <= 2


@pytest.mark.parametrize("wait", ["child", "sleep"])
def test_loop_of_short_waits__does_not_replay_once_per_wait(lab, monkeypatch, wait):
    monkeypatch.setattr(scheduler, "REPLAY_ITEM_S", 10.0)
    monkeypatch.setattr(scheduler, "LINGER_S_MAX", 30.0)
    lab.deploy(concurrency=2)

    @lab.task
    def square(number: int) -> int:
        return number * number

    @lab.workflow
    async def flow(run) -> None:
        lab.note("execution")
        for number in range(5):
            if wait == "child":
                assert await run.child(f"child {number}", square.prepare(number)) == number**2
            else:
                await run.sleep(f"sleep {number}", 0.01)
        await run.sleep("long", HOUR)

    run_id = flow.send()
    lab.drain(delayed=False)
    assert lab.log == ["execution"]
    assert flow.status(run_id).steps[-1].name == "long"


def test_children_in_a_paused_queue__leave_the_worker_empty(lab):
    @lab.task(queue="pages")
    def page() -> int:
        return 1

    @lab.workflow
    async def flow(run) -> int:
        return await run.child("page", page.prepare())

    lab.client.queue("pages").create(paused=True)
    run_id = flow.send()
    lab.drain(delayed=False, timeout=20)
    assert flow.status(run_id).steps[0].children.unfinished == 1


@pytest.mark.parametrize("limit", [{"max_length": 2}, {"max_bytes": 2_000}])
def test_queue_full_of_waiting_runs__still_gets_their_descendants(lab, limit):
    lab.queue.create(**limit)

    @lab.task
    def leaf() -> int:
        return 1

    @lab.workflow(name="middle", queue="middle")
    async def middle(run) -> int:
        return sum(await run.gather("leaves", [leaf.prepare() for _ in range(10)]))

    @lab.workflow
    async def top(run) -> int:
        await run.step("large", str.ljust, "", 3_000)
        return await run.child("middle", middle.prepare())

    run_ids = [top.send(), top.send()]
    lab.drain()
    assert [top.result(run_id) for run_id in run_ids] == [10, 10]


def test_full_node__takes_the_slot_from_a_gather_until_other_tasks_have_run(lab, monkeypatch):
    call = QueueRequests.call
    lab.deploy(concurrency=1)

    async def full_until_drained(self, op, args, *more):
        if "gather" in args and "drained" not in lab.log:
            raise error_of(429, {"code": "queue_full", "message": "the node is full"})
        return await call(self, op, args, *more)

    monkeypatch.setattr(QueueRequests, "call", full_until_drained)
    monkeypatch.setattr(gathers, "FULL_NODE_DELAY_S", 0.05)

    @lab.task
    def note(text: str) -> str:
        return lab.note(text)

    @lab.workflow(retries=0)
    async def flow(run) -> str:
        return await run.child("child", note.prepare("child"))

    run_id = flow.send()
    note.send("drained")
    lab.drain(timeout=20)
    assert flow.result(run_id) == "child"


@all_workers
def test_redrive__continues_the_runs_that_a_failure_has_cancelled(lab):
    @lab.task
    def check():
        if "fixed" not in lab.log:
            raise ValueError("bad order")

    @lab.workflow(name="pay")
    async def pay(run) -> str:
        await run.step("charge", lab.note, "charge")
        await run.sleep("settle", HOUR)
        return await run.signal("receipt", type=str)

    @lab.workflow(name="book")
    async def book(run) -> str:
        await run.step("reserve", lab.note, "reserve")
        return await run.child("pay", pay.prepare())

    @lab.workflow(name="gate")
    async def gate(run):
        await run.sleep("gate", HOUR)
        await run.child("check", check.prepare())

    @lab.workflow
    async def flow(run) -> list:
        return await run.gather("all", [book.prepare(), gate.prepare()])

    def first_child(run_id):
        return next(
            one for one in lab.queue.status(run_id).steps[-1].children.sample if not one.index
        )

    run_id = flow.send()
    lab.drain()
    book_id = first_child(run_id).id
    pay.signal(first_child(book_id).id, "receipt", "paid")
    for _ in range(2):
        lab.drain(check=False, timers=["gate"])
        assert [lab.queue.status(one).state for one in (run_id, book_id)] == ["failed", "cancelled"]
        lab.queue.redrive(flow.status(run_id).id)
    lab.note("fixed")
    lab.drain(timers=["settle"])
    assert flow.result(run_id) == ["paid", None]
    assert lab.log == ["reserve", "charge", "fixed"]
    assert lab.steps(book_id) == {"reserve": "succeeded", "pay": "succeeded"}


def test_first_failure__cancels_the_others__and_a_redrive_sends_only_those(lab):
    @lab.task
    def work(number: int) -> int:
        lab.note(f"work {number}")
        if number == 1 and "fixed" not in lab.log:
            raise ValueError("bad page")
        return number

    @lab.workflow
    async def flow(run) -> list[int]:
        delays = [0, 60, HOUR]
        calls = [work.with_options(delay=delays[n]).prepare(n) for n in range(3)]
        try:
            return await run.gather("work", calls)
        except TaskFailed as failure:
            lab.note(f"{failure.step}: {failure.error}")
            raise

    run_id = flow.send()
    lab.drain(check=False, skip="all")
    with pytest.raises(TaskFailed, match=r"child 1, task 'work'.*ValueError: bad page"):
        flow.result(run_id)
    assert lab.log == ["work 0", "work 1", "work: ValueError: bad page"]
    lab.note("fixed")
    lab.queue.redrive(flow.status(run_id).id)
    lab.drain(skip="all")
    assert (flow.result(run_id), sorted(lab.log[4:])) == ([0, 1, 2], ["work 1", "work 2"])


@pytest.mark.parametrize("lab", ["blocking"], indirect=True)
@pytest.mark.parametrize("holder", ["cards", "failed-cards"])
def test_bulk_redrive__skips_a_child_whose_failure_may_be_handled(lab, holder):
    letters = lab.client.queue(holder)
    letters.create()
    if holder != "cards":
        lab.client.queue("cards").create(dead_letter_queue=holder)

    @lab.task(queue="cards")
    def charge(payer: str) -> None:
        lab.note(payer)
        raise ValueError("declined")

    @lab.workflow
    async def flow(run):
        try:
            await run.child("card", charge.prepare("child"))
        except TaskFailed:
            await run.step("bank", lab.note, "bank")

    run_id = flow.send()
    lab.drain(check=False)
    charge.send("plain")
    source = {} if holder == "cards" else {"source": "cards"}
    for selection in ({}, {"contains": "declined", **source}):
        lab.drain(check=False)
        assert letters.redrive(**selection) == 1
    lab.drain(check=False)
    assert lab.log == ["child", "bank", "plain", "plain", "plain"]
    child_id = flow.status(run_id).steps[0].children.sample[0].id
    assert letters.redrive(charge.status(child_id).id) == 1


def test_return_exceptions__collects_every_outcome(lab):
    @lab.task
    def invert(number: int) -> float:
        return 1 / number

    @lab.workflow
    async def flow(run):
        calls = [invert.prepare(0), invert.prepare(2), invert.with_options(queue="far").prepare(1)]
        failed, result, purged = await run.gather("all", calls, return_exceptions=True)
        return [failed.error_type, result, "purged" in str(purged)]

    def purge():
        far = lab.client.queue("far")
        far.create()
        run_id = flow.send()
        lab.await_suspension(run_id)
        while not far.purge():
            time.sleep(0.01)
        assert flow.result(run_id) == ["ZeroDivisionError", 0.5, True]

    lab.while_running(purge)


def test_child__that_a_consumer_acks_without_a_result__is_not_taken_for_none(lab):
    foreign = lab.worker.task("foreign")(lambda: None).with_options(queue="foreign")

    @lab.workflow
    async def flow(run):
        return await run.child("foreign", foreign.prepare())

    def consume():
        queue = lab.client.queue("foreign")
        queue.create()
        run_id = flow.send()
        queue.ack(*queue.receive(1, wait=30))
        with pytest.raises(TaskFailed, match="no result"):
            flow.result(run_id)

    lab.while_running(consume)


def test_children__inherit_the_key__and_pass_no_parent_on(lab):
    worker = lab.worker

    @lab.task(result_ttl=HOUR)
    def key_of() -> str | None:
        return worker.message.key

    @lab.task
    def forward() -> str:
        return key_of.with_options(headers=worker.message.headers).send()

    @lab.workflow
    async def flow(run):
        calls = [key_of.prepare(), key_of.with_options(key="own").prepare(), forward.prepare()]
        return await run.gather("keys", calls)

    run_id = flow.with_options(key="tenant").send()
    lab.drain()
    inherited, own, forwarded = flow.result(run_id)
    assert (inherited, own, key_of.status(forwarded).parent) == ("tenant", "own", None)


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"dedup_id": "a"}, "has a dedup_id or a unique_id"),
        ({"unique_id": "a"}, "has a dedup_id or a unique_id"),
        ({"key": "tenant"}, "the nodes have refused"),
        ({"count": 4}, "more than 3 children"),
    ],
)
def test_impossible_child__makes_a_dead_letter_at_once(lab, options, problem, monkeypatch):
    monkeypatch.setattr(gathers, "GATHER_CHILDREN_MAX", 3)
    lab.queue.create(ordered=True)
    options = dict(options)
    count = options.pop("count", 1)

    @lab.task
    def child(): ...

    @lab.workflow
    async def flow(run):
        lab.note("execution")
        await run.gather("children", [child.with_options(**options).prepare()] * count)

    flow.with_options(key="tenant").send()
    with pytest.raises(Invalid, match=problem):
        lab.drain()
    assert lab.log == ["execution"]


def test_gather__with_another_number_of_calls__is_refused(lab):
    lab.deploy(unknown_retries=0)

    @lab.task
    def child():
        lab.note("child")

    @lab.workflow
    async def flow(run):
        await run.gather("children", [child.prepare()] * (1 + len(lab.log)))

    flow.send()
    with pytest.raises(AssertionError, match="recorded with 1 children, and the code now has 2"):
        lab.drain()


def test_replay__with_the_calls_in_another_order__gets_no_mismatched_results(lab):
    lab.deploy(unknown_retries=0)

    @lab.task
    def child(name: str) -> str:
        return name

    @lab.workflow
    async def flow(run):
        names = ["b", "a"] if lab.log else ["a", "b"]
        lab.note("execution")
        return dict(zip(names, await run.gather("all", map(child.prepare, names)), strict=True))

    flow.send()
    with pytest.raises(AssertionError, match="its calls are in another order"):
        lab.drain()


def test_status__has_the_steps_the_children_and_the_parent(lab):
    @lab.workflow(name="inner")
    async def inner(run):
        await run.signal("go", timeout=HOUR)

    @lab.workflow
    async def flow(run):
        await run.child("inner", inner.prepare())
        await run.sleep("nap", 0.5)
        await run.signal("end")

    run_id = flow.send()
    lab.drain()
    (gather,) = flow.status(run_id).steps
    assert (gather.type, gather.children.total, gather.children.unfinished) == ("gather", 1, 1)
    child = inner.status(gather.children.sample[0].id)
    assert (child.parent.queue, child.parent.id) == (QUEUE, run_id)
    assert (child.steps[0].due_at - child.steps[0].started_at).total_seconds() == HOUR

    def watch():
        changes = lab.queue.watch(run_id)
        next(changes)
        inner.signal(child.task_id, "go")
        next(status for status in changes if status.steps[-1].name == "end")
        lab.worker.signal(run_id, "end")
        assert list(changes)[-1].state == "succeeded"

    lab.while_running(watch)


@all_workers
def test_cancellation__reaches_the_descendants__and_each_run_cleans_up(lab):
    @lab.task
    def release():
        lab.note("released")

    @lab.workflow(name="inner")
    async def inner(run):
        try:
            await run.sleep("rest", HOUR)
        finally:
            await run.step("clean up", lab.note, "inner")

    @lab.workflow
    async def flow(run):
        await run.step("before", lab.note, "before")
        try:
            await run.child("inner", inner.prepare())
            await run.step("after", lab.note, "after")
        except RunCancelled:
            await run.step("clean up", lab.note, "outer")
            await run.child("release", release.prepare())
            await run.sleep("grace", HOUR)
        return "ignored"

    run_id = flow.send()
    lab.drain()
    flow.cancel(run_id, wait=0)
    lab.drain()
    assert flow.status(run_id).cancelling
    lab.drain(timers=["grace"])
    assert flow.status(run_id).state == "cancelled"
    assert lab.log == ["before", "inner", "outer", "released"]
    assert lab.steps(run_id)["inner"] == "cancelled"


def test_cancellation__between_the_attempts_of_the_first_step__cleans_up(lab):
    def upload():
        lab.note("half an upload")
        raise ConnectionError

    @lab.workflow(pause=HOUR, pause_max=HOUR)
    async def flow(run):
        try:
            await run.step("upload", upload)
        except RunCancelled:
            await run.step("clean up", lab.note, "cleaned")

    run_id, unstarted = flow.send(), flow.with_options(delay=HOUR).send()
    lab.drain(check=False, delayed=False)
    flow.cancel(run_id, wait=0)
    assert flow.cancel(unstarted, wait=0).state == "cancelled"
    lab.drain(check=False)
    assert (flow.status(run_id).state, lab.log) == ("cancelled", ["half an upload", "cleaned"])


@all_workers
def test_cancellation__stops_the_running_step__and_a_second_one_spares_the_cleanup(lab):
    def work():
        lab.note("work")
        while True:
            time.sleep(60 if lab.kind == "processes" else 0.01)
            report_progress(1)

    def clean_up():
        lab.note("cleaning")
        lab.await_note("cancelled again")
        report_progress(1)
        lab.note("cleaned")

    @lab.workflow(retries=0)
    async def flow(run):
        try:
            await run.step("work", work)
        finally:
            await run.step("clean up", clean_up)

    def cancel():
        run_id = flow.send()
        lab.await_note("work")
        flow.cancel(run_id, wait=0)
        lab.await_note("cleaning")
        assert flow.cancel(run_id, wait=1.5).cancelling
        lab.note("cancelled again")
        lab.await_state(run_id, "cancelled")
        assert lab.steps(run_id) == {"work": "cancelled", "clean up": "succeeded"}

    lab.while_running(cancel)
    assert lab.log == ["work", "cleaning", "cancelled again", "cleaned"]


@pytest.mark.parametrize("lab", ["asyncio"], indirect=True)
def test_cancellation__stops_the_subprocess_of_a_step(lab):
    started = []

    async def convert():
        started.append(subprocess.Popen(["sleep", "600"]))  # noqa: ASYNC220
        lab.note("started")
        await asyncio.sleep(600)

    @lab.workflow
    async def flow(run):
        await run.step("convert", convert)

    def cancel():
        run_id = flow.send()
        lab.await_note("started")
        assert flow.cancel(run_id, wait=30).state == "cancelled"

    try:
        lab.while_running(cancel)
        assert started[0].poll() is not None
    finally:
        started[0].kill()
        started[0].wait()


def test_cleanup_step__that_fails_for_good__makes_a_dead_letter(lab):
    def clean_up():
        lab.note("attempt")
        raise ConnectionError

    @lab.workflow(retries=1)
    async def flow(run):
        try:
            await run.signal("go")
        finally:
            await run.step("clean up", clean_up)

    run_id = flow.send()
    lab.drain()
    flow.cancel(run_id, wait=0)
    lab.drain(check=False)
    assert (flow.status(run_id).state, lab.log) == ("failed", ["attempt", "attempt"])


@pytest.mark.slow
@pytest.mark.parametrize("lab", ["asyncio"], indirect=True)
def test_largest_gather__keeps_a_short_lease(lab):
    """A purge ends the children, because running all of them would take minutes."""
    lab.deploy(lease=3)
    idle, total = lab.client.queue("idle"), gathers.GATHER_CHILDREN_MAX
    idle.create()

    @lab.task
    async def same(number: int) -> int:
        return number

    @lab.workflow(retries=0)
    async def flow(run) -> int:
        lab.note("execution")
        calls = map(same.with_options(queue="idle").prepare, range(total))
        failures = await run.gather("all", calls, return_exceptions=True)
        return len({failure.task_id for failure in failures})

    def purge():
        run_id = flow.send()
        wait_until("all children are sent", lambda: idle.stats()["ready"] == total, 400)
        lab.await_suspension(run_id)
        assert idle.purge() == total
        assert flow.result(run_id, wait=400) == total

    lab.while_running(purge)
    assert lab.log == ["execution", "execution"]


@pytest.mark.parametrize("is_changed", [False, True])
def test_interrupted_upload__continues__unless_the_calls_have_changed(lab, is_changed, monkeypatch):
    monkeypatch.setattr(gathers, "BATCH_ITEMS_MAX", 2)
    lab.deploy(unknown_retries=0)
    call, uploads = QueueRequests.call, []

    async def interrupted(self, op, args, *more):
        if "gather" in args:
            uploads.append([child["index"] for child in args["gather"]["children"]])
            if len(uploads) == 2:
                await self.release(args["receipt"])
        return await call(self, op, args, *more)

    monkeypatch.setattr(QueueRequests, "call", interrupted)

    @lab.task
    def same(number: int) -> int:
        return number

    @lab.workflow
    async def flow(run):
        start = 10 if is_changed and uploads else 0
        return await run.gather("all", map(same.prepare, range(start, start + 5)))

    run_id = flow.send()
    lab.drain(check=False)
    if is_changed:
        assert "the calls have changed" in flow.status(run_id).error
    else:
        assert (flow.result(run_id), uploads) == ([0, 1, 2, 3, 4], [[0, 1], [2, 3], [2, 3], [4]])
