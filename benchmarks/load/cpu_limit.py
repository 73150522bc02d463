"""Limit processes to a share of one core each, like a container's CPU limit, without privileges.

A helper process keeps a token bucket of CPU time for each process, and suspends the process while
its bucket is empty.
"""

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

TICK_S = 0.004
PERIOD_S = 0.1
"""A process can save up its share of this period, which is the default period of Linux's quota."""


@contextmanager
def cpu_limit(pids: Iterable[int], cores: float) -> Iterator[None]:
    """Limit each process to `cores` during the block."""
    command = [sys.executable, "-I", __file__, str(cores), *map(str, pids)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, process_group=0) as helper:
        yield
    if helper.returncode:
        raise RuntimeError("the CPU limit ended early, probably because a node has exited")


def _used_s(pid: int) -> float:
    return time.clock_gettime(-8 * pid - 6)  # the id that clock_getcpuclockid(3) returns on Linux


def _enforce(cores: float, pids: list[int]) -> None:
    """Enforce the limit until the parent closes this process's input."""
    allowed_s = {pid: _used_s(pid) for pid in pids}
    suspended: set[int] = set()
    now_s = time.monotonic()
    try:
        while not select.select([sys.stdin], [], [], TICK_S)[0]:
            before_s, now_s = now_s, time.monotonic()
            for pid in pids:
                used_s = _used_s(pid)
                refilled_s = allowed_s[pid] + cores * (now_s - before_s)
                allowed_s[pid] = min(refilled_s, used_s + cores * PERIOD_S)
                if (used_s > allowed_s[pid]) != (pid in suspended):
                    suspended ^= {pid}
                    os.kill(pid, signal.SIGSTOP if pid in suspended else signal.SIGCONT)
    finally:
        for pid in suspended:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


if __name__ == "__main__":
    _enforce(float(sys.argv[1]), [int(pid) for pid in sys.argv[2:]])
