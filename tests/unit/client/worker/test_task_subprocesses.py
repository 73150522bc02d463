"""Stopping an attempt ends its subprocesses, and spares those of other tasks."""

import asyncio
import multiprocessing
import os
import signal
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from subprocess import PIPE, Popen

import pytest

from dss.client import report_progress
from dss.client.worker import attempts
from dss.client.worker.attempts import Attempt
from helpers.fakes.scripted_queue import message
from helpers.marks import linux_only
from helpers.processes.dss_up import alive
from helpers.waiting import run, until


@pytest.mark.parametrize("platform", [sys.platform, "darwin"])
def test_tasks_start_subprocesses_at_once__only_those_of_the_stopped_task_end(
    platform, monkeypatch
):
    def start():
        process = stack.enter_context(Popen(["sleep", "600"]))
        stack.callback(process.kill)
        return process

    async def scenario():
        stopped, other = (Attempt(name, "jobs", message("a"), print) for name in "ab")
        monkeypatch.setattr(sys, "platform", platform)
        calls = [stopped.tracked(start), other.tracked(start), start] * 5
        processes = await asyncio.gather(*map(asyncio.to_thread, calls))
        await stopped.stop_subprocesses()
        return [process.poll() for process in processes]

    with ExitStack() as stack:
        assert run(scenario()) == [-signal.SIGTERM, None, None] * 5


@linux_only
@pytest.mark.parametrize("is_older", [False, True])
def test_untracked_child_of_the_tasks_thread__is_stopped_unless_it_is_older(is_older):
    async def create():
        return Attempt("task", "jobs", message("a"), print)

    def task():
        pid = os.posix_spawnp("sleep", ["sleep", "600"], os.environ)
        attempt.subprocesses.stop(60)
        os.kill(pid, signal.SIGKILL)
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

    attempt = run(create())
    attempt.began_s += 60 if is_older else -1
    with ThreadPoolExecutor(1) as pool:
        code = pool.submit(attempt.tracked(task)).result()
    assert code == (-signal.SIGKILL if is_older else -signal.SIGTERM)


def new_attempt():
    return Attempt("task", "jobs", message("a"), print)


@linux_only
@pytest.mark.parametrize("is_wrapped", [True, False])
def test_shared_thread_has_started_another_tasks_process__it_is_spared(is_wrapped):
    def start():
        if is_wrapped:
            return stack.enter_context(Popen(["sleep", "600"])).pid
        pid = os.posix_spawnp("sleep", ["sleep", "600"], os.environ)
        stack.callback(os.waitpid, pid, 0)
        time.sleep(0.03)  # The system records start times in hundredths of a second.
        return pid

    async def scenario():
        loop = asyncio.get_running_loop()
        attempts.track_executor_calls(loop)
        stopped, other = new_attempt(), new_attempt()
        attempts.current_attempt.set(other)
        pid = await loop.run_in_executor(pool, start)
        stack.callback(os.kill, pid, signal.SIGKILL)
        attempts.current_attempt.set(stopped)
        is_over = threading.Event()
        stack.callback(is_over.set)
        call = loop.run_in_executor(pool, is_over.wait)
        await until(lambda: stopped.has_threads)
        await stopped.stop_subprocesses()
        assert alive(pid)
        is_over.set()
        await call

    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        run(scenario())


def test_cancellation_finds_no_process__the_task_keeps_its_success():
    async def scenario():
        attempt = new_attempt()
        await asyncio.to_thread(attempt.tracked(lambda: Popen(["true"]).wait()))
        attempt.is_cancelled = True
        await attempt.stop_subprocesses()
        try:
            attempt.raise_if_interrupted()
        except asyncio.CancelledError:
            return "cancelled"
        return "succeeded"

    assert run(scenario()) == "succeeded"


