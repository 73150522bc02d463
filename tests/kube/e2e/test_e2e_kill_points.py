"""If the operator is killed at any API call, its next run completes the unfinished work.

Each kill point has its own DSSCluster and namespace. A local operator process, with the permissions
of the installed one, reconciles the cluster and exits before (odd points) or after (even points) an
API call. The installed operator then takes over, and each cluster must end up equal to a reference
cluster that was not interrupted. `make e2e-kube` runs a fixed sample of the points, and `make
e2e-kube-full` runs all.
"""

import hashlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml
from e2e_dss import LABEL, UNSCHEDULABLE, Cluster, small_spec
from e2e_faults import FULL
from e2e_kubectl import ROOT, Kubectl, Object, log
from e2e_objects import KINDS, managed_fields
from e2e_operator import DEPLOYMENT, SYSTEM, Operator

from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

POINTS_MAX = 160
SAMPLE = (1, 8, 17, 30, 41, 56, 73, 90, 107, 122, 135, 150)
"""Kill points before and after reads and writes, in the first reconcile and in later ones."""
KILLED = 137
POINT_S = 180.0
NAMESPACE = "dss-e2e-kill"


def points() -> tuple[int, ...]:
    return tuple(range(1, POINTS_MAX + 1)) if FULL else SAMPLE


@pytest.fixture
def kubeconfig(kubectl: Kubectl, operator: Operator, tmp_path: Path) -> Path:
    """Write a kubeconfig that authenticates as the operator's service account."""
    token = kubectl("-n", SYSTEM, "create", "token", DEPLOYMENT, "--duration=1h").strip()
    config = yaml.safe_load(kubectl("config", "view", "--raw", "--minify", "--flatten"))
    config["users"][0]["user"] = {"token": token}
    file = tmp_path / "kubeconfig"
    file.write_text(yaml.safe_dump(config))
    return file


@pytest.fixture
def namespaces(kubectl: Kubectl, operator: Operator) -> Iterator[list[str]]:
    """Create a namespace for each kill point and, last, one for the reference cluster."""
    names = [f"{NAMESPACE}-{point}" for point in (*points(), 0)]
    delete_namespaces(kubectl)
    labels = {"dss.io/test": "e2e", "dss.io/test-kill": "true"}
    spaces = [{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name,
               "labels": labels}} for name in names]  # fmt: skip
    kubectl.apply(*spaces)
    yield names
    operator.scale(1)
    delete_namespaces(kubectl)


def delete_namespaces(kubectl: Kubectl) -> None:
    """Delete the namespaces and wait, because their removal occupies the control plane."""
    selected = ("namespaces", "-l", "dss.io/test-kill")
    kubectl("delete", *selected, "--wait=false", timeout_s=300)
    log("waiting for the namespaces to be deleted")
    wait_until("the namespaces are gone", lambda: not kubectl.items(*selected), 1_800, every_s=5)


