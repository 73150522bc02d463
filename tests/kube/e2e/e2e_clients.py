"""Run SDK clients in a pod, or Locust, to generate load while a test changes the cluster."""

import contextlib
import csv
import json
import os
import subprocess
import sys
import time
from pathlib import Path

from e2e_kubectl import ROOT, kubectl_command, log
from e2e_operator import NODE_IMAGE

from dss.deploy.kube.pods import container_security, security_context
from helpers.waiting import wait_until

POD = "clients"


def make_pod(cluster, *, memory="256Mi"):
    """Start the idle pod in which `clients` runs its workload, and wait until it is ready."""
    endpoint = cluster.status()["endpoints"]["lock"]
    token = {"secretKeyRef": {"name": f"{cluster.name}-tokens", "key": "client"}}
    container = {
        "name": POD,
        "image": NODE_IMAGE,
        "command": ["sleep", "7200"],
        "env": [
            {"name": "DSS_ENDPOINTS", "value": endpoint},
            {"name": "DSS_TOKEN", "valueFrom": token},
        ],
        "resources": {"requests": {"cpu": "10m"}, "limits": {"cpu": 1, "memory": memory}},
        "securityContext": container_security(),
    }
    spec = {"containers": [container], "terminationGracePeriodSeconds": 0}
    if endpoint.startswith("https://"):
        container["env"].append({"name": "DSS_CA_FILE", "value": "/etc/dss-ca/ca.crt"})
        container["volumeMounts"] = [{"name": "ca", "mountPath": "/etc/dss-ca"}]
        spec["volumes"] = [{"name": "ca", "configMap": {"name": f"{cluster.name}-ca"}}]
    spec["securityContext"] = security_context(10_001)
    meta = {"name": POD, "namespace": cluster.namespace}
    cluster.kubectl.apply({"apiVersion": "v1", "kind": "Pod", "metadata": meta, "spec": spec})
    ready = ("wait", "--for=condition=Ready", f"pod/{POD}", "--timeout=300s")
    cluster.kubectl("-n", cluster.namespace, *ready, timeout_s=310)


@contextlib.contextmanager
def clients(cluster, description):
    """Run SDK clients in a pod during the block, and until the cluster's rollout is complete.

    Yield a list that is filled with the clients' errors on exit. Fail if a message was lost.
    """
    program = Path(__file__).with_name("sdk_clients.py").read_text()
    command = [kubectl_command(), "-n", cluster.namespace, "exec", "-i", POD, "--", "python", "-c"]
    failures, pipe = [], subprocess.PIPE
    with subprocess.Popen([*command, program], stdin=pipe, stdout=pipe, text=True) as process:
        try:
            assert process.stdout.readline() == "working\n"
            began = time.monotonic()
            yield failures
            cluster.wait_settled()
            took = time.monotonic() - began
            noticed = json.loads(process.communicate(timeout=300)[0])
        finally:
            process.kill()
    failures += noticed["failures"]
    log(f"{description}: {took:.0f} s; longest gaps {noticed['gaps']}; {len(failures)} failures")
    for failure in failures[:8]:
        log(f"  {failure}")
    assert (noticed["lost"], len(noticed["gaps"])) == (0, 3)


@contextlib.contextmanager
def locust(cluster, ingress, folder, users):
    """Run the load test through the ingress during the block. Fail if any request failed."""

    def total():
        path = folder / "load_stats.csv"
        rows = csv.DictReader(path.read_text().splitlines() if path.exists() else [])
        return next((row for row in rows if row["Name"] == "Aggregated"), {})

    env = os.environ | {"DSS_HOST_HEADER": cluster.host, "DSS_TOKEN": cluster.token("client")}
    command = [
        sys.executable, "-m", "locust", "-f", "loadtest/load_test_scenarios.py", "--headless",
        f"--users={users}", "-r", "10", "--host", ingress, f"--csv={folder}/load", "--only-summary",
    ]  # fmt: skip
    with subprocess.Popen(command, env=env, cwd=ROOT, stdin=subprocess.DEVNULL) as process:
        try:
            wait_until("Locust runs", lambda: int(total().get("Request Count") or 0) >= users)
            yield
            assert process.poll() is None, "Locust stopped early"
            process.terminate()
            process.wait(120)
        finally:
            process.kill()
    found = total()
    log(f"Locust: {found['Request Count']} requests, p99 {found['99%']} ms")
    assert (process.returncode, found["Failure Count"]) == (0, "0")
