"""Workers against three real queue nodes: running tasks, retries, dead letters and shutdown."""

import asyncio
import contextvars
import functools
import threading
from collections.abc import Callable
from typing import Any

import pytest

from dss.base.errors import Indeterminate, Invalid, NotFound
from dss.client import Queue, Worker, connect, sync
from dss.client.clock import clock_s
from dss.client.queues import leases
from dss.client.queues.requests import QueueRequests
from dss.client.worker import runner
from helpers.clients.queue_stats import counter, counts
from helpers.in_process.queue_servers import Setting, run_with_queue_servers
from helpers.in_process.worker_scenarios import dead_letter_reasons, with_worker
from helpers.processes.free_ports import free_port
from helpers.waiting import until

NEVER_S = 60.0
"""A duration that no test reaches."""


@pytest.mark.parametrize("is_executed", [False, True])
def test_first_attempts_of_starts_and_acks_fail__they_are_repeated(monkeypatch, is_executed):
    attempt, call, failed, starts = QueueRequests.attempt, QueueRequests.call, set(), []

    async def note_start(self, op, args, *more):
        response = await call(self, op, args, *more)
        if args.get("started") and not args.get("before_start"):
            starts.append(args["receipts"])
        return response

    def fail(self, op, args):
        async def lose():
            if is_executed:
                await attempt(self, op, args)
            raise Indeterminate("the connection broke")

        failed.add(op)
        return asyncio.ensure_future(lose())

    monkeypatch.setattr(QueueRequests, "attempt", fail)
    monkeypatch.setattr(QueueRequests, "call", note_start)

    async def scenario(worker: Worker, queue: Queue) -> None:
        may_end, runs = asyncio.Event(), []

        @worker.task("double", result_ttl=60)
        async def double(number: int) -> int:
            runs.append(number)
            if number == 3:
                await may_end.wait()
            return 2 * number

        sent = [await double.send(number) for number in range(5)]
        working = asyncio.create_task(worker.run())
        await counts(queue, acked=4)
        await until(lambda: starts, 20)
        may_end.set()
        assert [await double.result(one, wait=20) for one in sent] == [0, 2, 4, 6, 8]
        worker.stop()
        await working
        assert (sorted(runs), failed) == ([0, 1, 2, 3, 4], {"ack", "extend"})

    with_worker(scenario)


def test_batch_of_async_tasks_outlasts_its_fresh_leases__one_request_checks_the_rest(monkeypatch):
    call, awaited, ahead_s = QueueRequests.call, [], [0.0]

    async def note_awaited(self, op, args, *more):
        if args.get("before_start") or args.get("check_cancelled"):
            awaited.append(len(args["receipts"]))
        return await call(self, op, args, *more)

    monkeypatch.setattr(QueueRequests, "call", note_awaited)
    # Only the first task makes the leases old, however slow the machine is.
    monkeypatch.setattr(leases, "FRESH_S", NEVER_S)
    monkeypatch.setattr(leases, "LEASE_S", 10 * NEVER_S)
    monkeypatch.setattr(runner, "SEPARATE_START_S", NEVER_S)
    for module in (leases, runner):
        monkeypatch.setattr(module, "clock_s", lambda: clock_s() + ahead_s[0])

    async def scenario(worker: Worker, queue: Queue) -> None:
        runs = []

        @worker.task("note")
        async def note(number: int) -> None:
            runs.append(number)
            ahead_s[0] = NEVER_S

        await worker.send_many([note.prepare(number) for number in range(10)])
        working = asyncio.create_task(worker.run())
        await counts(queue, acked=10)
        worker.stop()
        await working
        assert (runs, awaited) == (list(range(10)), [9])

    with_worker(scenario)


def test_tasks__called_with_their_arguments_on_the_loop_or_in_threads() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        called: list[Any] = []

        @worker.task("resize")
        async def resize(path: str, *, width: int = 100) -> None:
            called.append((path, width, threading.current_thread() is main))

        @worker.task("pack")
        def pack(names: list[str]) -> None:
            called.append((names, worker.message.tries, threading.current_thread() is main))

        main = threading.current_thread()
        await resize.send("a.png")  # creates the queue
        await resize.with_options(priority=9).send("b.png", width=7)
        await pack.send(["é"])
        working = asyncio.create_task(worker.run())
        await counts(queue, acked=3)
        worker.stop()
        await working
        assert sorted(called, key=str) == [
            ("a.png", 100, True), ("b.png", 7, True), (["é"], 1, False),
        ]  # fmt: skip

    with_worker(scenario)


