"""A waiting program reacts to a signal, whichever of its threads receives it.

The kernel may choose any thread, as it does when `kill %1` resumes a stopped job. Python runs the
handler only in the main thread, and does not wake that thread for it.
"""

import ctypes
import os
import signal
import sys
import time

import pytest
from project_lab import DSS_WORKER, Project

from dss.client import sync

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux can signal another's thread"),
]

BYSTANDER = """
import _thread, os, time
_thread.start_new_thread(time.sleep, (3600,))
NAME = os.environ["NAME"]
"""
BLOCKING = "from dss.client import sync\nclient = sync.connect()\n"
GEVENT = "from gevent import monkey\nmonkey.patch_all()\n"
ASYNCIO = """
import asyncio, logging
from dss.client import Worker, connect
logging.basicConfig(level=logging.INFO)
async def main():
    async with connect() as client:
        await Worker(client, queue=NAME).run()
asyncio.run(main())
"""
JOBS = "from dss.client import Worker\nworker = Worker(queue=NAME)\nworker.task('job')(print)\n"
WAITING = "print('waiting', flush=True)\n"
PROGRAMS = {
    "worker": BLOCKING + "sync.Worker(client, queue=NAME).run()",
    "worker-processes": BLOCKING + "sync.Worker(client, queue=NAME, processes=1).run()",
    "worker-gevent": GEVENT + BLOCKING + "sync.Worker(client, queue=NAME).run()",
    "worker-asyncio": ASYNCIO,
    "lock": BLOCKING + WAITING + "client.lock(NAME).acquire()",
    "lock-gevent": GEVENT + BLOCKING + WAITING + "client.lock(NAME).acquire()",
    "receive": BLOCKING + WAITING + "client.queue(NAME).receive(wait=3600)",
    "consume": BLOCKING + WAITING + "list(client.queue(NAME).consume())",
}
COMMANDS = {
    "dss-worker": (*DSS_WORKER, "jobs"),
    "dss-worker-processes": (*DSS_WORKER, "jobs", "--processes=1"),
    "dss-worker-reload": (*DSS_WORKER, "jobs", "--reload"),
}
FALL_ASLEEP_S = 2
"""Nothing reports that the main thread sleeps. An earlier signal would only test less."""


@pytest.mark.parametrize(
    "name", [pytest.param("worker", marks=pytest.mark.smoke), *[*PROGRAMS, *COMMANDS][1:]]
)
def test_signal_to_another_thread__ends_the_wait(cluster, tmp_path, name):
    project = Project(tmp_path, cluster.endpoints())
    (tmp_path / "jobs.py").write_text(BYSTANDER + JOBS)
    arguments = COMMANDS.get(name) or ("-c", BYSTANDER + PROGRAMS[name])
    is_worker = "worker" in name
    with sync.connect(cluster.endpoints()) as client, client.lock(project.queue):
        client.queue(project.queue).create()
        with project.running(*arguments) as process:
            project.wait_for_log("at a time of" if is_worker else "waiting")
            time.sleep(FALL_ASLEEP_S)
            threads = sorted(map(int, os.listdir(f"/proc/{process.pid}/task")))
            thread = next((one for one in threads if one != process.pid), process.pid)
            assert ctypes.CDLL(None).tgkill(process.pid, thread, signal.SIGINT) == 0
            assert process.wait(30) == (0 if is_worker else -signal.SIGINT)
        client.queue(project.queue).delete()
