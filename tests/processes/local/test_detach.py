"""`dss up --detach` and `dss down`, with real nodes."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from dss.local.datadir import DataDir
from helpers.processes.dss_up import Cluster, alive, dss, environment, request
from helpers.processes.free_ports import free_base_port
from helpers.waiting import wait_until


@pytest.fixture
def data(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "data"
    down(tmp_path / "data")


def up(data: Path, base: int, *words: str, **env: str):
    counts = ("--lock=1", "--queue=1", "--cache=1")
    place = (f"--data-dir={data}", f"--base-port={base}")
    return dss("up", "--detach", *counts, *place, *words, env=env, timeout=180)


def down(data: Path, *words: str):
    return dss("down", f"--data-dir={data}", *words, timeout=90)


@pytest.mark.slow
@pytest.mark.smoke
def test_detach__returns_when_ready_and_down_stops_every_process(data: Path) -> None:
    base = free_base_port()
    started = up(data, base)
    assert started.returncode == 0, started.stdout + started.stderr
    assert f"Console: http://127.0.0.1:{base + 1}/ui" in started.stdout
    assert f"dss down --data-dir {data}" in started.stdout
    for offset in (1, 11, 21):
        assert request("GET", f"http://127.0.0.1:{base + offset}/readyz").status == 200

    second = up(data, base)
    assert second.returncode == 1
    assert f"Stop it with: dss down --data-dir {data}" in second.stderr

    supervisor = psutil.Process(int((data / "up.lock").read_text()))
    nodes = supervisor.children()
    assert len(nodes) == 3
    assert os.getsid(supervisor.pid) == supervisor.pid, "closing the terminal would stop it"
    nodes[0].kill()
    log = data / "logs/up.log"
    wait_until("the log shows the restart", lambda: "restarting in" in log.read_text(), 60)

    stopped = down(data)
    assert (stopped.returncode, stopped.stdout.split()[0]) == (0, "stopped"), stopped.stderr
    assert not [node for node in nodes if alive(node.pid)]
    assert "Console: " in log.read_text()
    assert "all nodes stopped" in log.read_text().splitlines()[-1]
    again = down(data)
    assert (again.returncode, again.stdout.split(" on ")[0]) == (0, "no cluster is running")


@pytest.mark.slow
def test_detach__reader_closes_the_pipe__the_cluster_keeps_running(data, tmp_path) -> None:
    base = free_base_port()
    command = [sys.executable, "-m", "dss.cli.main", "up", "-d", "--lock=1", "--queue=1"]
    command += ["--cache=1", f"--data-dir={data}", f"--base-port={base}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment()) as process:
        process.stdout.readline()
        process.stdout.close()
        assert process.wait(180) == 0
    assert request("GET", f"http://127.0.0.1:{base + 21}/readyz").status == 200
    assert "Running in the background" in (data / "logs/up.log").read_text()

    elsewhere = up(tmp_path / "elsewhere", base)
    assert elsewhere.returncode == 1
    assert f"in use by the DSS cluster in {data}." in elsewhere.stderr
    assert f"dss down --data-dir {data}," in elsewhere.stderr


@pytest.mark.parametrize(
    ("words", "env", "code", "message"),
    [
        (["--wait=0"], {}, 1, "lock-1 is not ready"),
        pytest.param([], {"LOG_LEVEL": "loud"}, 78, "LOG_LEVEL", marks=pytest.mark.slow),
    ],
)
def test_detach__failed_start__names_the_cause_and_the_log(data, words, env, code, message) -> None:
    done = up(data, free_base_port(), *words, **env)
    assert done.returncode == code
    assert "up.log" in done.stdout
    assert message in done.stdout
    assert message in (data / "logs/up.log").read_text()
    assert down(data).stdout.startswith("no cluster is running")


def test_down__server_uses_another_directory__says_how_to_stop_it(tmp_path: Path) -> None:
    with DataDir(served := tmp_path / "served"):
        done = dss("down", f"--data-dir={tmp_path}/unused", env={"DATA_DIR": str(served)})
    assert f"down --data-dir {served}" in done.stdout


@pytest.mark.slow
@pytest.mark.smoke
def test_down__stale_files__leave_the_process_with_that_pid_alone(data: Path) -> None:
    assert down(data).returncode == 0
    assert not data.exists()
    data.mkdir()
    with subprocess.Popen([sys.executable, "-S", "-c", "input()"], stdin=subprocess.PIPE) as other:
        (data / "up.lock").write_text(f"{other.pid}\n")
        assert down(data).stdout.startswith("no cluster is running")
        other.communicate(b"\n")
    assert other.returncode == 0


@pytest.mark.slow
def test_detach__data_directory_deleted__stops_every_process(data: Path) -> None:
    assert up(data, free_base_port()).returncode == 0
    supervisor = psutil.Process(int((data / "up.lock").read_text()))
    processes = [supervisor, *supervisor.children()]
    try:
        shutil.rmtree(data, ignore_errors=True)  # the nodes may create files meanwhile
        wait_until("all have exited", lambda: not any(alive(one.pid) for one in processes), 60)
    finally:
        with suppress(psutil.NoSuchProcess):
            supervisor.terminate()


@pytest.mark.slow
def test_down__reports_a_hung_supervisor_and_stops_a_foreground_cluster(data: Path) -> None:
    cluster = Cluster(data, (1, 1, 1))
    try:
        cluster.start()
        cluster.process.send_signal(signal.SIGSTOP)
        late = down(data, "--wait=0.2")
        cluster.process.send_signal(signal.SIGCONT)
        assert late.returncode == 1
        assert f"(pid {cluster.process.pid}) has not stopped" in late.stderr
        assert down(data).returncode == 0
        assert cluster.process.wait(60) == 0
    finally:
        cluster.stop()
