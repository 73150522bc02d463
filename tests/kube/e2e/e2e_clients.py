"""Run SDK clients in a pod to generate load while a test changes the cluster."""

import contextlib
import json
import subprocess
import time
from pathlib import Path

from e2e_kubectl import kubectl_command, log
from e2e_operator import NODE_IMAGE

from dss.deploy.kube.pods import container_security, security_context

POD = "clients"


def make_pod(cluster, *, tls=False, memory="256Mi"):
    """Start the idle pod in which `clients` runs its workload, and wait until it is ready."""
    token = {"secretKeyRef": {"name": f"{cluster.name}-tokens", "key": "client"}}
    container = {
        "name": POD,
        "image": NODE_IMAGE,
        "command": ["sleep", "7200"],
        "env": [
            {"name": "DSS_ENDPOINTS", "value": f"http://{cluster.name}-lock:8000"},
            {"name": "DSS_TOKEN", "valueFrom": token},
        ],
        "resources": {"requests": {"cpu": "10m"}, "limits": {"cpu": 1, "memory": memory}},
        "securityContext": container_security(),
    }
    spec = {"containers": [container], "terminationGracePeriodSeconds": 0}
    if tls:
        container["env"][0]["value"] = cluster.status()["endpoints"]["lock"]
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
