"""The injected disk and clock faults reach the calls that a node makes."""

import select
import subprocess
import sys
import time

import pytest

from tools.cluster.host_faults import SUPPORTED, HostFaults

pytestmark = pytest.mark.skipif(not SUPPORTED, reason="needs Linux and a C compiler")

EVALUATOR = """
import os, shutil, sys, time
fd = os.open("file", os.O_CREAT | os.O_RDWR)
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except OSError as error:
        print(error.strerror, flush=True)
"""


@pytest.fixture
def faults():
    return HostFaults()


@pytest.fixture
def evaluate(faults, tmp_path):
    """Return a function that evaluates an expression in a faulty process, or times out."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    command = [sys.executable, "-c", EVALUATOR]
    with subprocess.Popen(command, cwd=tmp_path, env=faults.env, **pipes) as child:

        def result_of(expression, timeout_s=60):
            child.stdin.write(f"{expression}\n".encode())
            if select.select([child.stdout], [], [], timeout_s)[0]:
                return child.stdout.readline().decode().strip()
            return "timeout"

        assert result_of("os.pwrite(fd, b'data', 0)") == "4"
        yield result_of
        child.kill()


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("sync", ["fsync", "fdatasync"])
def test_slow_disk__a_sync_takes_at_least_the_delay(faults, evaluate, sync):
    faults.set(sync_delay_ms=100)
    started = time.monotonic()
    assert evaluate(f"os.{sync}(fd)") == "None"
    assert time.monotonic() - started >= 0.1


def test_hung_disk__a_sync_returns_only_after_the_fault(faults, evaluate):
    faults.set(disk_hung=True)
    assert evaluate("os.fdatasync(fd) or 'synced'", timeout_s=0.2) == "timeout"
    faults.set()
    assert evaluate("'next'") == "synced"


def test_full_disk__files_can_be_overwritten_but_not_extended(faults, evaluate):
    faults.set(disk_full=True)
    assert evaluate("shutil.disk_usage('.').free") == "0"
    assert evaluate("os.pwrite(fd, b'same', 0)") == "4"
    assert evaluate("os.pwrite(fd, b'longer', 0)") == "No space left on device"
    assert evaluate("os.posix_fallocate(fd, 0, 100)") == "No space left on device"


def test_stepped_clock__only_the_wall_clock_moves(faults, evaluate):
    faults.set(clock_offset_s=3_600)
    assert float(evaluate("time.time()")) == pytest.approx(time.time() + 3_600, abs=60)
    assert float(evaluate("time.monotonic()")) == pytest.approx(time.monotonic(), abs=60)
