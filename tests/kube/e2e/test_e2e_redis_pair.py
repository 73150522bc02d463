"""A released cluster with TLS gets a Redis pair, and loses machines under load, but no data."""

import contextlib
import importlib.metadata
import json
import os
import subprocess
import tarfile
from pathlib import Path

import pytest
from e2e_backups import plugin
from e2e_clients import POD, make_pod
from e2e_dss import Cluster, small_spec
from e2e_faults import full, require_env
from e2e_kubectl import condition, kubectl_command, log, pod_ready
from e2e_operator import NODE_IMAGE
from packaging.requirements import Requirement

from helpers.waiting import wait_until

pytestmark = [pytest.mark.kube, full]

NAMESPACE = "dss-e2e-pair"
DRAIN_PAUSE_S, LOSS_PAUSE_S = 3.0, 8.0
DNS = "k8s-app=kube-dns"
FOLDER = "/dev/shm"
"""A folder in the clients' pod that is writable."""


@pytest.fixture
def namespace(kubectl, operator):
    """Remove the machines' zone labels for the test, and uncordon the machines afterwards."""
    zone = "topology.kubernetes.io/zone"
    zones = {n["metadata"]["name"]: n["metadata"]["labels"].get(zone) for n in kubectl.machines()}
    kubectl.delete_namespace(NAMESPACE)
    kubectl.namespace(NAMESPACE)
    kubectl("label", "nodes", "--all", f"{zone}-")
    yield NAMESPACE
    for name, value in zones.items():
        kubectl.patch("", "node", name, {"metadata": {"labels": {zone: value}}})
        kubectl("uncordon", name)
    if not os.environ.get("E2E_KEEP"):
        kubectl.delete_namespace(NAMESPACE, wait_s=0)


@pytest.fixture
def released(kubectl, operator):
    """Yield a cluster with TLS that the last release without the pair has created."""
    purpose = "a released cluster gets a Redis pair"
    node_image = require_env("E2E_UNPAIRED_NODE_IMAGE", purpose)
    operator_image = require_env("E2E_UNPAIRED_OPERATOR_IMAGE", purpose)
    kubectl.delete_namespace(NAMESPACE)
    kubectl.namespace(NAMESPACE)
    cluster = Cluster(kubectl, "shop", NAMESPACE)
    spec = small_spec(lock={}, queue={"partitions": 4}, cache={"capacityMiB": 16})
    with operator.downgraded(operator_image, NAMESPACE):
        cluster.apply(spec | {"image": node_image, "tls": {"enabled": True}})
        cluster.wait_settled()
        yield cluster
        kubectl("uncordon", *machines(kubectl))
    if not os.environ.get("E2E_KEEP"):
        kubectl.delete_namespace(NAMESPACE, wait_s=0)


def machines(kubectl):
    return [node["metadata"]["name"] for node in kubectl.machines()]


def uids(cluster):
    return {name: pod["metadata"]["uid"] for name, pod in cluster.pods().items()}


def machine_of(cluster, pod):
    return cluster.kubectl.get("-n", NAMESPACE, "pod", pod)["spec"]["nodeName"]


def promote(cluster, *args):
    return plugin(cluster, "promote", *args).returncode


def wait_replicated(cluster, **expected):
    expected["state"] = "replicated"
    wait_until("a standby", lambda: cluster.status()["redis"].items() >= expected.items(), 300)
    cluster.wait_settled()


def drain(kubectl, machine, selector):
    options = ("--ignore-daemonsets", "--delete-emptydir-data", "--timeout=300s")
    kubectl("drain", machine, f"--pod-selector={selector}", *options, timeout_s=310)


def move_dns_off(kubectl, machine):
    """Cordon a machine, and move its DNS pods away.

    A test cluster may have only one, and without DNS a client cannot connect to another node.
    """
    drain(kubectl, machine, DNS)
    kubectl("-n", "kube-system", "wait", "--for=condition=Ready", "pod", "-l", DNS, "--timeout=55s")


def files_of(*names):
    """Return the files of installed distributions and their dependencies, by relative path."""
    files = {}
    for found in map(importlib.metadata.distribution, names):
        needed = map(Requirement, found.requires or ())
        files |= files_of(*(r.name for r in needed if not r.marker or r.marker.evaluate()))
        skipped = {"..", "__pycache__", "admin", "LC_MESSAGES"}
        files |= {str(f): f.locate() for f in found.files if skipped.isdisjoint(f.parts)}
    return files


@contextlib.contextmanager
def shop(cluster):
    """Run shop_clients.py, and yield a function that logs and returns the longest recent pause."""
    make_pod(cluster, memory="512Mi")
    cluster.kubectl("-n", NAMESPACE, "label", "pod", POD, "dss.io/test=clients")
    command, pipe = [kubectl_command(), "-n", NAMESPACE, "exec", "-i", POD, "--"], subprocess.PIPE
    program = Path(__file__).with_name("shop_clients.py")
    with (
        subprocess.Popen([*command, "tar", "-xC", FOLDER], stdin=pipe) as copy,
        tarfile.open(fileobj=copy.stdin, mode="w|") as archive,
    ):
        for name, path in (files_of("celery", "django") | {program.name: program}).items():
            archive.add(path, name)
    command += ["sh", "-c", f"cd {FOLDER} && exec python {program.name}"]
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as process:

        def pause_s(description):
            print(file=process.stdin, flush=True)
            report = json.loads(process.stdout.readline())
            log(f"{description}: longest write pause {report['pause_s']} s; {report['errors']}")
            return report["pause_s"]

        try:
            pause_s("100 MB written")
            yield pause_s
            counts = json.loads(process.communicate(timeout=600)[0])
        finally:
            process.kill()
    log(f"read back: {counts}")
    assert all(each["of"] and not each["lost"] for each in counts.values())


