"""Celery loses no task when a worker, a queue node and the leading beat are killed under load."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import combinations

import pytest
from celery import chord
from celery_lab import TIMEOUT_S, Lab

from dss.base.ids import FIRST_PARTITION_GROUP
from helpers.waiting import wait_until

pytestmark = pytest.mark.faults

BACKLOG = 20
"""How far the producer runs ahead, which keeps the workers busy on a machine of any speed."""
PREFETCH = 8
"""The most unacknowledged tasks of one worker: two processes, and Celery's multiplier of four."""


@pytest.fixture
def lab(own_cluster, tmp_path):
    own_cluster.counts |= {"lock": 1, "cache": 1}
    own_cluster.start()
    made = Lab(own_cluster, tmp_path)
    yield made
    made.close()


def leader_of_the_queue(lab):
    """Return the node that leads the partition of Celery's queue."""
    probe = lab.queue().send("probe", delay=3_600)
    lab.queue().withdraw(probe)
    group_id = FIRST_PARTITION_GROUP + int(probe.partition("-")[0])
    views = (group for group in lab.cluster.raft_groups("queue-1") if group["group_id"] == group_id)
    return next(views)["leader"]


def test_killed_worker_queue_node_and_beat__lose_no_task(lab):
    lab.settings |= {
        "task_acks_late": True,
        "beat_schedule": {"tick": {"task": "tick", "schedule": 0.5}},
    }
    workers = [lab.worker(), lab.worker()]
    leading = lab.start("beat", "-l", "INFO")
    lab.wait_for(leading, "became the leader")
    standby = lab.start("beat", "-l", "INFO")
    lab.wait_for(standby, "beat: Starting")
    notes, chords, stop = [], [], threading.Event()

    def produce():
        while not stop.wait(0.02):
            if len(notes) > BACKLOG + sum(line.endswith(" done") for line in lab.runs()):
                continue
            countdown = 3 if len(notes) % 5 == 0 else None
            notes.append(lab.task("note", str(len(notes)), 0.02).apply_async(countdown=countdown))
            if len(notes) % 10 == 0:
                header = [lab.task("add", number, 0) for number in range(4)]
                chords.append(chord(header, lab.task("total"), app=lab.app).delay())

    def wait_for_progress():
        name = f"{len(notes) + 10} done"
        done = lambda: lab.runs()[name] or (producer.done() and producer.result())  # noqa: E731
        wait_until("new tasks run", done, TIMEOUT_S)

    with ThreadPoolExecutor(1) as pool:
        producer = pool.submit(produce)
        try:
            wait_for_progress()
            # This task is certain to be running when its worker is killed.
            interrupted = lab.task("note", "interrupted", 10).delay()
            lab.wait_for_run("interrupted")
            lab.kill(next(one for one in workers if interrupted.id in lab.output(one)))
            wait_for_progress()
            lab.cluster.kill(wait_until("a leader", lambda: leader_of_the_queue(lab), TIMEOUT_S))
            wait_for_progress()
            lab.kill(leading)
            wait_until("the standby sends", lambda: len(lab.ticks(standby)) >= 3, TIMEOUT_S)
            wait_for_progress()
        finally:
            stop.set()
        producer.result()
    lab.stop(standby)

    assert interrupted.get(TIMEOUT_S) == "interrupted"
    assert [result.get(TIMEOUT_S) for result in notes] == [str(n) for n in range(len(notes))]
    assert [result.get(TIMEOUT_S) for result in chords] == [6] * len(chords)
    lab.wait_until_empty()
    runs = lab.runs()
    repeated = [line for line in runs if line.endswith(" done") and runs[line] > 1]
    stored = lab.client.cache.get(f"{lab.namespace}/beat/site/tick")["count"]
    print(f"{len(notes)} tasks, {len(chords)} chords, {stored} scheduled; twice: {repeated}")
    assert len(repeated) <= 2 * PREFETCH
    assert len(lab.ticks(leading)) + len(lab.ticks(standby)) == stored
    assert lab.queue().stats()["dead"] == 0


def test_four_workers_and_a_killed_leader__keep_one_rate_limit(lab):
    rate, burst, count, workers = 10, 2, 200, 4
    lab.limit(celery={"rate": {"count": rate, "burst": burst}})
    for _ in range(workers):
        lab.worker("-c", "1")
    lab.queue().pause()
    results = [lab.task("clock", number).delay() for number in range(count)]
    resumed_s = time.monotonic()
    lab.queue().resume()
    wait_until("tasks run", lambda: len(lab.runs()) >= count // 4, TIMEOUT_S)
    lab.cluster.kill(wait_until("a leader", lambda: leader_of_the_queue(lab), TIMEOUT_S))
    assert len(lab.runs()) < count
    assert [result.get(TIMEOUT_S) for result in results] == list(range(count))
    lab.wait_until_empty()

    runs = [line.split() for line in lab.runs()]
    assert len({pid for _, pid in runs}) == workers
    starts = sorted(float(start) for start, _ in runs)
    # A start can lag behind its lease by any time, but each worker holds only one lease.
    excess = max(
        last - first + 1 - rate * (starts[last] - starts[first])
        for first, last in combinations(range(len(starts)), 2)
    )
    print(f"{len(starts)} starts in {starts[-1] - resumed_s:.1f} s; largest burst: {excess:.1f}")
    assert excess <= burst + workers
    assert len(starts) <= burst + 1 + rate * (starts[-1] - resumed_s)
