"""Mistakes with data directories: DSS stops, names the remedy, and keeps data."""

import os
import shutil
import signal
import subprocess
import sys

import pytest

from dss.base.errors import EXIT_CONFIG
from dss.client import sync
from helpers.processes.dss_serve import Serve
from helpers.processes.dss_up import dss, environment
from helpers.processes.nodes import NodeProcesses

pytestmark = pytest.mark.slow


@pytest.fixture
def serve(tmp_path):
    server = Serve(tmp_path)
    try:
        server.start(PARTITIONS="2")
        with sync.connect(server.url) as client:
            client.queue("orders").create()
            client.queue("orders").send_many([1, 2, 3])
            client.cache.set("session", "ann")
        yield server
    finally:
        server.kill()


def assert_refuses(serve, advice):
    assert serve.process.wait(60) == EXIT_CONFIG
    assert (advice in serve.log(), "Traceback" in serve.log()) == (True, False), serve.log()


def assert_has_everything(serve):
    serve.start()
    with sync.connect(serve.url) as client:
        assert [message.body for message in client.queue("orders").peek()] == [1, 2, 3]
        assert client.cache.get("session") == "ann"


@pytest.mark.smoke
def test_lock_data_is_missing__no_new_cluster_starts_on_the_old_queues(serve, tmp_path):
    serve.kill()
    for name in ("lock-1", "lock-1/wal"):
        aside = (serve.data / name).rename(tmp_path / "aside")
        serve.launch()
        assert_refuses(serve, "no lock node has any data")
        up = dss("up", f"--data-dir={serve.data}", "--lock=1", "--queue=1", "--cache=1")
        assert (up.returncode, "no lock node has any data" in up.stderr) == (EXIT_CONFIG, True)
        aside.rename(serve.data / name)
    assert_has_everything(serve)


@pytest.mark.parametrize("name", [".", "lock-1", "queue-1"])
def test_data_is_moved_while_running__the_server_stops(serve, tmp_path, name):
    aside = (serve.data / name).rename(tmp_path / "aside")
    assert_refuses(serve, "Put it back")
    aside.rename(serve.data / name)
    assert_has_everything(serve)


@pytest.mark.parametrize(
    "name", ["secret", "cluster.json", "lock-1/identity.json", "queue-1/wal", "queue-1/snapshots"]
)
def test_data_is_inaccessible__the_error_names_it(serve, name):
    serve.kill()
    path = serve.data / name
    mode = path.stat().st_mode
    path.chmod(0)
    # Root ignores permissions until it gives up its capabilities.
    drop = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if os.geteuid() == 0 else []
    command = [*drop, sys.executable, "-m", "dss.cli.main", "serve", f"--port={serve.port}"]
    env = environment() | {"DATA_DIR": str(serve.data)}
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=60, check=False)
    path.chmod(mode)
    assert done.returncode != 0
    assert (name in done.stderr, "Traceback" in done.stderr + done.stdout) == (True, False), done


@pytest.mark.parametrize("remedy", ["put back", "replace"])
def test_follower_is_reverted__it_stays_out_until_the_remedy(tmp_path, request, remedy):
    # Only the leader that got the lost acknowledgements can notice, so avoid elections.
    timing = {"ELECTION_MIN_MS": "3000", "ELECTION_MAX_MS": "4500"}
    nodes = NodeProcesses(tmp_path / "data", (3, 0, 0), timing)
    request.addfinalizer(nodes.stop)
    nodes.start()
    leader = nodes.lock_leader()
    victim = next(name for name in nodes.names("lock") if name != leader)
    path = nodes.data_dir / victim
    nodes.send([victim], signal.SIGSTOP)
    older = shutil.copytree(path, tmp_path / "older")
    nodes.send([victim], signal.SIGCONT)
    with sync.connect(nodes.url(leader)) as client:
        for _ in range(2):  # By the second round, the leader has the first one's acknowledgement.
            with client.lock("orders"):
                index = nodes.lock_group(leader)["commit_index"]
            nodes.until(lambda at=index: nodes.lock_group(victim)["commit_index"] > at, "a commit")
    nodes.kill(victim)
    latest = path.rename(tmp_path / "latest")
    older.rename(path)
    nodes.start_node(victim)
    assert nodes.wait_for_exit(victim) == EXIT_CONFIG
    nodes.restart(leader)  # The next leader knows nothing of the lost entries.
    refused = dss("node", env=nodes.env_of(victim))
    assert (refused.returncode, f"dss members replace {victim}" in refused.stderr) == (78, True)
    path.rename(older)
    if remedy == "put back":
        latest.rename(path)
    nodes.start_node(victim)
    if remedy == "replace":
        replace = ("members", "replace", victim, f"--endpoints={nodes.endpoints()}")
        nodes.until(lambda: dss(*replace).returncode == 0, "the replacement")
    nodes.wait_ready()