@contextlib.contextmanager
def machine_lost(kubectl, faults, machine):
    number = machine.rsplit("-", 1)[1]

    def is_ready():
        return condition(kubectl.get("node", machine), "Ready") == "True"

    def is_back():
        if not faults.runs(f"kubelet-{number}"):  # the kubelet exits if containerd is not up yet
            faults.start(f"kubelet-{number}")
        return is_ready()

    faults("kill-node", number)
    try:
        wait_until("Kubernetes has noticed", lambda: not is_ready(), 180)
        yield
    finally:
        faults.start(f"containerd-{number}")
        wait_until("the machine is back", is_back, 180)


def test_migration_drains_and_a_lost_machine__lose_no_session_result_or_chord(
    released, kubectl, operator, faults
):
    purpose = "an upgrade cannot skip a release"
    steps = [require_env(f"E2E_{name}_NODE_IMAGE", purpose) for name in ("PAIRED", "PREVIOUS")]
    cluster, before, drains = released, uids(released), []
    with shop(cluster) as pause_s:
        operator.install()
        wait_until("the new operator has reconciled", lambda: cluster.status().get("redis"), 180)
        cluster.wait_settled()
        assert (uids(cluster), cluster.status()["redis"]) == (before, {"replicas": 1})
        for image in (*steps, NODE_IMAGE):
            cluster.patch({"image": image})
            cluster.wait_settled()
            pause_s(f"upgrade to {image}")
        cluster.patch({"redis": {"replicas": 2}})
        wait_replicated(cluster)
        pause_s("migration to the pair")
        assert cluster.condition("Spread") == "True"

        for machine in machines(kubectl):
            primary = machine_of(cluster, f"shop-{cluster.status()['redis']['primary']}")
            move_dns_off(kubectl, machine)
            drain(kubectl, machine, "dss.io/test!=clients")
            kubectl("uncordon", machine)
            operator.wait()
            wait_replicated(cluster)
            drains.append(pause_s(f"drain of {machine} (the primary was on {primary})"))

        servers = {machine_of(cluster, f"shop-{s}"): s for s in ("redis-1", "redis-2")}
        machine = next(each for each in servers if each != machine_of(cluster, POD))
        move_dns_off(kubectl, machine)
        kubectl("uncordon", machine)
        assert promote(cluster, servers[machine]) == 0
        wait_replicated(cluster, primary=servers[machine])
        operator.scale(0)
        pause_s("switchover")
        there = [name for name, pod in cluster.pods().items() if pod["spec"]["nodeName"] == machine]
        with machine_lost(kubectl, faults, machine):
            loss = pause_s(f"loss of {', '.join(there)} without the operator")
        wait_until("all pods are back", lambda: all(map(pod_ready, cluster.pods().values())), 300)
        operator.scale(1)
        wait_replicated(cluster)
        pause_s("return of the machine")

        # This also restarts the cache nodes, whose copies could hide a loss.
        cluster.patch({"redis": {"replicas": 1}})
        cluster.wait_settled()
        pause_s("migration to one Redis")
        assert list(cluster.pods("redis")) == ["shop-redis-1"]
    assert max(drains) <= DRAIN_PAUSE_S
    assert loss <= LOSS_PAUSE_S


def test_lone_primary__cannot_be_evicted_and_its_loss_needs_a_forced_promotion(kubectl, namespace):
    cluster = Cluster(kubectl, "lone", namespace)
    cluster.apply(small_spec(image=NODE_IMAGE))
    cluster.wait_settled()
    wait_replicated(cluster, primary="redis-1")
    assert cluster.condition("Spread") == "True"
    assert cluster.api("PUT", "/v1/cache/old", b"1", role="cache").status // 100 == 2
    first, second = (machine_of(cluster, f"lone-redis-{at}") for at in (1, 2))
    selector = "dss.io/cluster=lone,app.kubernetes.io/component=redis"
    drain(kubectl, second, selector)
    wait_until("the status", lambda: "runs alone" in cluster.condition("Degraded", "message"))
    refused = kubectl.run(
        "drain", first, f"--pod-selector={selector}", "--delete-emptydir-data", "--timeout=3s"
    )
    assert "disruption budget" in refused.stderr
    kubectl("-n", namespace, "delete", "--wait=false", "pvc/data-lone-redis-1", "pod/lone-redis-1")
    wait_until("the outage", lambda: cluster.condition("Ready") == "False")
    kubectl("uncordon", first, second)
    command = f"kubectl dss -n {namespace} -c lone promote redis-2 --force"
    wait_until("the advice", lambda: command in cluster.condition("Ready", "message"), 180)
    log(cluster.condition("Ready", "message"))
    assert promote(cluster, "redis-2") != 0
    assert promote(cluster, "redis-2", "--force") == 0
    wait_until("a standby", lambda: cluster.status()["redis"].get("state") == "replicated")
    wait_until("the report", lambda: cluster.condition("Degraded", "reason") == "StoreDataLost")
    assert cluster.api("GET", "/v1/cache/old", role="cache").body == b"1"
    cluster.close()
