"""A blocking worker with `processes`, run as a separate program."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

import psutil
import pytest

from dss.client import sync
from helpers.processes.dss_up import Cluster, alive, environment
from helpers.waiting import wait_until

PROGRAM = """
import ctypes, multiprocessing, os, pathlib, subprocess, sys, threading, time
from dss.client import sync

endpoints, queue, gate, grace, lease, processes = sys.argv[1:]
worker = sync.Worker(
    sync.connect(endpoints), queue=queue, grace=float(grace), lease=float(lease),
    processes=int(processes) or None,
)

@worker.task("wait")
def wait():
    os.write(2, f"begun {os.getpid()} {worker.message.tries}\\n".encode())
    while not pathlib.Path(gate).exists():
        time.sleep(0.01)

@worker.task("linger")
def linger():
    threading.Thread(target=time.sleep, args=(600,), daemon=False).start()
    wait()

@worker.task("hold the GIL", retries=0)
def hold():
    wait()
    ctypes.PyDLL(None).sleep(2 * round(float(lease)))

# `start` in one thread may reap the child that another thread joins, which loses its exit code.
forking = threading.Lock()

@worker.task("terminate children", retries=0)
def terminate_children():
    wait()
    fork = multiprocessing.get_context("fork")
    for delay in (0, 0, 0, 0.1):  # without a delay, the signal precedes the child's fork hooks
        with forking:
            child = fork.Process(target=time.sleep, args=(600,))
            child.start()
            time.sleep(delay)
            child.terminate()
            child.join()
            assert child.exitcode == -15

@worker.task("subprocess")
def run_subprocess():
    subprocess.run(["sh", "-c", "sleep 600 & echo begun $$ 1 >&2; wait"])

@worker.task("detach")
def detach():
    script = f"sleep 120 >/dev/null & echo $! >{gate}-{os.getpid()}"
    subprocess.run(["sh", "-c", script], start_new_session=True)
    wait()

@worker.task("freeze")
def freeze():
    subprocess.Popen(["sleep", "600"])
    libc, line = ctypes.PyDLL(None), f"begun {os.getpid()} 1\\n".encode()
    libc.write(2, line, len(line))
    libc.sleep(600)

worker.task("signal the parent")(lambda: os.kill(os.getppid(), 15))
worker.task("stop")(worker.stop)
worker.run()
"""

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and prctl")


class Program:
    """The parent and its two children, in a process group of their own."""

    def __init__(self, endpoints: str, client: sync.Client, folder: Path) -> None:
        self.endpoints, self.name = endpoints, f"cores-{uuid4().hex}"
        self.queue = client.queue(self.name)
        self.log, self.gate = folder / "log", folder / "gate"

    def start(
        self, *tasks: str, grace: float = 600, lease: float = 600, processes: int = 2
    ) -> list[int]:
        """Start the worker, wait until two tasks have begun, and return their processes' pids."""
        self.queue.create()
        self.queue.send_many([{"task": task} for task in tasks])
        words = [self.endpoints, self.name, str(self.gate), str(grace), str(lease), str(processes)]
        with self.log.open("ab") as log:
            self.parent = subprocess.Popen(
                [sys.executable, "-c", PROGRAM, *words],
                env=environment(), stdout=subprocess.PIPE, stderr=log, start_new_session=True,
            )  # fmt: skip
        self.wait_for_log("begun ", 2)
        return [pid for pid, _ in self.begun()]

    def wait_for_log(self, text: str, times: int) -> None:
        wait_until(f"{times} of {text!r}", lambda: self.log.read_text().count(text) >= times, 60)

    def begun(self) -> list[tuple[int, int]]:
        """Return the pid and the try number of each task that has begun."""
        lines = [line.split() for line in self.log.read_text().splitlines()]
        return [(int(words[1]), int(words[2])) for words in lines if words[:1] == ["begun"]]

    def wait_for_exit(self) -> int:
        """Wait until all processes have closed stdout, and return the parent's exit code."""
        self.parent.communicate(timeout=60)
        return self.parent.returncode

    def wait_for_stats(self, **expected: int) -> None:
        wait_until(
            f"counts of {expected}", lambda: expected.items() <= self.queue.stats().items(), 60
        )


@pytest.fixture
def program(cluster: Cluster, tmp_path: Path) -> Iterator[Program]:
    with sync.connect(cluster.endpoints()) as client:
        made = Program(cluster.endpoints(), client, tmp_path)
        yield made
    print(made.log.read_text())
    if not made.parent.stdout.closed:
        with suppress(ProcessLookupError):
            os.killpg(made.parent.pid, signal.SIGKILL)
        made.wait_for_exit()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("send", "number"),
    [(os.kill, signal.SIGTERM), (os.killpg, signal.SIGINT)],
    ids=["term", "ctrl-c"],
)
def test_signal__each_process_finishes_its_task_and_takes_no_other(
    program: Program, send: Any, number: int
) -> None:
    children = program.start(*["wait"] * 5)
    assert len({program.parent.pid, *children}) == 3
    send(program.parent.pid, number)
    program.wait_for_log("stopping: 1 tasks", 2)
    program.gate.touch()
    assert program.wait_for_exit() == 0
    program.wait_for_stats(acked=2, ready=3, leased=0)
    assert "Traceback" not in program.log.read_text()


@pytest.mark.slow
@pytest.mark.smoke
def test_second_signal__tasks_are_released_immediately(program: Program) -> None:
    program.start("wait", "wait")
    program.parent.terminate()
    program.wait_for_log("stopping: 1 tasks", 2)
    program.parent.terminate()
    assert program.wait_for_exit() == 0
    program.wait_for_stats(ready=2, leased=0)


