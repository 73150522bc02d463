"""A signal handler that ran under a mutex would deadlock with the I/O thread if it used locks."""

import subprocess
import sys

import pytest

from dss.client.locks import mutex

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

PROGRAM = """
import runpy, signal, sys

def enter_repeatedly():
    while len(was_held) < 500:
        with mutex:
            pass

mutex, was_held = runpy.run_path(sys.argv[1])["Mutex"](), []
signal.signal(signal.SIGALRM, lambda *_: was_held.append(mutex._is_owned()))
signal.setitimer(signal.ITIMER_REAL, 0.0002, 0.0002)
enter_repeatedly()
signal.setitimer(signal.ITIMER_REAL, 0)
with mutex:
    print(sum(was_held), mutex._is_owned())
"""


def test_signal_handler__never_finds_the_mutex_held():
    command = [sys.executable, "-c", PROGRAM, mutex.__file__]
    assert subprocess.check_output(command, timeout=60) == b"0 True\n"
