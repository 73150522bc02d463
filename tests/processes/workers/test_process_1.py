"""`dss` commands and the operator as process 1 of a PID namespace, as in a container."""

import os
import pty
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import pytest

from dss.client import sync
from helpers.processes.dss_up import environment
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

UNSHARE = ["unshare", "--map-root-user", "--pid", "--kill-child", "--mount-proc"]
DSS = ["-c", "import sys; from dss.cli.entry import main; sys.exit(main())"]
MODES = [(), ("--processes=1",), ("--reload",)]

JOBS = """
import os, signal, subprocess, time
from pathlib import Path
from dss.client import sync

def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.02)

if start := os.environ.get("START"):
    if start == "swallows":
        signal.signal(signal.SIGTERM, lambda *_: Path("imported").touch())
        signal.signal(signal.SIGINT, lambda *_: Path("imported").touch())
    print("paused", flush=True)
    wait_for("imported")

worker = sync.Worker(sync.connect(), queue=os.environ["NAME"])

@worker.task("orphans")
def orphans():
    own = subprocess.Popen(["sh", "-c", "exit 7"])
    for _ in range(5):
        subprocess.run("sleep 0.05 &", shell=True, capture_output=True)
    print("the subprocess has exited with", own.wait(), flush=True)

@worker.task("long")
def long():
    print("began", flush=True)
    wait_for("finish")
    print("finished", flush=True)
"""


@pytest.fixture(autouse=True, scope="module")
def _needs_pid_namespaces():
    command = f"{' '.join(UNSHARE)} true"
    if subprocess.run(["sh", "-c", command], capture_output=True).returncode:
        pytest.skip("unshare cannot create a PID namespace here")


def children_of(pid):
    files = Path(f"/proc/{pid}/task").glob("*/children")
    return [int(child) for file in files for child in file.read_text().split()]


class Container:
    def __init__(self, folder, endpoints=""):
        self.folder, self.endpoints = folder, endpoints
        self.queue = f"process-1-{uuid4().hex}"
        (folder / "jobs.py").write_text(JOBS)

    @contextmanager
    def running(self, *arguments, terminal=None, **env):
        env = environment() | {"DSS_ENDPOINTS": self.endpoints, "NAME": self.queue} | env
        session = ["setsid"] if terminal is None else ["setsid", "--ctty"]
        with (self.folder / "log").open("w") as log:
            self.process = subprocess.Popen(
                [*UNSHARE, *session, sys.executable, *arguments], cwd=self.folder, env=env,
                stdin=subprocess.DEVNULL if terminal is None else terminal, stdout=log, stderr=log,
            )  # fmt: skip
        try:
            yield
        finally:
            self.process.kill()
            self.process.wait()
            print(self.log())

    @property
    def process_1(self):
        (pid,) = children_of(self.process.pid)
        return pid

    def log(self):
        return (self.folder / "log").read_text()

    def wait_for_log(self, text):
        wait_until(f"the log has {text!r}", lambda: text in self.log(), 60)

    def send(self, task):
        with sync.connect(self.endpoints) as client:
            client.queue(self.queue).create()
            client.queue(self.queue).send({"task": task})

    def ready_tasks(self):
        with sync.connect(self.endpoints) as client:
            return client.queue(self.queue).stats()["ready"]


@pytest.fixture
def container(tmp_path, cluster):
    return Container(tmp_path, cluster.url("lock-1"))


@pytest.mark.parametrize(
    ("number", "start", "options"),
    [
        *((signal.SIGTERM, "slow", options) for options in MODES),
        (signal.SIGINT, "slow", ()),
        (signal.SIGTERM, "swallows", ()),
        (signal.SIGINT, "swallows", ("--processes=1",)),
    ],
)
def test_stopped_while_it_imports__the_worker_exits_without_a_task(
    container, number, start, options
):
    container.send("long")
    with container.running(*DSS, "worker", "jobs", *options, START=start):
        container.wait_for_log("paused")
        os.kill(container.process_1, number)
        assert container.process.wait(30) in (0, 128 + number)
    assert "began" not in container.log()
    assert container.ready_tasks() == 1


@pytest.mark.parametrize(
    ("arguments", "module"),
    [
        ([*DSS, "worker", "dss.django_tasks"], "argparse"),
        ([*DSS, "node"], "argparse"),
        ([*DSS, "serve"], "argparse"),
        ([*DSS, "lock", "run", "a", "--", "true"], "argparse"),
        (["-m", "dss_operator"], "msgspec"),
    ],
)
def test_stopped_during_its_first_slow_import__the_command_exits(tmp_path, arguments, module):
    (tmp_path / f"{module}.py").write_text("import time; print('paused'); time.sleep(600)")
    container = Container(tmp_path)
    with container.running("-u", *arguments):
        container.wait_for_log("paused")
        os.kill(container.process_1, signal.SIGTERM)
        assert container.process.wait(30) == 128 + signal.SIGTERM


@pytest.mark.parametrize("options", MODES)
def test_orphans_exit__no_zombie_remains_and_no_exit_status_is_stolen(container, options):
    container.send("orphans")
    with container.running(*DSS, "worker", "jobs", *options):
        container.wait_for_log("the subprocess has exited with 7")
        only_child = lambda: len(children_of(container.process_1)) == 1  # noqa: E731
        wait_until("process 1 has collected the orphans", only_child, 30)
        os.kill(container.process_1, signal.SIGTERM)
        assert container.process.wait(30) == 0


@pytest.mark.parametrize("sender", ["runtime", "process group", "terminal"])
def test_one_stop_signal__arrives_once_so_the_running_task_finishes(container, sender):
    keyboard, terminal = pty.openpty()
    container.send("long")
    try:
        with container.running(
            *DSS, "worker", "jobs", terminal=terminal if sender == "terminal" else None
        ):
            container.wait_for_log("began")
            # A duplicate would be merged with the original signal, unless it comes later.
            os.kill(container.process_1, signal.SIGSTOP)
            if sender == "terminal":
                os.write(keyboard, b"\x03")
                container.wait_for_log("stopping: 1 tasks")
            else:
                (os.kill if sender == "runtime" else os.killpg)(container.process_1, signal.SIGTERM)
            os.kill(container.process_1, signal.SIGCONT)
            container.wait_for_log("stopping: 1 tasks")
            with pytest.raises(subprocess.TimeoutExpired):
                container.process.wait(1)
            (container.folder / "finish").touch()
            assert container.process.wait(30) == 0
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert "finished" in container.log()


@pytest.mark.parametrize(
    ("code", "expected"), [("exit(5)", 5), ("import os; os.kill(os.getpid(), 9)", 137)]
)
def test_command_ends__process_1_exits_with_its_code(tmp_path, code, expected):
    container = Container(tmp_path)
    (tmp_path / "jobs.py").write_text(code)
    with container.running(*DSS, "worker", "jobs"):
        assert container.process.wait(60) == expected


def test_lock_run__passes_on_the_signal_and_the_exit_code(container):
    script = "trap 'exit 9' TERM; echo began; sleep 600 & wait"
    with container.running(*DSS, "lock", "run", container.queue, "--", "sh", "-c", script):
        container.wait_for_log("began")
        os.kill(container.process_1, signal.SIGTERM)
        assert container.process.wait(30) == 9
