"""The lease keeper connects as its worker does, and does not reveal the token."""

import hashlib
import json
from contextlib import ExitStack

import psutil
import pytest
from celery_lab import TIMEOUT_S, Lab, url_of

from dss.client import sync
from helpers.processes.dss_up import Cluster

pytestmark = pytest.mark.slow

LEASE_S = 6
TOKEN = "secret-token-of-the-shop-0123456789"


def test_tls_and_a_token_in_the_url__a_frozen_task_stays_leased_and_the_token_hidden(tmp_path):
    allow = [{"actions": ["queue.*", "cache.write"], "prefixes": ["shop/"]}]
    digest = hashlib.sha256(TOKEN.encode()).hexdigest()
    entry = {"name": "shop", "role": "client", "sha256": digest, "allow": allow}
    env = {"AUTH_TOKENS": json.dumps([entry]), "DSS_TOKEN": TOKEN}
    cluster = Cluster(tmp_path / "data", (1, 1, 1), env)
    cluster.tls = True
    ca_file = str(cluster.data_dir / "tls/ca.crt")
    lab = Lab(cluster, tmp_path)
    lab.settings = {
        "broker_url": url_of(cluster, "shop", TOKEN).replace("ssl=true", f"ssl_ca_certs={ca_file}"),
        "broker_transport_options": {"lease": LEASE_S},
    }
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        stack.callback(lab.close)
        cluster.start()
        worker = lab.worker(pool="threads")
        result = lab.task("frozen", 2 * LEASE_S).delay()
        lab.wait_for_run("frozen")
        [keeper] = psutil.Process(worker.pid).children()
        command = " ".join(keeper.cmdline())
        assert "lease_keeper.py" in command
        assert TOKEN not in command
        # The keeper inherits the environment in which this test has put the worker's settings.
        assert [name for name, value in keeper.environ().items() if TOKEN in value] == ["SETTINGS"]

        client = stack.enter_context(
            sync.connect(cluster.endpoints(), token=TOKEN, ca_file=ca_file)
        )
        states = {status.state for status in client.queue("shop/celery").watch(result.id)}
        assert states == {"running", "succeeded"}
        assert result.get(TIMEOUT_S) is None
        assert TOKEN not in lab.output(worker)  # The keeper writes to the same file.
