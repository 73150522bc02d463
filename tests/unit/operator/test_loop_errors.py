"""Every loop of the operator survives an error, and the operator exits if one ends anyway."""

import subprocess
import sys

import pytest

from dss_operator.runtime import Runtime
from dss_operator.settings import Settings
from helpers.faulty_loops.injection import Journal, inject
from helpers.faulty_loops.inventory import declared
from helpers.in_process.operator.changes import scenario
from helpers.in_process.operator.reconciler import NS, Lab
from helpers.processes.dss_up import environment
from helpers.waiting import until

pytestmark = pytest.mark.slow


@scenario
async def test_error_in_every_loop__all_run_again_and_the_lease_is_kept(tmp_path, monkeypatch):
    journal, loops = Journal(tmp_path / "journal"), declared("dss_operator/")
    inject(journal, monkeypatch.setattr)
    lab = Lab()
    await lab.formed()
    is_reachable = False
    lab.api.fault_by = lambda call: None if is_reachable else {"code": 503}
    runtime = Runtime(Settings(pod_id="me", metrics_port=0), lab.api, lab.nodes)
    runtime.start()
    runtime.wake(NS, lab.cluster.name)
    try:
        await until(lambda: journal.recovered() >= loops, 30)
        is_reachable = True
        lab.api.calls.clear()
        kinds = {"dssclusters", "dssbackups", "dssusers"}
        await until(lambda: kinds <= {call.plural for call in lab.api.calls}, 60)
        assert runtime.leadership.held
    finally:
        await runtime.close()


FATAL = """
import asyncio, kopf
from dss_operator import handlers
from dss_operator.clients.kube import Kube
from dss_operator.clients.lease import Leadership
from helpers.in_process.operator.reconciler import Lab

async def connect():
    return Lab().api

async def is_installed(self):
    return True

async def end(self):
    raise BaseException

async def main():
    handlers.connect = connect
    Kube.crd_installed = is_installed
    Leadership.try_acquire_or_renew = end
    await handlers.start(settings=kopf.OperatorSettings())
    await asyncio.sleep(600)

asyncio.run(main())
"""


def test_essential_loop_ends__the_operator_exits_with_1():
    env = environment() | {"PYTHONPATH": ":".join(sys.path), "METRICS_PORT": "0"}
    done = subprocess.run(
        [sys.executable, "-c", FATAL], env=env, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 1
    assert "exiting: the background task Leadership._keep_renewing has ended" in done.stderr
