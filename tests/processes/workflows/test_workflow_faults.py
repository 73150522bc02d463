"""Generated workflows on three queue nodes, with a fault before and after each of their records.

After the fault at the traps, a second one hits the runs while their requests are in flight.
"""

import signal

import pytest
from generated_jobs import NODE_SETTINGS, Jobs, started
from generated_programs import QUEUES, ROOT_QUEUE

from dss.base.ids import partition_group
from helpers.processes.nodes import NodeProcesses

pytestmark = pytest.mark.slow

PROGRESS_LINES = 500


@pytest.fixture
def jobs(tmp_path, seed):
    with (
        started(NodeProcesses(tmp_path / "data", (1, 3, 0), NODE_SETTINGS)) as nodes,
        Jobs(seed, tmp_path) as jobs,
    ):
        jobs.start(nodes)
        assert len(set(map(jobs.partition_of, QUEUES))) == len(QUEUES)
        yield jobs


def leader_of(jobs, queue):
    group_id = partition_group(jobs.partition_of(queue))

    def leads(name):
        groups = jobs.nodes.raft_groups(name)
        return any((group["group_id"], group["role"]) == (group_id, "leader") for group in groups)

    names = jobs.nodes.names("queue")
    return jobs.nodes.until(lambda: next(filter(leads, names), None), f"a leader for {queue}")


@pytest.mark.parametrize("seed", [1])
def test_killed_worker__another_continues_each_run_after_its_last_record(jobs):
    jobs.kill_worker()
    jobs.open_traps()
    jobs.start_worker()
    jobs.serve_for(PROGRESS_LINES)
    jobs.kill_worker()
    jobs.start_worker()
    jobs.finish()
    jobs.assert_steps_recorded_once()
    jobs.assert_children_sent_once()


@pytest.mark.parametrize("seed", [3])
def test_worker_frozen_past_its_leases__records_nothing_when_it_resumes(jobs):
    frozen = jobs.worker
    frozen.send_signal(signal.SIGSTOP)
    jobs.open_traps()
    jobs.start_worker()

    def has_taken_over():
        return {line.job for line in jobs.lines if line.pid == jobs.worker.pid} == {*jobs.names}

    jobs.serve_until("the second worker has continued each job", has_taken_over)
    frozen.send_signal(signal.SIGCONT)
    jobs.finish()
    frozen.terminate()
    assert frozen.wait(60) == 0
    jobs.read_log()
    # The signal can stop the event loop between the check of one lease and that step's start.
    assert [line.pid for line in jobs.repeated_steps()] in ([], [frozen.pid])
    assert jobs.ambiguous("recorded") == {}
    jobs.assert_children_sent_once()


@pytest.mark.parametrize(
    ("seed", "queues"), [(5, (ROOT_QUEUE, "far")), (6, ("near", ROOT_QUEUE))], ids=str
)
def test_killed_leader__of_the_parents_or_the_children__loses_and_repeats_nothing(jobs, queues):
    first = leader_of(jobs, queues[0])
    jobs.nodes.kill(first)
    jobs.open_traps(jobs.names[::2])
    jobs.serve_for(PROGRESS_LINES)
    jobs.nodes.start_node(first)
    jobs.nodes.wait_ready()
    second = leader_of(jobs, queues[1])
    jobs.open_traps()
    jobs.serve_for(PROGRESS_LINES)
    jobs.nodes.kill(second)
    jobs.finish()
    jobs.assert_steps_recorded_once()
    jobs.assert_children_sent_once()
