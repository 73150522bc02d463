"""Concurrent branches of one run: asyncio tasks, threads, and races between them."""

import asyncio
import gc
import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from workflow_lab import HOUR

from dss.client import Invalid, Reject, RunCancelled
from helpers.waiting import until

on_asyncio = pytest.mark.parametrize("lab", ["asyncio"], indirect=True)


async def with_gather(*branches):
    return await asyncio.gather(*branches)


async def with_task_group(*branches):
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(branch) for branch in branches]
    return [task.result() for task in tasks]


async def with_wait(*branches):
    tasks = [asyncio.create_task(branch) for branch in branches]
    await asyncio.wait(tasks)
    return [task.result() for task in tasks]


async def one_by_one(*branches):
    tasks = [asyncio.create_task(branch) for branch in branches]
    return [await asyncio.shield(task) for task in tasks]


async def race(**branches):
    tasks = {asyncio.create_task(branch): name for name, branch in branches.items()}
    (winner,), losers = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for loser in losers:
        loser.cancel()
    return tasks[winner]


@on_asyncio
@pytest.mark.parametrize("join", [with_gather, with_task_group, with_wait, one_by_one])
def test_run__suspends_only_when_no_branch_can_continue(lab, join, caplog):
    """Steps that overlapped got each other's context (DBOS issue 551)."""

    async def slow(run):
        await run.step("a", lab.note, "a")
        await asyncio.sleep(0.1)
        await run.step("b", time.sleep, 0.1)
        return await run.step("c", lab.note, "c")

    @lab.workflow
    async def flow(run):
        return await join(run.signal("go"), slow(run), run.sleep("nap", HOUR))

    run_id = flow.send()
    lab.drain()
    assert (lab.log, flow.status(run_id).reason) == (["a", "c"], "workflow")
    flow.signal(run_id, "go", 1)
    lab.drain(timers=True)
    assert (flow.result(run_id), lab.log) == ([1, "c", None], ["a", "c"])
    gc.collect()
    assert [one for one in caplog.records if one.levelno >= logging.WARNING] == []


@on_asyncio
def test_concurrent_steps__end_in_the_same_order_in_each_replay(lab):
    async def work(number: int) -> int:
        await asyncio.sleep(0.01 * (number * 7 % 5))
        return number

    @lab.workflow
    async def flow(run):
        steps = [run.step(f"work {number}", work, number) for number in range(30)]
        lab.note(str([await step for step in asyncio.as_completed(steps)]))
        await run.sleep("nap", HOUR)

    flow.send()
    lab.drain(timers=True)
    first, replayed = lab.log
    assert first == replayed != str(list(range(30)))


@on_asyncio
@pytest.mark.parametrize("order", [("yes", "no"), ("no", "yes")])
def test_race_of_signals__has_one_winner__and_leaves_the_other_signal(lab, order):
    @lab.workflow
    async def flow(run):
        winner = lab.note(await race(yes=run.signal("yes"), no=run.signal("no")))
        await run.sleep("nap", HOUR)
        return await run.signal("no" if winner == "yes" else "yes", step="rest")

    run_id = flow.send()
    lab.drain()
    for name in order:
        flow.signal(run_id, name, name)
    lab.drain(timers=True)
    assert (lab.log, flow.result(run_id)) == ([order[0]] * 2, order[1])
    assert lab.steps(run_id)[order[1]] == "cancelled"


@on_asyncio
def test_gather__that_loses_a_race__cancels_its_children(lab):
    @lab.task
    def late():
        lab.note("child")

    @lab.workflow
    async def flow(run):
        child = run.child("child", late.with_options(delay=HOUR).prepare())
        lab.note(await race(child=child, stop=run.signal("stop")))
        await run.sleep("nap", HOUR)

    run_id = flow.send()
    lab.drain(delayed=False)
    flow.signal(run_id, "stop")
    lab.drain(timers=True)
    assert (set(lab.log), flow.status(run_id).state) == ({"stop"}, "succeeded")


