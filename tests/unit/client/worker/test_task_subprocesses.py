"""Stopping an attempt ends its subprocesses, and spares those of other tasks."""

import asyncio
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from subprocess import Popen

import pytest

from dss.client.worker.attempts import Attempt
from helpers.fakes.scripted_queue import message
from helpers.marks import linux_only
from helpers.waiting import run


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
        attempt.stop_subprocesses_now(60)
        os.kill(pid, signal.SIGKILL)
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

    attempt = run(create())
    attempt.began_s += 60 if is_older else -1
    with ThreadPoolExecutor(1) as pool:
        code = pool.submit(attempt.tracked(task)).result()
    assert code == (-signal.SIGKILL if is_older else -signal.SIGTERM)