def run_until_killed(kubectl: Kubectl, kubeconfig: Path, namespace: str, point: int) -> bool:
    """Reconcile a new cluster with an operator that exits at `point`. Return True if it did."""
    Cluster(kubectl, "k", namespace).apply(small_spec(**UNSCHEDULABLE))
    environment = {
        "PATH": os.environ["PATH"],
        "PYTHONPATH": os.pathsep.join(str(ROOT / folder) for folder in ("nodes", "operator")),
        "KUBECONFIG": str(kubeconfig),
        "WATCH_NAMESPACE": namespace,
        "POD_NAMESPACE": SYSTEM,
        "POD_ID": f"kill-{point}",
        "ALLOW_TEST_MODE": "1",
        "DSS_TEST_EXIT_AT_CALL": str(point),
        "METRICS_PORT": "0",
        "HEALTH_PORT": "0",
        "TICK_S": "2",
        "LOG_LEVEL": "WARNING",
    }
    process = subprocess.Popen(
        [sys.executable, "-m", "dss_operator"], env=environment, cwd=ROOT,
        stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        _, output = process.communicate(timeout=POINT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()
        return False
    assert process.returncode == KILLED, (
        f"point {point}: exit {process.returncode}: {output[-2000:]}"
    )
    return True


def outcome(cluster: Cluster) -> str:
    """Return the cluster's objects as comparable text, without namespace and secret values."""
    found = {}
    for (kind, name), obj in cluster.owned(KINDS).items():
        about = managed_fields(obj)
        del about["metadata"]["ownerReferences"]
        if kind == "Secret":
            about["data"] = sorted(obj["data"])
        found[f"{kind} {name}"] = about
    return json.dumps(found, sort_keys=True).replace(cluster.namespace, "NAMESPACE")


def secrets_match(cluster: Cluster) -> bool:
    """Return True if the Secrets agree: the nodes accept the tokens that clients are given."""
    data: Object = {}
    for name in ("tokens", "auth", "redis"):
        data |= cluster.secret(name)
    accepted = {row["name"]: row["sha256"] for row in json.loads(data["tokens.json"])}
    expected = {name: hashlib.sha256(data[name].encode()).hexdigest() for name in accepted}
    return len(accepted) == 3 and accepted == expected and data["password"] in data["url"]


def incompleteness(cluster: Cluster, expected: str) -> str:
    """Describe how the cluster differs from the reference, or return "" if it is complete."""
    resource = cluster.resource()
    if (resource.get("status") or {}).get("observedGeneration") != 1:
        return "no status"
    if outcome(cluster) != expected:
        return f"{len(cluster.owned(KINDS))} objects, and they differ"
    return "" if secrets_match(cluster) else "the Secrets do not match"


def test_operator_killed_at_each_api_call__the_next_run_completes_the_cluster(
    kubectl: Kubectl, operator: Operator, kubeconfig: Path, namespaces: list[str]
) -> None:
    operator.scale(0)
    *broken, undisturbed = namespaces
    began = time.monotonic()
    pairs = list(zip(broken, points(), strict=True))
    with ThreadPoolExecutor(2) as pool:
        reached = list(
            pool.map(lambda at: run_until_killed(kubectl, kubeconfig, at[0], at[1]), pairs)
        )
    left = [len(kubectl.items("-n", name, KINDS, "-l", f"{LABEL}=k")) for name in broken]
    log(
        f"killed at {sum(reached)} of {len(points())} points in {time.monotonic() - began:.0f} s; "
        f"objects left behind: {left if len(left) < 20 else f'{min(left)} to {max(left)}'}"
    )
    missed = [point for point, ok in zip(points(), reached, strict=True) if not ok]
    assert missed == [], "not reached"
    assert len(set(left)) >= 4, "the kill points must cover different stages"
    Cluster(kubectl, "k", undisturbed).apply(small_spec(**UNSCHEDULABLE))
    began = time.monotonic()
    operator.scale(1)
    reference = Cluster(kubectl, "k", undisturbed)
    wait_until("the reference cluster is created", lambda: objects_exist(reference))
    expected = wait_until("it is stable", lambda: stable(reference))
    for name in broken:
        cluster = Cluster(kubectl, "k", name)
        try:
            wait_until(f"{name} is complete", lambda c=cluster: incompleteness(c, expected) == "")  # type: ignore[misc]
        except AssertionError as error:
            differs = _difference(outcome(cluster), expected)
            raise AssertionError(
                f"{error}: {incompleteness(cluster, expected)}: {differs}"
            ) from None
    log(f"all {len(broken)} complete {time.monotonic() - began:.0f} s after the next run began")


def objects_exist(cluster: Cluster) -> bool:
    return len(cluster.owned("secret,statefulset")) >= 8


def stable(cluster: Cluster) -> str:
    first = outcome(cluster)
    time.sleep(3)
    return first if outcome(cluster) == first else ""


def _difference(found: str, expected: str) -> str:
    have, want = json.loads(found), json.loads(expected)
    return str(
        {key: (have.get(key), want.get(key)) for key in have.keys() | want.keys()
         if have.get(key) != want.get(key)}
    )[:3000]  # fmt: skip