def test_task_that_fails__retried_and_finally_dead_lettered_with_its_reason() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        tries: dict[str, list[int]] = {"once": [], "ever": [], "exits": []}

        @worker.task("once", retries=1, pause=0.01)
        async def once() -> None:
            tries["once"].append(worker.message.tries)
            if worker.message.tries == 1:
                raise ValueError("the first time")

        @worker.task("ever", retries=2, pause=0.01)
        def ever() -> None:
            tries["ever"].append(worker.message.tries)
            raise ValueError("disk is full")

        @worker.task("exits", retries=0)
        def exits() -> None:
            raise SystemExit(3)

        @worker.task("slow", retries=0, timeout=0.01)
        async def slow() -> None:
            await asyncio.sleep(NEVER_S)

        for task in (once, ever, exits, slow):
            await task.send()
        working = asyncio.create_task(worker.run())
        await counts(queue, acked=1, dead=3)
        worker.stop()
        await working
        assert (tries["once"], tries["ever"]) == ([1, 2], [1, 2, 3])
        assert await dead_letter_reasons(queue) == {
            "ever": "ValueError: disk is full",
            "exits": "SystemExit: 3",
            "slow": "it took longer than its timeout of 0.01 s",
        }

    with_worker(scenario)


def decorated(function: Callable[[], Any]) -> Callable[[], Any]:
    return functools.wraps(function)(lambda: function())


def test_function_returns_a_coroutine_or_generator__is_awaited_or_the_attempt_fails() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        ran = []

        @worker.task("wrapped")
        @decorated
        async def wrapped() -> None:
            ran.append(worker.message.tries)

        @worker.task("yields", retries=0)
        def yields() -> Any:
            yield

        @worker.task("streams", retries=0)
        async def streams() -> Any:
            yield

        for task in (wrapped, yields, streams):
            await task.send()
        working = asyncio.create_task(worker.run())
        await counts(queue, acked=1, dead=2)
        worker.stop()
        await working
        assert ran == [1]
        assert all(
            "remove `yield`" in reason for reason in (await dead_letter_reasons(queue)).values()
        )

    with_worker(scenario)


def test_blocking_task_that_hides_async_def__its_attempt_fails() -> None:
    async def hidden() -> None:
        raise AssertionError("on the client's own thread")

    task = sync.Worker().task("hidden")(decorated(hidden))
    with pytest.raises(TypeError, match="`async def` under its decorator"):
        asyncio.run(task.finish(task()))


class Mute(Exception):
    def __str__(self) -> str:
        raise AttributeError


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (OSError("no file \udcff"), "OSError: no file \\udcff"),
        (OSError("é" * 5_000), "OSError: " + "é" * 1_015),
        (Mute(), "Mute"),
    ],
    ids=["not UTF-8", "long", "without a text"],
)
def test_exception_with_unusual_text__still_becomes_the_reason(error, reason) -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        @worker.task("odd", retries=1, pause=0)
        async def odd() -> None:
            raise error

        await odd.send()
        working = asyncio.create_task(worker.run())
        await counts(queue, nacked=1, dead=1)
        worker.stop()
        await working
        assert await dead_letter_reasons(queue) == {"odd": reason}

    with_worker(scenario)


def test_more_retries_than_max_deliveries__the_queue_setting_is_raised() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        @worker.task("stubborn", retries=3, pause=0)
        async def stubborn() -> None:
            if worker.message.tries < 4:
                raise ValueError

        await queue.create(max_deliveries=2, visibility=7)
        await stubborn.send()
        working = asyncio.create_task(worker.run())
        await counts(queue, acked=1, dead=0)
        worker.stop()
        await working
        settings = await queue.settings()
        assert (settings["max_deliveries"], settings["visibility_ms"]) == (4, 7_000)

    with_worker(scenario)


def test_message_that_cannot_be_run__dead_lettered_with_the_reason() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        @worker.task("resize")
        async def resize(path: str) -> None: ...

        with pytest.raises(Invalid, match=r"task resize\(path: str\).*missing.*'path'"):
            await resize.send()
        await queue.create()
        await queue.send_many([
            {"task": "mail", "args": ["ann"]}, {"task": "resize"}, {"task": 7, "args": "x"},
        ])  # fmt: skip
        working = asyncio.create_task(worker.run())
        await counts(queue, dead=3)
        worker.stop()
        await working
        found = await dead_letter_reasons(queue)
        assert found["mail"].startswith("no task 'mail' in this worker, which has resize.")
        assert "dss queue redrive tasks" in found["mail"]
        assert "missing a required argument: 'path'" in found["resize"]
        assert '{"task": "name"' in found["7"]
        await counts(queue, released=4, nacked=0)  # the malformed message is not retried

    with_worker(scenario, unknown_retries=2)