@on_asyncio
def test_parked_branches__notice_their_events_during_a_long_step(lab):
    async def long():
        lab.note("long")
        await until(lambda: {"signal", "timer"} <= set(lab.log))

    async def after(wait, name):
        await wait
        lab.note(name)

    @lab.workflow
    async def flow(run):
        waits = after(run.signal("go"), "signal"), after(run.sleep("nap", 0.1), "timer")
        await asyncio.gather(run.step("long", long), *waits)

    def signal():
        run_id = flow.send()
        lab.await_note("long")
        flow.signal(run_id, "go")
        flow.result(run_id)

    lab.while_running(signal)
    assert sorted(lab.log) == ["long", "signal", "timer"]


@on_asyncio
def test_branches_behind_a_semaphore__do_not_keep_the_only_slot(lab):
    lab.deploy(concurrency=1)

    @lab.task
    def double(number: int) -> int:
        return 2 * number

    @lab.workflow
    async def flow(run):
        limit = asyncio.Semaphore(2)

        async def limited(number):
            async with limit:
                return await run.child(f"double {number}", double.prepare(number))

        return await asyncio.gather(*map(limited, range(5)))

    run_id = flow.send()
    lab.drain()
    assert flow.result(run_id) == [0, 2, 4, 6, 8]


@on_asyncio
@pytest.mark.parametrize("join", [with_gather, with_task_group])
def test_step_that_is_retried__lets_the_running_steps_be_recorded_first(lab, join):
    async def flaky():
        lab.note("flaky")
        await asyncio.sleep(0)
        if lab.log.count("flaky") == 1:
            raise ConnectionError

    async def slow():
        await asyncio.sleep(0.1)
        lab.note("slow")

    @lab.workflow
    async def flow(run):
        await join(run.step("flaky", flaky), run.step("slow", slow))

    flow.send()
    lab.drain()
    assert lab.log == ["flaky", "slow", "flaky"]


@on_asyncio
@pytest.mark.parametrize("join", [with_gather, with_task_group])
def test_one_redrive__continues_all_concurrent_steps(lab, join):
    async def work(delay_s):
        await asyncio.sleep(delay_s)
        if "fixed" not in lab.log:
            raise Reject("broken")

    @lab.workflow
    async def flow(run):
        await join(run.step("a", work, 0), run.step("b", work, 0), run.step("c", work, 0.1))

    run_id = flow.send()
    lab.drain(check=False)
    lab.note("fixed")
    lab.queue.redrive()
    lab.drain()
    assert lab.steps(run_id) == dict.fromkeys("abc", "succeeded")


@on_asyncio
def test_function_that_returns_early__leaks_no_step_and_no_wait(lab):
    def slow():
        lab.note("started")
        time.sleep(0.2)
        lab.note("finished")

    @lab.workflow
    async def flow(run):
        branches = [run.step("slow", slow), run.signal("never"), run.sleep("nap", 0)]
        await asyncio.wait(map(asyncio.create_task, branches), return_when="FIRST_COMPLETED")

    run_id = flow.send()
    lab.while_running(lambda: lab.note(str(flow.result(run_id))))
    assert lab.log == ["started", "finished", "None"]
    assert lab.steps(run_id)["never"] == "cancelled"


@on_asyncio
def test_asyncio_timeout__is_refused_around_a_wait(lab):
    @lab.workflow
    async def flow(run):
        await asyncio.wait_for(asyncio.gather(run.signal("go")), HOUR)

    flow.send()
    with pytest.raises(Invalid, match="cannot outlast a suspension"):
        lab.drain()


@on_asyncio
def test_asyncio_timeout__around_a_step__expires_at_once_in_a_replay(lab):
    async def hang():
        lab.note("step")
        await asyncio.sleep(HOUR)

    @lab.workflow(timeout=HOUR)
    async def flow(run):
        try:
            async with asyncio.timeout(HOUR if lab.log else 0.05):
                await run.step("hang", hang)
        except TimeoutError:
            lab.note("timeout")
        await run.sleep("nap", HOUR)

    flow.send()
    lab.drain(timers=True)
    assert lab.log == ["step", "timeout", "timeout"]


