"""The stack's Prometheus sends its alerts to every URL in PROMETHEUS_ALERTMANAGERS."""

import pytest
from compose_stack import Stack, docker_problem, taken_ports

from helpers.marks import linux_only
from helpers.processes.alertmanager import alertmanager
from helpers.processes.free_ports import free_port
from helpers.waiting import wait_until
from tools.cluster.http import http

pytestmark = [pytest.mark.compose, linux_only]


def destinations():
    found = http("GET", "http://127.0.0.1:9090/api/v1/alertmanagers").json["data"]
    return {each["url"] for each in found["activeAlertmanagers"]}


def test_no_node_runs__an_alert_reaches_a_webhook(tmp_path):
    assert (docker_problem(), taken_ports(["prometheus"])) == (None, [])
    stack = Stack("dss-e2e-alerts", tmp_path / ".env")
    stack.write_env()
    try:
        stack.run_checked("up", "-d", "--wait", "prometheus")
        assert destinations() == set()
        networks = stack.container("prometheus")["NetworkSettings"]["Networks"]
        address = f"{networks[f'{stack.project}_front']['Gateway']}:{free_port()}"
        with alertmanager(tmp_path, address, "--web.route-prefix=/am") as delivered:
            stack.write_env(PROMETHEUS_ALERTMANAGERS=f"https://{address}, http://{address}/am/")
            stack.run_checked("up", "-d", "--wait", "prometheus")
            urls = {f"https://{address}/api/v2/alerts", f"http://{address}/am/api/v2/alerts"}
            wait_until("both are discovered", lambda: destinations() == urls, 60)
            assert wait_until("an alert", lambda: delivered, 240)[0]["cluster"] == "dss"
    finally:
        stack.down(volumes=True)
