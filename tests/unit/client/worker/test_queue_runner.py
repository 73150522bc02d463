"""A worker's results, reports, slots and shutdown, on a scripted queue."""

import asyncio
from asyncio import Event, all_tasks, create_task, sleep
from concurrent.futures import CancelledError
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from dss.base.errors import Conflict, Forbidden, Invalid, Unavailable
from dss.base.limits import BODY_BYTES_MAX, CACHE_TTL_MS_MAX, CACHE_TTL_MS_MIN, QUEUE_DELIVERIES_MAX
from dss.client.clock import clock_s
from dss.client.queues.leases import Leases
from dss.client.queues.subscription import Subscription
from dss.client.worker import attempts, capacity
from dss.client.worker.capacity import Capacity
from dss.client.worker.errors import Reject
from dss.client.worker.executor import CLEANUP_S
from dss.client.worker.forced_stops import ForcedStop
from dss.client.worker.hooks import Hooks
from dss.client.worker.options import WorkerOptions
from dss.client.worker.runner import WorkerContext, run_queues
from dss.client.worker.shared_leases import ChildTables, Receipt, SharedLeases
from dss.client.worker.tasks import RetryPolicy, TaskBase
from helpers.fakes.scripted_queue import ScriptedQueue, message
from helpers.instant_timers import instant

OPTIONS = WorkerOptions(None, 2, 30, None, 0, 1, None, None)
DOWN = Unavailable("down")


class Site(ScriptedQueue):
    """A queue with one call of a task, and the surroundings of its worker."""

    def __init__(self, tries):
        super().__init__()
        self.ready = [
            message("a", body={"task": "task"}, tries=tries, lost_leases=0, interruptions=0)
        ]
        self.settings, self.create = AsyncMock(return_value={"max_deliveries": 2}), AsyncMock()
        self.check_level = AsyncMock()
        self.tables, self.force_stop = ChildTables(2, 1), ForcedStop()

    async def receive(self, args, wait, visibility):
        messages = await super().receive(args, wait, visibility)
        return messages or await (asyncio.Future() if wait is None else sleep(wait, []))

    def can_attempt(self):
        return False

    def write_now(self):
        return True


@asynccontextmanager
async def working(function, tries=1, empty_queues=0, **policy):
    """Start a worker at the block's first `await`, and stop it after the block."""
    site, stopping = Site(tries), Event()
    task = TaskBase("task", function, RetryPolicy.of("task", 1, **policy), may_await=True)
    task.queue, reporter = site.name, Mock(report=lambda error, **more: more)
    slots = Capacity(OPTIONS, Mock())
    context = WorkerContext({"task": task}, OPTIONS, Hooks(may_await=True), slots, reporter)
    others = [Site(tries) for _ in range(empty_queues)]
    for other in others:
        other.ready.clear()
    leases = [SharedLeases(queue, 15, site.tables, 0) for queue in (*others, site)]
    running = create_task(run_queues(leases, context, stopping, site.force_stop))
    yield site
    stopping.set()
    await running
    await sleep(0.01)
    assert len(all_tasks()) == 1


def task_with(error=None, duration_s=0, value=None):
    async def task():
        await sleep(duration_s)
        if error:
            raise error
        return value

    return task


@instant
async def test_result__is_stored_by_the_ack_even_through_an_outage():
    async with working(task_with(value=[7]), result_ttl=60) as site:
        site.errors["ack", "a"] = [DOWN, DOWN]
        await sleep(5)
    [result] = site.options["ack"]["results"]
    assert (msgspec.json.decode(result.value_json)["value"], *result[1:]) == ([7], 60_000, "task")
    assert site.requests["ack"] == 3 * [["a"]]
    assert not site.create.called, "a result needs no further delivery"


@instant
async def test_lease_expires_while_the_task_runs__its_ack_and_result_are_still_sent():
    async with working(task_with(duration_s=8, value=1), result_ttl=60) as site:
        await sleep(1)
        site.errors["extend", "a"] = [Conflict("stale_receipt", "expired")]
        await sleep(6)
        assert site.tables.receipts.read() == []
    assert site.requests["ack"] == [["a"]]
    assert site.options["ack"]["ending"].outcome == "succeeded"
    assert site.options["ack"]["results"][0].name == "task"


