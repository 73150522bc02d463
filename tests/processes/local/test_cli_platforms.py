"""Runs the `dss` command and the nodes without the standard library APIs that Windows and macOS
lack.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from helpers.fakes import other_platforms
from helpers.fakes.other_platforms import python_on
from helpers.processes.dss_up import Cluster, environment


def run_on_windows(*words: str, endpoints: str = "", stdin: str = "") -> tuple[int, str, str]:
    done = subprocess.run(
        [*python_on("windows"), "-m", "dss.cli.main", *words],
        input=stdin, capture_output=True, text=True, timeout=120,
        env={**environment(), "DSS_ENDPOINTS": endpoints},
    )  # fmt: skip
    return done.returncode, done.stdout, done.stderr


def succeed(cluster: Cluster, *words: str, stdin: str = "") -> str:
    code, output, errors = run_on_windows(*words, endpoints=cluster.endpoints(), stdin=stdin)
    errors = re.sub(r"copied .* so far\n", "", errors)  # A slow backup reports its progress.
    assert (code, errors) == (0, ""), words
    return output


@pytest.mark.slow
@pytest.mark.smoke
def test_windows__client_commands_work(cluster: Cluster) -> None:
    assert "lock-1" in succeed(cluster, "status")
    program = "import os; print(os.environ['DSS_LOCK_NAME'])"
    held = succeed(cluster, "lock", "run", "windows", "--", sys.executable, "-c", program)
    assert held == "windows\n"
    succeed(cluster, "queue", "create", "windows")
    succeed(cluster, "queue", "send", "windows", "-", stdin='\ufeff{"id": 1}\r\n')
    assert '{"id": 1}' in succeed(cluster, "queue", "receive", "windows", "--ack", "--wait", "20")
    succeed(cluster, "cache", "set", "windows", "11")
    assert succeed(cluster, "cache", "get", "windows") == "11"
    succeed(cluster, "doctor")


@pytest.mark.slow
@pytest.mark.smoke
def test_windows__backup_is_written_and_checked(cluster: Cluster, tmp_path: Path) -> None:
    made = json.loads(succeed(cluster, "backup", "--to", str(tmp_path / "new"), "--json"))
    assert succeed(cluster, "restore", "--from", made["location"], "--check").startswith("verified")


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    "command", ["up", "up --detach", "down", "node", "restore --from backup --node"]
)
def test_windows__commands_that_need_a_node_point_to_docker_and_wsl(command: str) -> None:
    code, output, errors = run_on_windows(*command.split())
    assert (code, output) == (1, "")
    assert errors.startswith("DSS nodes do not run on Windows. Run the cluster in Docker Desktop")
    assert "WSL" in errors


@pytest.mark.smoke
@pytest.mark.slow
def test_macos__dss_up_runs_every_role_and_keeps_its_data(tmp_path: Path) -> None:
    # Every Python process that `dss up` starts imports this module first. It imports the modules
    # that need the real `sys.platform` to load.
    (tmp_path / "sitecustomize.py").write_text(
        "import ctypes, os, pathlib, sys, urllib.request, zoneinfo, other_platforms\n"
        "other_platforms.remove_names('macos')\n"
        "sys.platform = 'darwin'\n"
        "pathlib.Path(__file__).with_name(os.environ.get('NODE_ID', 'up')).touch()\n"
    )
    path = os.pathsep.join([str(tmp_path), str(Path(other_platforms.__file__).parent)])
    cluster = Cluster(tmp_path / "data", (1, 1, 1), {"PYTHONPATH": path})
    try:
        cluster.start()
        assert all((tmp_path / name).exists() for name in ("up", *cluster.all_names()))
        succeed(cluster, "lock", "run", "mac", "--", "true")
        succeed(cluster, "queue", "create", "mac")
        succeed(cluster, "queue", "send", "mac", "hello")
        succeed(cluster, "cache", "set", "mac", "15", "--ttl", "600")
        assert cluster.stop() == 0
        cluster.start()
        assert "hello" in succeed(cluster, "queue", "receive", "mac", "--wait", "20")
        assert succeed(cluster, "cache", "get", "mac") == "15"
    finally:
        cluster.stop()
