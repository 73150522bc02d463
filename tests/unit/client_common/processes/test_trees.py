"""A stop leaves no process of a tree, whatever its shape."""

import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from dss.client_common.processes import table
from dss.client_common.processes.linux import marking, new_mark
from dss.client_common.processes.trees import ProcessTree
from helpers.inputs.process_shapes import POLITE, SHAPES, Shapes
from helpers.marks import linux_only
from helpers.waiting import wait_until

pytestmark = linux_only


@pytest.fixture
def start():
    def start(command, **options):
        with marking(mark := new_mark()):
            process = stack.enter_context(subprocess.Popen(command, **options))
        stack.callback(process.kill)
        return process, ProcessTree.marked(mark)

    with ExitStack() as stack:
        start.cleanup = stack.callback
        yield start


@pytest.mark.parametrize("shape", SHAPES)
def test_marked_tree__cleans_up_or_is_killed_and_another_tree_is_spared(start, shape, tmp_path):
    shapes = Shapes(tmp_path / "shapes", shape)
    start.cleanup(shapes.close)
    bystander, _ = start(["sleep", "600"])
    _, tree = start(shapes.command)
    shapes.wait_for_start()
    tree.stop(60 if shape in POLITE else 0.3)
    shapes.assert_stopped()
    assert bystander.poll() is None


@pytest.mark.parametrize("reader", ["tee log", "tee log | cat", "{ cat >log; sleep 600; }"])
def test_script_logs_through_a_pipe__its_trap_finishes_and_the_reader_ends(start, reader, tmp_path):
    trap = "trap 'sleep 0.2; echo cleaning; rm work' EXIT"
    script = f"exec > >({reader}) 2>&1; {trap}; touch work; sleep 600 & wait"
    _, tree = start(["bash", "-c", script], cwd=tmp_path, stdout=subprocess.DEVNULL)
    wait_until("the start", lambda: (tmp_path / "work").exists() and (tmp_path / "log").exists())
    kill_at_s = time.monotonic() + 30
    tree.stop(30)
    assert time.monotonic() < kill_at_s, "a process has waited for SIGKILL"
    assert not (tmp_path / "work").exists()


def test_without_proc__ps_finds_the_descendants_and_they_stay_members(start, tmp_path, monkeypatch):
    shapes = Shapes(tmp_path / "shapes", *(POLITE.keys() - {"daemon"}))
    start.cleanup(shapes.close)
    shell, _ = start(shapes.command)
    shapes.wait_for_start()
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        tree = ProcessTree.below(shell.pid)
        tree.find()
        shell.kill()
        shell.wait()
        tree.stop(60)
    shapes.assert_stopped()


def test_process_keeps_forking_and_exiting__it_is_caught(start, tmp_path):
    program = (
        "import os, signal\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)\nopen('on', 'w')\n"
        "while os.path.exists('on') and not os.fork(): pass\nos._exit(0)"
    )
    process, tree = start([sys.executable, "-S", "-c", program], cwd=tmp_path, stdout=-1)
    start.cleanup((tmp_path / "on").unlink)
    wait_until("it runs", (tmp_path / "on").exists, 60)
    tree.stop(0.1, killed_s=60)
    assert process.communicate(timeout=30) == (b"", None), "a survivor would keep the pipe open"


@pytest.fixture
def listings(monkeypatch):
    """Return a list that grows with each listing of all processes."""
    listings, read = [], table._read_proc
    monkeypatch.setattr(table, "_read_proc", lambda: listings.append(None) or read())
    return listings


def test_many_trees_are_stopped_at_once__they_share_their_listings(start, listings):
    def stop(tree):
        barrier.wait()
        tree.stop(60)

    count = 60
    processes, trees = zip(*(start(["sleep", "600"]) for _ in range(count)), strict=True)
    barrier = threading.Barrier(count)
    with ThreadPoolExecutor(count) as pool:
        list(pool.map(stop, trees))
    assert {process.wait() for process in processes} == {-15}
    assert len(listings) < count, "one stop needs at least four listings"


def test_process_cleans_up_slowly__the_polls_list_no_processes(start, listings):
    def pause():
        polls.append(len(listings))
        if len(polls) == 20:
            process.stdin.close()

    command = ["sh", "-c", "trap '' TERM; echo; read line"]
    process, tree = start(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    process.stdout.readline()
    polls = []
    tree.stop(60, pause=pause)
    assert polls[1] == polls[19]
