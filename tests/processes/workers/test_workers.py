"""Graceful shutdown of a worker process. See test_faults_queues.py for workers under faults."""

import subprocess
import sys
from pathlib import Path

from dss.client import sync
from helpers.processes.dss_up import Cluster, environment
from helpers.waiting import wait_until

PROGRAM = """
import os, pathlib, sys, time
from dss.client import Worker

queue, log, gate = sys.argv[1:]
worker = Worker(queue=queue, concurrency=3, lease=3)
written = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

@worker.task("write", retries=20)
def write(number):
    os.write(written, f"begun {number}\\n".encode())
    while not pathlib.Path(gate).exists():
        time.sleep(0.01)
    os.write(written, f"done {number}\\n".encode())

worker.main()
"""


def numbers(log: Path, state: str) -> list[int]:
    """Return the numbers of the tasks that the log shows as `begun` or as `done`."""
    lines = log.read_text().splitlines() if log.exists() else []
    return [int(line.split()[1]) for line in lines if line.startswith(state)]


def test_sigterm__finishes_started_tasks_and_leaves_the_rest_untried(
    cluster: Cluster, tmp_path: Path
) -> None:
    program, log, gate = tmp_path / "worker.py", tmp_path / "log", tmp_path / "gate"
    program.write_text(PROGRAM)
    command = [sys.executable, program, "asked-to-end", log, gate]
    with sync.connect(cluster.endpoints()) as client:
        queue = client.queue("asked-to-end")
        queue.create()
        queue.send_many([{"task": "write", "args": [number]} for number in range(10)])
        env = environment() | {"DSS_ENDPOINTS": cluster.endpoints()}
        worker = subprocess.Popen(command, env=env)
        try:
            wait_until(
                "the worker has begun three tasks", lambda: len(numbers(log, "begun")) == 3, 60
            )
            worker.terminate()
            gate.touch()
            assert worker.wait(60) == 0
        finally:
            worker.kill()
            worker.wait()
        begun = numbers(log, "begun")
        assert sorted(begun) == sorted(numbers(log, "done"))
        stats = queue.stats()
        assert (stats["acked"], stats["leased"]) == (len(begun), 0)
        rest = {}
        while len(rest) < 10 - len(begun):
            rest |= {one.body["args"][0]: one.tries for one in queue.receive(10, wait=10)}
        assert rest == {number: 1 for number in range(10) if number not in begun}


IN_THREAD = """
import asyncio, sys, time
from dss.client import Worker

worker = Worker(queue=sys.argv[1], grace=0, lease=600)

@worker.task("sleep")
async def sleep():
    await asyncio.to_thread(lambda: (print("begun", file=sys.stderr), time.sleep(600)))

worker.main()
"""


def test_task_in_to_thread__stays_leased_and_a_second_signal_ends_the_process(
    cluster: Cluster, tmp_path: Path
) -> None:
    log = tmp_path / "log"
    env = environment() | {"DSS_ENDPOINTS": cluster.endpoints()}
    with sync.connect(cluster.endpoints()) as client, log.open("w") as stderr:
        queue = client.queue("in-a-thread")
        queue.create()
        queue.send({"task": "sleep"})
        command = [sys.executable, "-c", IN_THREAD, queue.name]
        worker = subprocess.Popen(command, env=env, stderr=stderr)
        try:
            for text in ("begun", "waiting for the threads"):
                wait_until(text, lambda text=text: text in log.read_text(), 60)
                worker.terminate()
            assert worker.wait(60) == 0
        finally:
            worker.kill()
            worker.wait()
        assert queue.stats()["leased"] == 1
