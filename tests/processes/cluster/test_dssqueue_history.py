"""The history settings of a DSSQueue, applied by the operator to real queue nodes."""

from urllib.parse import urlsplit

import pytest

from dss_operator.clients.node_client import HttpNodeClient
from helpers.in_process.operator.resources import ResourcesLab
from helpers.processes.dss_up import request
from helpers.processes.operator_nodes import queue_nodes
from helpers.waiting import run

pytestmark = pytest.mark.slow

QUEUES = "dssqueues"
HISTORY = {"historyMs": 3_600_000, "historyMaxBytes": 1_000_000}


async def apply_each(url, level, *specs):
    """Declare each of the settings in turn. Yield the resource's condition, and the queue's."""
    lab, client = ResourcesLab(), HttpNodeClient()
    lab.nodes.data_level = level
    await lab.converge()
    host = urlsplit(url).hostname
    lab.nodes.change = lambda method, _, *more: client.change(method, host, *more)
    lab.declare(QUEUES, "mail")
    try:
        for settings in specs:
            lab.change(QUEUES, "mail", settings=settings)
            await lab.steps(2, every_s=40)
            live = request("GET", f"{url}/v1/queues/mail").body
            yield lab.ready(QUEUES, "mail"), (live.get("history_ms"), live.get("history_max_bytes"))
    finally:
        await client.close()


def test_history_settings__are_applied_changed_kept_from_workers_and_reset(tmp_path):
    async def scenario(url):
        found = []
        async for ready, history in apply_each(url, 7, HISTORY, {"historyMs": 60_000}, {}):
            changed = request("PATCH", f"{url}/v1/queues/mail", {"history_ms": 5_000}).body
            # A worker can change the setting only once the resource no longer declares it.
            assert (ready.reason, changed.get("history_ms")) == ("AsDeclared", history[0] or 5_000)
            found.append(history)
        assert found == [(3_600_000, 1_000_000), (60_000, None), (None, None)]

    with queue_nodes(tmp_path, 1, PARTITIONS="1") as url:
        run(scenario(url), 120)