def test_worker_died_in_the_last_attempt__the_task_is_not_run_again() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        @worker.task("crash", retries=1)
        async def crash() -> None:
            raise AssertionError("called")

        await crash.send()
        for _ in range(2):
            [message] = await queue.receive(wait=NEVER_S)
            await queue.nack(message)  # like the expiry of a dead worker's lease
        working = asyncio.create_task(worker.run())
        await counts(queue, dead=1)
        worker.stop()
        await working
        assert (
            "lost the lease in the last of 2 attempts"
            in (await dead_letter_reasons(queue))["crash"]
        )

    with_worker(scenario)


@pytest.mark.parametrize("variant", ["grace is over", "second stop", "cancelled"])
def test_stop__finishes_what_it_can_and_requeues_the_rest(variant: str) -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        both, proceed = asyncio.Barrier(3), asyncio.Event()

        @worker.task("short")
        async def short() -> None:
            await both.wait()
            await proceed.wait()

        @worker.task("long")
        async def long() -> None:
            await both.wait()
            await asyncio.sleep(NEVER_S)

        await short.send()
        await long.send()
        await queue.send_many([{"task": "short"}] * 3)  # beyond the worker's concurrency
        working = asyncio.create_task(worker.run())
        await both.wait()
        if variant == "cancelled":
            working.cancel()
            await asyncio.wait([working])
            await counts(queue, leased=0, ready=5, acked=0, nacked=2)
            return
        worker.stop()
        proceed.set()
        await counts(queue, acked=1)
        if variant == "second stop":
            worker.stop()
        await working
        await counts(queue, leased=0, ready=4, acked=1, nacked=1)

    grace = 0.5 if variant == "grace is over" else NEVER_S
    with_worker(scenario, concurrency=2, grace=grace)


def test_stop_while_no_node_responds__ends_a_worker_that_is_still_starting() -> None:
    async def scenario() -> None:
        async with connect(f"http://127.0.0.1:{free_port()}") as client:
            worker = Worker(client, grace=NEVER_S)
            working = asyncio.create_task(worker.run())
            await asyncio.sleep(0.1)
            worker.stop()
            await asyncio.wait_for(working, NEVER_S)

    asyncio.run(scenario())


def test_concurrency__is_not_exceeded_and_a_busy_worker_does_not_prefetch() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        running, most = 0, 0
        proceed = asyncio.Event()

        @worker.task("work")
        async def work() -> None:
            nonlocal running, most
            running += 1
            most = max(most, running)
            await proceed.wait()
            running -= 1

        await work.send()
        await queue.send_many([{"task": "work"}] * 9)
        working = asyncio.create_task(worker.run())
        await until(lambda: running == 3)  # A message is leased before its task starts.
        await counts(queue, leased=3, ready=7)
        proceed.set()
        await counts(queue, acked=10)
        worker.stop()
        await working
        assert most == 3

    with_worker(scenario, concurrency=3)


