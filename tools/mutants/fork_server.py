"""Forks the pytest runs of a sandbox, because importing the libraries takes longer than most tests.

A line of JSON arguments on stdin starts a run, and the next line ends it. Each run has a process id
namespace, so the kernel ends all of its processes with it. Nothing of DSS is imported here.
"""

import ctypes
import gc
import importlib
import json
import os
import signal
import sys
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import pytest

LIBRARIES: Final = (
    "aiohttp.test_utils", "botocore.session", "cryptography.x509", "msgspec", "prometheus_client",
    "redis.asyncio", "rich.console", "unittest.mock", "yaml",
)  # fmt: skip
CLONE_NEWNS: Final = 0x0002_0000
CLONE_NEWPID: Final = 0x2000_0000
PR_SET_PDEATHSIG: Final = 1
FOLDER: Final = Path(__file__).parents[3]


def libc(function: str, *arguments: object) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments):
        raise OSError(ctypes.get_errno(), f"{function} failed")


def fork(work: Callable[[], object]) -> int:
    """Run `work` in a child that dies with this process, and return the child's id."""
    if pid := os.fork():
        return pid
    try:
        libc("prctl", PR_SET_PDEATHSIG, signal.SIGKILL)
        work()
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(0)


def run(arguments: list[str]) -> None:
    def init() -> None:
        os.setsid()
        libc("mount", b"proc", b"/proc", b"proc", 0, None)
        tests = fork(partial(pytest.main, arguments))
        while os.wait()[0] != tests:  # Process 1 must reap the orphans, too.
            pass

    try:
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(2, 1)
        libc("unshare", CLONE_NEWNS | CLONE_NEWPID)
        os.waitpid(fork(init), 0)
    finally:
        (FOLDER / "ended").touch()


def main() -> None:
    for name in LIBRARIES:
        importlib.import_module(name)
    gc.freeze()
    while line := sys.stdin.readline():
        pid = fork(partial(run, json.loads(line)))
        sys.stdin.readline()
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        print()


if __name__ == "__main__":
    main()
