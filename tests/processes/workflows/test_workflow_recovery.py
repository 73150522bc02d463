"""Generated workflows continue after a partition move, a restart of all nodes, and a restore."""

import json
import re
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from generated_jobs import NODE_SETTINGS, Jobs, started
from generated_programs import CHILD_QUEUES, QUEUES, ROOT_QUEUE

from dss.server.backup.locations import Folder
from dss.server.backup.restore import write_seed
from dss.server.config.config import load_node_config
from helpers.processes.dss_up import dss, request
from helpers.processes.fault_growing_cluster import GrowingCluster
from helpers.processes.nodes import NodeProcesses

pytestmark = pytest.mark.slow

SINGLE = {**NODE_SETTINGS, "REPLICATION_FACTOR": "1"}


def succeeding(nodes, *words):
    done = dss(*words, "--json", env={"DSS_ENDPOINTS": nodes.endpoints()}, timeout=180)
    assert done.returncode == 0, done.stdout + done.stderr + nodes.report()
    return json.loads(done.stdout)


def while_runs_continue(jobs, names, function, *args):
    """Call a function, and meanwhile release the given jobs from their traps, one by one."""
    trapped = list(names)
    with ThreadPoolExecutor() as pool:
        call = pool.submit(function, *args)
        released_at = 0

        def has_returned():
            nonlocal released_at
            if trapped and len(jobs.lines) >= released_at:
                jobs.open_traps([trapped.pop(0)])
                released_at = len(jobs.lines) + 10
            return call.done()

        jobs.serve_until(f"{function.__name__} has returned", has_returned)
    return call.result()


def back_up(jobs):
    """Return a backup's path, and the length of the side log before it began."""
    length = len(jobs.lines)
    words = ("backup", "--to", str(jobs.folder.parent / "backups"))
    made = while_runs_continue(jobs, jobs.names[::2], succeeding, jobs.nodes, *words)
    return made["location"], length


def test_partitions_move_to_a_new_node_and_off_an_old_one(tmp_path):
    with (
        started(GrowingCluster(tmp_path / "data", NODE_SETTINGS)) as nodes,
        Jobs(7, tmp_path) as jobs,
    ):
        jobs.start(nodes)
        nodes.grow(4)
        while_runs_continue(jobs, jobs.names[::3], nodes.members, "add", "queue-4")
        while_runs_continue(jobs, jobs.names[1::3], nodes.members, "remove", "queue-1")
        assert nodes.replica_counts() == dict.fromkeys(("queue-2", "queue-3", "queue-4"), 6)
        # Each partition now needs the new node for its quorum.
        nodes.kill("queue-1")
        nodes.kill("queue-2")
        jobs.finish()
        jobs.assert_steps_recorded_once()
        jobs.assert_children_sent_once()


def test_all_nodes_are_killed__runs_continue_from_their_payload_files(tmp_path):
    nodes = NodeProcesses(tmp_path / "data", (1, 3, 0), NODE_SETTINGS)

    def has_spilled(name):
        metrics = request("GET", f"{nodes.url(name)}/metrics").body.decode()
        return float(re.search(r"^dss_raft_payload_spilled_bytes_total\S* (\S+)", metrics, re.M)[1])

    with started(nodes), Jobs(8, tmp_path) as jobs:
        jobs.start(nodes)
        nodes.until(lambda: all(map(has_spilled, nodes.names("queue"))), "journals are in files")
        jobs.open_traps(jobs.names[::2])
        jobs.serve_for(200)
        nodes.stop(signal.SIGKILL)
        jobs.kill_worker()
        nodes.start()
        jobs.start_worker()
        jobs.finish()
        jobs.assert_steps_recorded_once()
        jobs.assert_children_sent_once()


def test_backup_of_running_workflows__a_new_cluster_finishes_them(tmp_path):
    with Jobs(9, tmp_path) as jobs:
        with started(NodeProcesses(tmp_path / "old", (1, 3, 1), NODE_SETTINGS)) as old:
            jobs.start(old)
            backup, length = back_up(jobs)
            jobs.kill_worker()
            jobs.client.close()
        jobs.return_to(length)
        new = NodeProcesses(tmp_path / "new", (1, 1, 1), SINGLE)
        for name in ("lock-1", "queue-1"):
            write_seed(Folder(Path(backup)), load_node_config(new.env_of(name)))
        with started(new):
            jobs.connect(new)
            jobs.start_worker()
            jobs.finish()
            jobs.assert_steps_recorded_once()
            assert jobs.ambiguous("delivered") == {}


@pytest.fixture
def jobs(tmp_path):
    with (
        started(NodeProcesses(tmp_path / "data", (1, 1, 1), SINGLE)) as nodes,
        Jobs(10, tmp_path) as jobs,
    ):
        jobs.start(nodes)
        yield jobs


@pytest.mark.parametrize("queues", [(ROOT_QUEUE,), QUEUES], ids=" then ".join)
def test_deleted_queues_are_restored__their_runs_continue(jobs, queues):
    backup, length = back_up(jobs)
    jobs.kill_worker()
    for name in reversed(queues):
        assert jobs.client.queue(name).delete()
    for name in queues:
        succeeding(jobs.nodes, "queue", "restore", name, "--from", backup)
    jobs.return_to(length)
    jobs.start_worker()
    jobs.finish()
    # A child that has ended since the backup, and is not restored, starts with an empty journal.
    repeated = jobs.repeated_steps()
    assert [one for one in repeated if queues == QUEUES or jobs.program.owns(one.name)] == []


def test_children_are_restored_before_their_parents__they_wait_and_repeat_no_step(jobs):
    backup, length = back_up(jobs)
    jobs.kill_worker()
    for name in QUEUES:
        assert jobs.client.queue(name).delete()
    reports = [
        succeeding(jobs.nodes, "queue", "restore", name, "--from", backup) for name in CHILD_QUEUES
    ]
    jobs.return_to(length)
    held = sum(report["held_children"] for report in reports)
    stats = [jobs.client.queue(name).stats() for name in CHILD_QUEUES]
    assert (held > 0, sum(one["ready"] for one in stats)) == (True, 0)
    succeeding(jobs.nodes, "queue", "restore", ROOT_QUEUE, "--from", backup)
    jobs.start_worker()
    jobs.finish()
    jobs.assert_steps_recorded_once()


def test_queue_is_restored_under_another_name__the_copies_and_the_originals_finish(jobs):
    backup, length = back_up(jobs)
    jobs.kill_worker()
    succeeding(jobs.nodes, "queue", "restore", ROOT_QUEUE, "--from", backup, "--as", "copy")
    jobs.root_queues.append("copy")
    jobs.return_to(length)
    jobs.start_worker()
    jobs.finish()