def test_thread_starts_commands_after_its_cancellation__only_a_long_one_is_stopped(monkeypatch):
    def task():
        is_cancelled.wait()
        processes.append(Popen(["true"]))
        processes[0].wait()
        processes.append(stack.enter_context(Popen(["sleep", "600"])))
        stack.callback(processes[1].kill)
        processes[1].wait()

    async def scenario():
        attempt = new_attempt()
        threading.Thread(target=attempt.tracked(quietly), args=(task,), daemon=True).start()
        await until(lambda: attempt.has_threads)
        stopping = asyncio.create_task(attempt.stop_threads())
        await asyncio.sleep(0)
        is_cancelled.set()
        await asyncio.wait_for(stopping, 20)

    def quietly(function):
        with suppress(asyncio.CancelledError):
            function()

    monkeypatch.setattr(attempts, "LATE_SUBPROCESS_S", 0.5)
    is_cancelled, processes = threading.Event(), []
    with ExitStack() as stack:
        run(scenario())
        assert [process.returncode for process in processes] == [0, -signal.SIGTERM]


@linux_only
def test_other_code_starts_a_process_during_a_tasks_popen__it_has_the_mark_but_is_spared():
    async def scenario():
        attempt = new_attempt()
        with attempt.subprocesses.marking():
            process = stack.enter_context(await asyncio.to_thread(Popen, ["sleep", "600"]))
        stack.callback(process.kill)
        await attempt.stop_subprocesses()
        assert process.poll() is None

    with ExitStack() as stack:
        run(scenario())


def test_without_marks__a_tasks_process_ends_and_a_pool_that_it_has_started_does_not(monkeypatch):
    def start():
        context = multiprocessing.get_context("spawn")
        process = context.Process(target=signal.pause)
        process.start()
        stack.callback(process.kill)
        executor = ProcessPoolExecutor(1, context)
        stack.callback(executor.shutdown)
        return process, executor, executor.submit(os.getpid).result()

    async def scenario():
        attempt = new_attempt()
        process, executor, pid = await asyncio.to_thread(attempt.tracked(start))
        with monkeypatch.context() as patch:
            patch.setattr(sys, "platform", "darwin")
            await attempt.stop_subprocesses()
        assert process.exitcode == -signal.SIGTERM
        assert executor.submit(os.getpid).result() == pid

    with ExitStack() as stack:
        run(scenario())


def test_threads_of_abandoned_tasks_have_processes_at_exit__all_are_stopped_at_once(
    monkeypatch, tmp_path
):
    def task(index):
        # Each process ends only after the other one has had its SIGTERM too.
        trap = f"touch {index}; until [ -e {1 - index} ]; do sleep 0.05; done; exit 7"
        script = f"trap '{trap}' TERM; echo; sleep 600 & wait"
        process = stack.enter_context(Popen(["sh", "-c", script], stdout=PIPE, cwd=tmp_path))
        process.stdout.readline()
        processes.append(process)
        is_over.wait()

    async def scenario():
        both = [new_attempt(), new_attempt()]
        calls = asyncio.gather(*(asyncio.to_thread(both[i].tracked(task), i) for i in (0, 1)))
        await until(lambda: len(processes) == 2)
        for attempt in both:
            attempt.abandon()
        attempts.stop_abandoned_subprocesses()
        is_over.set()
        await calls
        assert [process.wait() for process in processes] == [7, 7]

    monkeypatch.setattr(attempts, "SHUTDOWN_GRACE_S", 20)
    processes, is_over = [], threading.Event()
    with ExitStack() as stack:
        run(scenario())


def test_cancelled_task_has_forked_a_shared_pool__its_jobs_can_report_progress():
    async def scenario():
        attempt = new_attempt()
        attempt.is_cancelled = True
        attempts.current_attempt.set(attempt)
        with pytest.raises(asyncio.CancelledError):
            await asyncio.to_thread(report_progress, "in the task's thread")
        attempt.pid = os.getppid()  # as a fork sees it
        await asyncio.to_thread(report_progress, "in a fork")

    run(scenario())