@pytest.mark.parametrize(
    ("tries", "delay_s", "runs"),
    [(1, 0, True), (1, 0.2, False), (2, 0, True), (2, 0.2, False)],
    ids=["fresh lease", "slow response", "last attempt", "slow last attempt"],
)
@instant
async def test_task_is_cancelled_after_its_receive__only_a_fresh_one_starts(tries, delay_s, runs):
    calls = []

    async def task():
        calls.append(1)

    async with working(task, tries) as site:
        site.delay_s = delay_s
        site.errors["extend", "a"] = [] if runs else [Conflict("cancelled", "it was cancelled")]
        await sleep(5)
    assert site.options["extend"]["before_start"] != runs
    assert (calls, site.requests["ack"]) == (([1], [["a"]]) if runs else ([], []))
    assert not any(site.requests[op] for op in ("nack", "reject", "release"))


@instant
async def test_task_of_an_old_batch_is_cancelled__only_the_other_one_starts():
    calls = []

    async def task(name):
        calls.append(name)

    async with working(task) as site:
        site.ready = [
            message(name, body={"task": "task", "args": [name]}, lost_leases=0, interruptions=0)
            for name in "ab"
        ]
        site.delay_s = 0.2
        site.errors["extend", "a"] = [Conflict("cancelled", "it was cancelled")]
        await sleep(5)
    assert site.requests["extend"][0] == ["a", "b"]
    assert (calls, site.requests["ack"]) == (["b"], [["b"]])
    assert not any(site.requests[op] for op in ("nack", "reject", "release"))


@instant
async def test_nodes_refuse_a_start__the_task_does_not_run():
    async with working(task_with(KeyError()), tries=2) as site:
        site.delay_s = 0.2  # The lease is not fresh, so the task waits for its start.
        site.errors["extend", "a"] = [Forbidden("denied")]
        await sleep(2)
    assert (site.requests["extend"], site.requests["reject"]) == ([["a"]], [])


@pytest.mark.parametrize(
    ("error", "tries", "reason", "exhausted"),
    [
        (None, 1, "its result was not stored: TooLarge: the result has 1,048,", False),
        (Reject("no"), 1, "no", False),
        (KeyError(), 2, "KeyError", True),
        (TimeoutError("own"), 2, "own", True),
        (TimeoutError(), 2, "TimeoutError", True),
        (None, 3, "in the last of 2 attempts", True),
    ],
)
@instant
async def test_dead_letter__has_its_reason_and_no_result(error, tries, reason, exhausted):
    task = task_with(error, value=BODY_BYTES_MAX * "x")
    async with working(task, tries, result_ttl=60, timeout=9) as site:
        await sleep(1)
    assert reason in site.options["reject"]["reason"]
    assert "results" not in site.options["reject"]
    assert site.options["reject"].get("unstarted", False) == (tries == 3)
    assert site.options["reject"]["report"] == {"exhausted": exhausted}
    assert len(site.requests["extend"]) == (tries < 3), "only a real attempt is recorded"


@instant
async def test_failure__is_retried_after_a_backoff(caplog):
    caplog.set_level("INFO")
    async with working(task_with(KeyError()), pause=8) as site:
        await sleep(25)
    assert 4 <= site.options["nack"]["delay"] <= 8
    assert not site.create.called
    assert caplog.text.count("'jobs': 0 done, 1 failed, 0 running") == 1


@instant
async def test_progress__is_logged_while_it_changes(caplog):
    caplog.set_level("INFO")
    async with working(task_with(duration_s=15)):
        await sleep(45)
    assert [text for text in caplog.messages if text.startswith("queue")] == [
        "queue 'jobs': 0 done, 0 failed, 1 running, the longest for 10 s: task",
        "queue 'jobs': 1 done, 0 failed, 0 running",
    ]