@on_asyncio
def test_cancellation__reaches_every_waiting_branch(lab):
    async def branch(run, name):
        try:
            await run.signal(name)
        except RunCancelled:
            await run.sleep(f"grace {name}", HOUR)
            await run.step(f"clean {name}", lab.note, name)

    @lab.workflow
    async def flow(run):
        await asyncio.gather(branch(run, "a"), branch(run, "b"))

    run_id = flow.send()
    lab.drain()
    flow.cancel(run_id, wait=0)
    lab.drain(timers=True)
    assert (sorted(lab.log), flow.status(run_id).state) == (["a", "b"], "cancelled")


async def with_unread_results(*branches):
    await asyncio.wait([asyncio.create_task(branch) for branch in branches])


async def with_returned_exceptions(*branches):
    await asyncio.gather(*branches, return_exceptions=True)


@on_asyncio
@pytest.mark.parametrize(
    "join", [with_gather, with_task_group, with_unread_results, with_returned_exceptions]
)
def test_cancellation__of_other_branches__stops_the_steps_that_are_no_cleanup(lab, join):
    @lab.workflow
    async def flow(run):
        try:
            await join(run.sleep("period", HOUR), run.signal("stop"))
            await run.step("charge", lab.note, "charge")
        finally:
            await asyncio.gather(run.sleep("grace", HOUR), run.step("refund", lab.note, "refund"))
            await run.step("notify", lab.note, "notify")

    run_id = flow.send()
    lab.drain()
    flow.cancel(run_id, wait=0)
    lab.drain(timers=True)
    assert (lab.log, flow.status(run_id).state) == (["refund", "notify"], "cancelled")


@pytest.mark.parametrize("lab", ["blocking"], indirect=True)
@pytest.mark.parametrize("reads_result", [False, True])
def test_cancellation__of_another_thread__stops_the_steps_that_are_no_cleanup(lab, reads_result):
    @lab.worker.workflow("threads", result_ttl=HOUR)
    def flow(run):
        try:
            with ThreadPoolExecutor() as pool:
                period = pool.submit(run.sleep, "period", HOUR)
            if reads_result:
                period.result()
            run.step("charge", lab.note, "charge")
        finally:
            with ThreadPoolExecutor() as pool:
                pool.submit(run.step, "refund", lab.note, "refund")

    run_id = flow.send()
    lab.drain()
    flow.cancel(run_id, wait=0)
    lab.drain()
    assert (lab.log, flow.status(run_id).state) == (["refund"], "cancelled")


@on_asyncio
def test_def_step__runs_outside_the_event_loop(lab):
    @lab.workflow
    async def flow(run):
        awaited = await run.step("lambda", lambda: asyncio.sleep(0, "awaited"))
        return [awaited, await run.step("thread", threading.get_ident) != threading.get_ident()]

    run_id = flow.send()
    lab.drain()
    assert flow.result(run_id) == ["awaited", True]


@pytest.mark.parametrize("lab", ["asyncio", "blocking", "processes"], indirect=True)
def test_threads_of_a_def_workflow__suspend_only_when_none_can_continue(lab):
    def slow(run):
        time.sleep(0.1)
        run.step("a", lab.note, "a")
        time.sleep(0.1)
        return run.step("b", lab.note, "b")

    @lab.worker.workflow("threads", result_ttl=HOUR)
    def flow(run):
        with ThreadPoolExecutor() as pool:
            futures = [pool.submit(run.signal, "go"), pool.submit(slow, run)]
            return [future.result() for future in futures]

    run_id = flow.send()
    lab.drain()
    assert (lab.log, flow.status(run_id).reason) == (["a", "b"], "workflow")
    flow.signal(run_id, "go", 1)
    lab.drain()
    assert (flow.result(run_id), lab.log) == ([1, "b"], ["a", "b"])
