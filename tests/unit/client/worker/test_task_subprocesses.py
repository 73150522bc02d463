"""A stopping worker kills the subprocesses of cancelled tasks, and spares older ones."""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from subprocess import PIPE, Popen
from weakref import WeakSet

import pytest
from instant_timers import instant
from marks import linux_only

from dss.client.worker import attempts


@linux_only
@pytest.mark.parametrize("is_older", [False, True])
@instant
async def test_abandoned_task__its_process_tree_is_frozen_and_then_killed(is_older, monkeypatch):
    attempt, signals = attempts.Attempt("task", "jobs", None), []
    attempt.began_s += 60 if is_older else -1
    monkeypatch.setattr(attempts, "_abandoned", WeakSet())
    monkeypatch.setattr(os, "kill", lambda pid, number: signals.append((pid, number)))

    def task():
        with Popen(["sh", "-c", "sh -c 'echo $$; read x'; true"], stdin=PIPE, stdout=PIPE) as outer:
            inner = int(outer.stdout.readline())
            attempt.abandon()
            attempts.kill_abandoned_subprocesses()
        return outer.pid, inner

    with ThreadPoolExecutor(1) as pool:
        pids = pool.submit(attempt.tracked(task)).result()
    frozen, killed = (
        [(pid, signal.SIGSTOP) for pid in pids],
        [(pid, signal.SIGKILL) for pid in pids],
    )
    assert signals == ([] if is_older else frozen + killed[::-1])
