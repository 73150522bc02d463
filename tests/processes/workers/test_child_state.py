"""A task finds the same state of the interpreter with and without `processes`."""

import json
import sys

import pytest
from project_lab import Project

from helpers.processes.dss_serve import Serve
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

PROGRAM = """
import atexit, json, multiprocessing, os, random, signal, sys, time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

def echo(name):
    time.sleep(0.01)
    return name

def observe(name):
    Path(f"{name}.started").touch()
    while len(list(Path().glob("*.started"))) < 2:  # Each task has its own child.
        time.sleep(0.05)
    method = multiprocessing.get_start_method()
    with ProcessPoolExecutor(1) as own:
        own_result = own.submit(echo, name).result()
    atexit.register(Path(f"{name}.exited").touch)
    shared.append(name)
    state = {
        "start method": method,
        "daemon": multiprocessing.current_process().daemon,
        "handlers": [signal.getsignal(n) is print for n in (signal.SIGALRM, signal.SIGUSR1)],
        "blocked signals": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
        "stdin": sys.stdin.fileno(),
        "own executor": own_result == name,
        "manager": name in shared,
        "pools": [set(pool.map(echo, [name] * 20)) == {name} for pool in pools],
        "random": [random.random(), numpy and numpy.random.random()],
    }
    Path(f"{name}.tmp").write_text(json.dumps(state))
    Path(f"{name}.tmp").rename(f"{name}.json")

if __name__ == "__main__":
    from dss.client import sync
    try:
        import numpy.random
    except ImportError:
        numpy = None

    if method := os.environ["METHOD"]:
        multiprocessing.set_start_method(method)
    context = multiprocessing.get_context(method or "forkserver")
    shared = context.Manager().list()
    executors = [ProcessPoolExecutor(1, context) for _ in ("unused", "used")]
    pools = [context.Pool(1), *executors, ThreadPoolExecutor()]
    for pool in pools[2:]:
        pool.submit(echo, "warm").result()
    for number in (signal.SIGALRM, signal.SIGUSR1):
        signal.signal(number, print)
    processes = int(os.environ["PROCESSES"]) or None
    worker = sync.Worker(sync.connect(), queue=os.environ["NAME"], processes=processes)
    worker.task("observe", retries=0)(observe)
    worker.run()
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    made = Serve(tmp_path_factory.mktemp("state"))
    try:
        made.start()
        yield made
    finally:
        made.kill()


@pytest.mark.parametrize("processes", [2, 0])
@pytest.mark.parametrize("method", ["", "fork", "spawn", "forkserver"])
def test_task__finds_the_state_that_the_application_has_set_up(server, tmp_path, method, processes):
    project = Project(tmp_path, server.url)
    (tmp_path / "app.py").write_text(PROGRAM)
    results = [tmp_path / f"{name}.json" for name in "ab"]
    with project.running("app.py", METHOD=method, PROCESSES=str(processes)) as worker:
        for result in results:
            project.send("observe", result.stem)
        wait_until("both tasks have ended", lambda: all(path.exists() for path in results), 60)
        worker.terminate()
        assert worker.wait(60) == 0
    first, second = (json.loads(path.read_text()) for path in results)
    assert not {*first.pop("random")} & {*second.pop("random")} - {None}
    expected = {
        "start method": method or ("forkserver" if sys.platform == "linux" else "spawn"),
        "daemon": False, "handlers": [True, True], "blocked signals": [], "stdin": 0,
        "own executor": True, "manager": True, "pools": [True] * 4,
    }  # fmt: skip
    assert (first, second) == (expected, expected)
    assert len(list(tmp_path.glob("*.exited"))) == 2
    assert "Traceback" not in project.log()
