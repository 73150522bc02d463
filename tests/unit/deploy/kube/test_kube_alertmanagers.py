"""A cluster's Prometheus sends its alerts to the Alertmanagers in the spec."""

import json
import shutil
from pathlib import Path

import pytest
import yaml
from kube_rendering import pod_of, rendered

from helpers.inputs.tls_files import shared_settings
from helpers.processes.alertmanager import alertmanager, running
from helpers.processes.free_ports import free_port
from helpers.waiting import wait_until

SESAME_BCRYPT = "$2b$04$jb0Y/2pD1NhDuRB0UAGrh.ISZ2Fn/lgSX6tRHAyA3XdXxAeF9jngO"


def prometheus_of(*alertmanagers):
    """Return Prometheus's files, and the (Secret, key) that its pod mounts at each path."""
    objects = rendered({"monitoring": {"prometheus": {"alertmanagers": list(alertmanagers)}}})
    pod = pod_of(objects, "prometheus")
    paths = {each["name"]: each["mountPath"] for each in pod["containers"][0]["volumeMounts"]}
    return objects["ConfigMap", "demo-prometheus"]["data"], {
        f"{paths[volume['name']]}/{item['path']}": (volume["secret"]["secretName"], item["key"])
        for volume in pod["volumes"]
        if volume["name"].startswith("alertmanager")
        for item in volume["secret"]["items"]
    }


def test_no_alertmanager__no_alerting_section():
    assert "alerting" not in prometheus_of()[0]["prometheus.yml"]


def test_secret_without_a_username__is_a_bearer_token_for_that_alertmanager_only():
    files, mounted = prometheus_of({"url": "http://a"}, {"url": "http://b", "secretName": "s"})
    first, second = yaml.safe_load(files["prometheus.yml"])["alerting"]["alertmanagers"]
    assert "authorization" not in first
    assert mounted == {second["authorization"]["credentials_file"]: ("s", "token")}


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("prometheus"), reason="needs Prometheus")
def test_node_is_down__the_alert_reaches_a_webhook_over_tls_with_a_password(tmp_path):
    address, tls = f"127.0.0.1:{free_port()}", shared_settings("lock-1")
    files, mounted = prometheus_of(
        {"url": f"https://{address}/am", "caSecretName": "ca", "secretName": "s", "username": "dss"}
    )
    secrets = {("ca", "ca.crt"): Path(tls["TLS_CA_FILE"]).read_text(), ("s", "password"): "sesame"}
    config = yaml.safe_load(files["prometheus.yml"].replace("/etc/", f"{tmp_path}/etc/"))
    down = {"targets": [f"127.0.0.1:{free_port()}"], "labels": {"node": "lock-1"}}
    config["scrape_configs"] = [{"job_name": "dss-lock", "static_configs": [down]}]
    web = {
        "tls_server_config": {"cert_file": tls["TLS_CERT_FILE"], "key_file": tls["TLS_KEY_FILE"]},
        "basic_auth_users": {"dss": SESAME_BCRYPT},
    }
    for path, text in {
        **{path: secrets[source] for path, source in mounted.items()},
        "/etc/prometheus/rules.yml": files["rules.yml"].replace("for: 2m", "for: 0s"),
        "/prometheus.yml": json.dumps(config),
        "/web.yml": json.dumps(web),
    }.items():
        (tmp_path / path[1:]).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path[1:]).write_text(text)
    options = (f"--web.config.file={tmp_path}/web.yml", "--web.route-prefix=/am")
    prometheus = running(
        "prometheus", f"--config.file={tmp_path}/prometheus.yml", "--rules.alert.resend-delay=1s",
        f"--storage.tsdb.path={tmp_path}/data", f"--web.listen-address=127.0.0.1:{free_port()}",
    )  # fmt: skip
    expected = {"alertname": "DssNodeDown", "node": "lock-1", "cluster": "team/demo"}.items()
    with alertmanager(tmp_path, address, *options) as delivered, prometheus:
        wait_until("the alert", lambda: any(expected <= each.items() for each in delivered), 120)
