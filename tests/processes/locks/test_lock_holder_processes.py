"""Lock holders' processes, campaigns and force-release by token."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from dss.client import sync
from helpers.processes.dss_up import dss, environment, request
from helpers.waiting import wait_until

FORKS = """
import os, sys
from dss.client import sync
client = sync.connect(sys.argv[1], name="shop")
with client.lock("forks/parent"):
    if not os.fork():
        with client.lock("forks/child"):
            print(os.getpid(), flush=True)
            sys.stdin.read()
        os._exit(0)
    os.wait()
"""


def standby_of(url, name):
    """Run an election with two candidates, and return the node's description of the standby."""
    with ThreadPoolExecutor(1) as pool, sync.connect(url) as one, sync.connect(url) as two:
        with two.lock(f"{name}-opens-the-session"):
            pass
        leader, standby = one.election(name), two.election(name)
        leader.campaign()
        elected = pool.submit(standby.campaign)
        lock = f"{url}/v1/locks/{name}"
        [waiter] = wait_until("a standby", lambda: request("GET", lock).body["waiters"] or None, 30)
        leader.resign()
        elected.result(30)
        standby.resign()
    return waiter


@pytest.mark.slow
@pytest.mark.smoke
def test_forked_holder__is_shown_with_its_own_pid_and_broken_only_by_its_token(cluster):
    url = cluster.url("lock-1")
    with subprocess.Popen(
        [sys.executable, "-c", FORKS, url], env=environment(), text=True,
        stdin=subprocess.PIPE, stdout=subprocess.PIPE,
    ) as parent:  # fmt: skip
        pids = [int(parent.stdout.readline()), parent.pid]
        child, other = request("GET", f"{url}/v1/locks?prefix=forks/").body["items"]
        processes = [f"{socket.gethostname()[:64]}:{pid}" for pid in pids]
        assert [child["process"], other["process"]] == processes
        assert processes[0] in dss("lock", "show", "forks/child", "--endpoints", url).stdout
        words = ("lock", "break", "forks/child", "--endpoints", url, "--token")
        refused = dss(*words, str(other["token"]))
        assert (refused.returncode, "nothing was released" in refused.stderr) == (1, True)
    assert parent.returncode == 0
    standby = standby_of(url, "standby")
    assert (standby["campaign"], standby["process"].endswith(f":{os.getpid()}")) == (True, True)
