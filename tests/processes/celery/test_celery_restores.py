"""No kind of restore runs a Celery task again that has started without `acks_late`."""

import json
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest
from celery.exceptions import WorkerLostError
from celery_lab import TIMEOUT_S, Lab

from dss.cli.main import main
from dss.server.backup.locations import Folder
from dss.server.backup.restore import write_seed
from dss.server.config.config import load_node_config
from helpers.processes.nodes import NodeProcesses

pytestmark = pytest.mark.slow


def run_dss(nodes, capsys, *words):
    assert main([*words, "--json", "--endpoints", nodes.url("lock-1")]) == 0
    return json.loads(capsys.readouterr().out)


def restore_queue(lab, capsys, backup):
    lab.queue().delete()
    run_dss(lab.cluster, capsys, "queue", "restore", "--from", backup, lab.queue().name)


def restore_cluster(lab, capsys, backup):
    nodes = lab.cluster
    nodes.stop(signal.SIGKILL)
    nodes.data_dir.rename(lab.folder / "lost")
    for name in ("lock-1", "queue-1"):
        write_seed(Folder(Path(backup)), load_node_config(nodes.env_of(name)))
    nodes.start()


@pytest.mark.parametrize("restore", [restore_queue, restore_cluster])
def test_backup_of_a_running_task__is_restored_as_a_dead_letter(tmp_path, capsys, restore):
    nodes = NodeProcesses(tmp_path / "data", (1, 1, 1), {"PARTITIONS": "2"})
    lab = Lab(nodes, tmp_path)
    # The lease outlasts the test, so only the restore can end it.
    lab.settings["broker_transport_options"] = {"lease": 3_600}
    with ExitStack() as stack:
        stack.callback(nodes.stop, signal.SIGKILL)
        stack.callback(lab.close)
        nodes.start()
        running = lab.task("gated", "running").delay()
        prefetched = lab.task("note", "prefetched").delay()
        worker = lab.worker("-c", "1")
        lab.wait_for_run("running")
        backup = run_dss(nodes, capsys, "backup", "--to", str(tmp_path / "backups"))["location"]
        lab.kill(worker)
        restore(lab, capsys, backup)

        (tmp_path / "gate").touch()
        lab.worker()
        assert prefetched.get(TIMEOUT_S) == "prefetched"
        with pytest.raises(WorkerLostError, match=running.id):
            running.get(TIMEOUT_S)
        lab.expect(running, state="failed", error_type="WorkerLostError")
        assert (lab.queue().stats()["dead"], lab.runs()["running"]) == (1, 1)
        assert lab.queue().redrive() == 1
        lab.expect(running, state="succeeded")