@pytest.mark.slow
@pytest.mark.smoke
def test_child_killed__its_replacement_retries_the_task(program: Program) -> None:
    children = program.start("wait", "wait", lease=5)
    os.kill(children[0], signal.SIGKILL)
    program.wait_for_log("begun ", 3)
    pid, tries = program.begun()[2]
    assert (pid in children, tries) == (False, 2)
    program.wait_for_log(f"{children[0]} has ended by signal 9", 1)


@pytest.mark.slow
@pytest.mark.smoke
def test_task_calls_stop__all_processes_end(program: Program) -> None:
    program.start("wait", "wait")
    program.queue.send_many([{"task": "stop"}] * 20)
    program.gate.touch()
    assert program.wait_for_exit() == 0
    assert program.queue.stats()["acked"] in (3, 4), "each process may begin one of them"


@pytest.mark.slow
@pytest.mark.smoke
def test_parent_killed__children_exit_even_with_a_non_daemon_thread(
    program: Program,
) -> None:
    program.start("wait", "linger", lease=3)
    program.parent.kill()
    program.wait_for_exit()
    program.wait_for_stats(ready=2, leased=0)


@pytest.mark.slow
@pytest.mark.smoke
@linux_only
def test_one_child_killed_and_one_stopped__only_the_first_loses_its_subprocess(
    program: Program,
) -> None:
    children = program.start("detach", "detach")
    tools = [psutil.Process(int(Path(f"{program.gate}-{pid}").read_text())) for pid in children]
    try:
        os.kill(children[0], signal.SIGKILL)
        program.wait_for_log("starting a replacement", 1)
        wait_until("the subprocess has ended", lambda: not alive(tools[0].pid), 30)
        program.gate.touch()
        program.parent.terminate()
        assert program.wait_for_exit() == 0
        assert alive(tools[1].pid)
    finally:
        for tool in tools:
            with suppress(psutil.NoSuchProcess):
                tool.kill()


@linux_only
@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_parent_ends_while_tasks_hold_the_gil__no_process_is_left(
    program: Program, number: int
) -> None:
    program.start("freeze", "freeze", grace=0.1)
    program.parent.send_signal(number)
    program.wait_for_exit()


@linux_only
@pytest.mark.slow
def test_reaper_killed__its_child_is_replaced(program: Program) -> None:
    child = program.start("wait", "wait")[0]
    psutil.Process(child).parent().kill()
    program.wait_for_log(f"{child} has ended by signal 9", 1)
    wait_until("the child has ended", lambda: not alive(child), 60)


@pytest.mark.slow
@pytest.mark.smoke
@linux_only
def test_task_signals_its_parent_process__the_worker_stops(program: Program) -> None:
    program.gate.touch()
    program.start("wait", "wait")
    program.queue.send({"task": "signal the parent"})
    assert program.wait_for_exit() == 0


@pytest.mark.slow
@pytest.mark.smoke
def test_child_hangs__killed_after_the_grace_period(program: Program) -> None:
    children = program.start("wait", "wait", grace=0.1)
    os.kill(children[0], signal.SIGSTOP)
    program.parent.terminate()
    assert program.wait_for_exit() == 0
    program.wait_for_log(f"{children[0]} does not end, and is killed", 1)
    program.wait_for_stats(ready=2, leased=0)


@pytest.mark.slow
def test_task_holds_the_gil_for_two_leases__the_parent_keeps_its_lease(program: Program) -> None:
    program.gate.touch()
    program.start("hold the GIL", "hold the GIL", lease=3)
    program.wait_for_stats(acked=2, expired=0)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("processes", [0, 2])
def test_task_terminates_its_children__they_exit(program: Program, processes: int) -> None:
    program.gate.touch()
    program.start("terminate children", "terminate children", processes=processes)
    program.wait_for_stats(acked=2)
    assert "stopping" not in program.log.read_text()


@pytest.mark.slow
@pytest.mark.smoke
@linux_only
@pytest.mark.parametrize("processes", [0, 2])
def test_task_exceeds_the_grace_period__its_subprocesses_exit_with_the_worker(
    program: Program, processes: int
) -> None:
    program.start("subprocess", "subprocess", grace=0.1, processes=processes)
    program.parent.terminate()
    assert program.wait_for_exit() == 0  # a surviving `sleep` would keep the output open


@pytest.mark.slow
@pytest.mark.smoke
def test_queue_deleted__run_raises_and_no_child_is_replaced(program: Program) -> None:
    program.start("wait", "wait")
    program.queue.delete()
    program.gate.touch()
    assert program.wait_for_exit() == 1
    assert "NotFound" in program.log.read_text().splitlines()[-1]
    assert "starting a replacement" not in program.log.read_text()


def test_platform_without_fork__processes_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "fork")
    with pytest.raises(sync.Invalid, match=r"processes needs os\.fork"):
        sync.Worker(processes=2)


@pytest.mark.parametrize("processes", [0, -1, 257, 2.0, "2", True])
def test_invalid_process_count__refused_with_the_next_step(processes: Any) -> None:
    with pytest.raises(sync.Invalid, match=r"processes is 1 to 256, not .*cpu_count"):
        sync.Worker(processes=processes)


@pytest.mark.slow
@pytest.mark.smoke
def test_warnings_are_errors__the_children_run_tasks(program, monkeypatch):
    monkeypatch.setattr(
        f"{__name__}.PROGRAM", f"import warnings; warnings.simplefilter('error'){PROGRAM}"
    )
    program.start("wait", "wait")
    program.gate.touch()
    program.parent.terminate()
    assert program.wait_for_exit() == 0
    assert "Warning" not in program.log.read_text()