@pytest.mark.parametrize(("is_forced", "grace_s"), [(False, 30), (True, 0)])
@instant
async def test_long_task__is_published_to_the_parent_and_cut_off_without_backoff(
    is_forced, grace_s
):
    async with working(task_with(duration_s=500), timeout=100) as site:
        await sleep(1)
        [limit], stopped_s = site.tables.time_limits.read(), clock_s()
        assert round(limit.deadline_s - asyncio.get_running_loop().time()) == 99 + CLEANUP_S
        assert site.tables.receipts.read() == [Receipt(0, "a")]
        if is_forced:
            site.force_stop.set()
    assert (round(clock_s() - stopped_s), site.options["nack"]["delay"]) == (grace_s, 0)


@pytest.mark.parametrize(
    ("limits", "free"), [({"max_tasks": 3}, [2, 2, 1]), ({"max_memory_mib": 10}, [2, 2])]
)
@instant
async def test_process_reaches_a_limit__it_is_recycled_and_has_no_slots(limits, free, monkeypatch):
    assert 10 < capacity._peak_memory_mib() < 10_000
    monkeypatch.setattr(capacity, "_peak_memory_mib", Mock(side_effect=[10, 11]))
    slots = Capacity(OPTIONS._replace(**limits), recycle := Mock())
    for expected in free:
        assert (slots.slots.free(), slots.is_recycled) == (expected, False)
        job = create_task(sleep(0))
        slots.occupy(job)
        job.add_done_callback(slots.release)
        slots.count_attempt()
        await sleep(1)
    assert (slots.is_recycled, recycle.call_count) == (True, 1)
    assert slots.slots.free() == 0


@pytest.mark.parametrize(
    ("processes", "tasks", "ends"), [(1, 2, True), (1, 1, False), (None, 2, False)]
)
@instant
async def test_child_fills_its_last_slot__its_other_receives_end_first(processes, tasks, ends):
    process = Capacity(OPTIONS._replace(processes=processes), Mock())
    (site := Site(1)).ready.clear()
    subscription = Subscription(Leases(site), process.slots)
    receiving = create_task(subscription.receive(1, None))
    await sleep(1)
    process.received = tasks
    await process.prepare_to_start()
    assert bool(process.slots._polls) != ends
    receiving.cancel()


@instant
async def test_abandoned_attempt__its_queued_calls_never_start_but_its_cleanup_does():
    attempt = attempts.Attempt("task", "jobs", message("a"), print)
    queued = attempt.tracked(pytest.fail)
    assert attempt.tracked(lambda: attempt.abandon() or attempts.abandoned_threads_block_exit())()
    assert not attempt.blocks_exit
    with pytest.raises(CancelledError):
        queued()
    assert attempt.tracked(str)(1) == "1"


@pytest.mark.parametrize(
    ("option", "low", "high", "step"),
    [
        ("retries", 0, QUEUE_DELIVERIES_MAX - 1, 1),
        ("result_ttl", CACHE_TTL_MS_MIN / 1_000, CACHE_TTL_MS_MAX / 1_000, 1e-7),
    ],
)
def test_task_option__includes_both_limits(option, low, high, step):
    for valid, invalid in ((low, low - step), (high, high + 1)):
        assert getattr(RetryPolicy.of("task", **{option: valid}), option) == valid
        with pytest.raises(Invalid):
            RetryPolicy.of("task", **{option: invalid})


@instant
async def test_empty_queue__does_not_keep_the_slots_from_another_queue():
    async with working(task_with(), empty_queues=1) as site:
        await sleep(0.01)
        assert site.requests["ack"] == [["a"]]


@instant
async def test_cancelled_task_has_a_thread__the_worker_waits_before_it_nacks(monkeypatch):
    def set_has_thread(value):
        for name in ("has_threads", "blocks_exit"):
            monkeypatch.setattr(attempts.Attempt, name, value)

    set_has_thread(True)
    started_s = clock_s()
    asyncio.get_running_loop().call_later(33, set_has_thread, False)
    async with working(task_with(duration_s=500)) as site:
        await sleep(1)
    assert (round(clock_s() - started_s), site.requests["nack"]) == (33, [["a"]])