def test_stop_during_an_outage__finished_tasks_are_settled_and_not_released(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(runner, "CLEANUP_S", 0.1)

    async def scenario(setting: Setting) -> None:
        async with connect(setting.urls) as client:
            worker, queue = Worker(client, concurrency=2), client.queue("tasks")
            both, ended = asyncio.Barrier(3), asyncio.Barrier(3)

            @worker.task("work")
            async def work(fails: bool) -> None:
                await both.wait()
                await ended.wait()
                if fails:
                    raise ValueError

            await work.send(True)
            await work.send(False)
            working = asyncio.create_task(worker.run())
            await both.wait()
            end_outage = setting.world.outage()
            await ended.wait()
            worker.stop()
            worker.stop()
            asyncio.get_running_loop().call_later(0.5, end_outage)
            await working
            await counts(queue, acked=1, nacked=1, released=0, leased=0)

    run_with_queue_servers(scenario)


def test_many_at_once__the_event_loop_runs_between_task_starts(monkeypatch) -> None:
    # With slow nodes, the tasks start together.
    monkeypatch.setattr("dss.client.worker.runner.SEPARATE_START_S", 60)

    async def scenario(worker: Worker, queue: Queue) -> None:
        seen: list[str] = []

        @worker.task("work")
        async def work() -> None:
            seen.append("task")
            asyncio.get_running_loop().call_soon(seen.append, "turn")

        await queue.create()
        await queue.send_many([{"task": "work"}] * 16)
        working = asyncio.create_task(worker.run())
        await counts(queue, acked=16)
        worker.stop()
        await working
        assert seen == ["task", "turn"] * 16

    with_worker(scenario)


def test_stop_before_a_batch_has_started__unstarted_messages_are_released_at_once() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        called, proceed = 0, asyncio.Event()

        @worker.task("work")
        async def work() -> None:
            nonlocal called
            called += 1
            if called == 1:
                worker.stop()
            await proceed.wait()

        await queue.create()
        await queue.send_many([{"task": "work"}] * 200)
        working = asyncio.create_task(worker.run())
        await until(lambda: counter(queue, "released"))
        proceed.set()
        await working
        await counts(queue, acked=called, ready=200 - called, nacked=0)

    with_worker(scenario, concurrency=200, grace=NEVER_S)


def test_task_blocks_for_longer_than_a_lease__expired_messages_are_not_started(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leases, "LEASE_S", 0.5)
    began, proceed = threading.Event(), threading.Event()
    called: list[int] = []

    async def work(urls: list[str]) -> None:
        async with connect(urls) as client:
            worker = Worker(client)

            @worker.task("block")
            async def block(number: int) -> None:
                called.append(number)
                began.set()
                proceed.wait()
                worker.stop()

            await worker.run()

    async def scenario(setting: Setting) -> None:
        async with connect(setting.urls) as client:
            queue = client.queue("tasks")
            await queue.create()
            await queue.send_many([{"task": "block", "args": [number]} for number in range(3)])
            working = asyncio.create_task(
                asyncio.to_thread(lambda: asyncio.run(work(setting.urls)))
            )
            await asyncio.to_thread(began.wait)
            others = 0
            while others < 3:
                others += len(await queue.receive(3, wait=NEVER_S))
            proceed.set()
            await working
            assert len(called) == 1

    run_with_queue_servers(scenario)


def test_queue_deleted_under_a_worker__run_raises_not_found() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        await queue.create()
        working = asyncio.create_task(worker.run())
        await asyncio.sleep(0.1)
        await queue.delete()
        await working

    with pytest.raises(NotFound, match="tasks"):
        with_worker(scenario)


def test_blocking_worker__behaves_like_the_async_one() -> None:
    called: list[Any] = []
    tenant = contextvars.ContextVar("tenant", default="none")

    def work(urls: list[str]) -> None:
        with sync.connect(urls) as client:
            worker = sync.Worker(client, concurrency=2)

            @worker.task("count")
            def count(down: int) -> None:
                called.append((down, tenant.get()))
                tenant.set("somebody's")
                if down:
                    count.send(down - 1)
                else:
                    worker.stop()

            count.send(3)
            worker.run()

    async def scenario(setting: Setting) -> None:
        await asyncio.to_thread(work, setting.urls)
        assert called == [(3, "none"), (2, "none"), (1, "none"), (0, "none")]

    run_with_queue_servers(scenario)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Worker(concurrency=0), "concurrency is 1 to 1000"),
        (lambda: Worker(grace=-1), "grace"),
        (lambda: Worker(lease=0.1), "lease is 1 to 43200 s"),
        (lambda: sync.Worker(lease=50_000), "lease is 1 to 43200 s"),
        (lambda: sync.Worker(unknown_retries=-1), "unknown_retries is 0 to 1000"),
        (lambda: Worker().task("a", retries=1_000)(print), "retries is 0 to 999"),
        (lambda: Worker().task("a", timeout=5)(lambda: None), "a thread cannot be stopped"),
        (lambda: Worker().task(print)(print), "@worker.task"),  # type: ignore[arg-type]
        (lambda: Worker().message, "no task runs here"),
        (lambda: Worker().connected(), "no client yet"),
    ],
)
def test_programming_error__is_reported_with_the_next_step(make: Any, message: str) -> None:
    with pytest.raises(Invalid, match=message):
        make()


def test_two_tasks_of_one_name__refused() -> None:
    worker = Worker()
    worker.task("a")(lambda: None)
    with pytest.raises(Invalid, match="two tasks are called 'a'"):
        worker.task("a")(lambda: None)


def test_async_function_for_a_blocking_client__refused() -> None:
    async def work() -> None: ...

    with pytest.raises(Invalid, match=r"dss\.client\.Worker"):
        sync.Worker().task("a")(work)
