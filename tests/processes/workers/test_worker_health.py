"""The health endpoint of real workers: what fails a probe, and what must not."""

import http.client
import os
import re
import signal
import time
from contextlib import closing

import pytest
from project_lab import DSS_WORKER, Project

from helpers.processes.dss_serve import Serve
from helpers.processes.free_ports import free_port
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

LEASE_S = 2
PROGRAM = f"""
import asyncio, ctypes, os, pathlib, time
from dss.client import Worker, sync

kind = Worker if os.environ.get("KIND") == "asyncio" else sync.Worker
processes = int(os.environ.get("PROCESSES", 0)) or None
worker = kind(queue=os.environ["NAME"], lease={LEASE_S}, concurrency=1, processes=processes)

def wait_while(name):
    while pathlib.Path(name).exists():
        time.sleep(0.01)

@worker.on_process_start
def start():
    if pathlib.Path("crash").exists():
        os._exit(3)
    os.write(1, b"started %d\\n" % os.getpid())
    wait_while("slow-start")

@worker.task("work")
def work(holds_gil):
    print("working", flush=True)
    if holds_gil:
        ctypes.PyDLL(None).sleep(600)
    wait_while("gate")

if kind is Worker:
    @worker.task("block")
    async def block():
        wait_while("gate")

if __name__ == "__main__":
    worker.configure(health=int(os.environ["PORT"]))
    if kind is Worker:
        worker.main()
    else:
        worker.client = sync.connect()
        worker.run()
"""
READY = (200, 200, "ready")
STARTING = (200, 503, "starting, or waiting for the cluster")
STOPPING = (200, 503, "shutting down")
BLOCKED = (503, 503, "an event loop is blocked")


class Probed(Project):
    def __init__(self, folder, endpoints):
        super().__init__(folder, endpoints)
        self.port = free_port()
        (folder / "jobs.py").write_text(PROGRAM)
        (folder / "gate").touch()

    def command(self, *options, **env):
        return self.running(*DSS_WORKER, "jobs", f"--health={self.port}", *options, **env)

    def get(self, path):
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode().strip()

    def state(self):
        try:
            return self.get("/livez")[0], *self.get("/readyz")
        except ConnectionError:
            return None

    def wait_for(self, state):
        wait_until(f"the probes return {state}", lambda: self.state() == state, 60)

    def assert_stays(self, state):
        """Probe for longer than a blocked event loop needs to be reported."""
        end_s = time.monotonic() + LEASE_S + 1.5
        while time.monotonic() < end_s:
            assert self.state() == state
            time.sleep(0.05)


@pytest.fixture
def project(cluster, tmp_path):
    return Probed(tmp_path, cluster.endpoints())


@pytest.mark.parametrize(("kind", "processes"), [("asyncio", "2"), ("blocking", "0")])
def test_outage__delays_readiness_and_never_fails_liveness(tmp_path, kind, processes):
    server = Serve(tmp_path)
    project = Probed(tmp_path, server.url)
    try:
        with project.running("jobs.py", KIND=kind, PROCESSES=processes, PORT=str(project.port)):
            project.wait_for(STARTING)
            project.assert_stays(STARTING)
            server.start()
            project.wait_for(READY)
            server.kill()
            project.assert_stays(READY)
    finally:
        server.kill()


@pytest.mark.parametrize(("kind", "processes"), [("asyncio", "0"), ("blocking", "1")])
def test_busy_and_then_stopping__stays_live(project, kind, processes):
    with project.command(KIND=kind, PROCESSES=processes) as process:
        project.send("work", False)
        project.wait_for_log("working")
        project.wait_for(READY)
        project.assert_stays(READY)
        process.terminate()
        project.wait_for(STOPPING)
        (project.folder / "gate").unlink()
        assert process.wait(60) == 0


@pytest.mark.smoke(first_only=True)
@pytest.mark.parametrize("processes", ["2", "0"])
def test_blocked_event_loop__fails_until_it_runs_again(project, processes):
    with project.command(KIND="asyncio", PROCESSES=processes):
        project.wait_for(READY)
        project.send("block")
        project.wait_for(BLOCKED)
        assert "fails its health probe: an event loop is blocked" in project.log()
        (project.folder / "gate").unlink()
        project.wait_for(READY)


def test_frozen_child__fails_only_if_no_task_explains_it(project):
    with project.command(PROCESSES="1"):
        project.wait_for(READY)
        child = int(re.search(r"started (\d+)", project.log())[1])
        os.kill(child, signal.SIGSTOP)
        project.wait_for(BLOCKED)
        os.kill(child, signal.SIGCONT)
        project.wait_for(READY)
        project.send("work", True)
        project.wait_for_log("working")
        project.assert_stays(READY)


def test_children__fail_liveness_if_they_die_at_the_start_and_readiness_if_they_hang(project):
    crash, slow_start = project.folder / "crash", project.folder / "slow-start"
    crash.touch()
    with project.command("--max-tasks=1", PROCESSES="1"):
        project.wait_for((503, 503, "the child processes die while they start"))
        crash.unlink()
        project.wait_for(READY)
        slow_start.touch()
        (project.folder / "gate").unlink()
        project.send("work", False)
        project.wait_for(STARTING)
        slow_start.unlink()
        project.wait_for(READY)


def test_killed_parent__frees_the_port_although_its_child_lives(project):
    with project.command(PROCESSES="1") as process:
        project.send("work", True)
        project.wait_for_log("working")
        process.kill()
        process.wait()
        with pytest.raises(ConnectionRefusedError):
            project.get("/livez")
