"""The operator repairs drift, and makes no API writes when there is none."""

import base64
import json
import time
from typing import Any

import pytest
from e2e_dss import NAMESPACE, Cluster, Ledger, Traffic, retry_until_ok
from e2e_faults import WRITES, AuditLog
from e2e_kubectl import Kubectl, Object, assert_holds, log, pod_ready
from e2e_objects import KINDS, managed_fields
from e2e_operator import TICK_S, USER

from helpers.waiting import wait_until
from tools.cluster.http import HttpResponse

pytestmark = pytest.mark.kube

REPAIR_TIMEOUT_S = 180.0
"""The timeout for repairing drift. The actual time, about one reconcile interval, is logged."""
GAP_S = 60.0
"""The longest tolerated write outage while a leader and other members are being replaced."""


def edited(obj: Object) -> Object:
    """Return a merge patch that changes fields that the operator manages."""
    kind, name = obj["kind"], obj["metadata"]["name"]
    label = {"metadata": {"labels": {"app.kubernetes.io/component": "edited"}}}
    changes: dict[str, Any] = {
        "StatefulSet": {"spec": {"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}}},
        "NetworkPolicy": {"spec": {"ingress": []}},
        "ServiceAccount": {"automountServiceAccountToken": True},
    }
    if kind == "Service":
        ports = [port | {"targetPort": 1} for port in obj["spec"]["ports"]]
        return label | {"spec": {"ports": ports}}
    if kind == "PodDisruptionBudget":
        [bound] = obj["spec"].keys() & {"minAvailable", "maxUnavailable"}
        return label | {"spec": {bound: 3}}
    if kind == "Ingress":
        rules = [rule | {"host": "edited.test"} for rule in obj["spec"]["rules"]]
        return label | {"spec": {"rules": rules}}
    if kind == "ConfigMap":
        return label | {"data": {next(iter(obj["data"])): "edited", "added": "by hand"}}
    if kind == "Secret":
        wrong = base64.b64encode(b"edited").decode()
        # tokens.json is derived from another Secret. The other Secrets' values belong to the user.
        derived = {"tokens.json": wrong} if name.endswith("-auth") else {}
        return label | {"data": derived | {"added": wrong}}
    changed: Object = label | changes[kind]
    return changed


def wait_restored(
    cluster: Cluster, expected: dict[tuple[str, str], Object], description: str
) -> None:
    """Wait until the operator has restored all `expected` objects, and log how long that took."""
    began, missing = time.monotonic(), dict(expected)
    while missing:
        now = cluster.owned(KINDS)
        for key, before in list(missing.items()):
            if key in now and managed_fields(now[key]) == managed_fields(before):
                del missing[key]
        took = time.monotonic() - began
        if missing and took > REPAIR_TIMEOUT_S:
            key, before = next(iter(missing.items()))
            found = managed_fields(now[key]) if key in now else None
            raise AssertionError(
                f"{description}: not back after {took:.0f} s: {sorted(missing)}; the first was "
                f"{json.dumps(managed_fields(before))} and is {json.dumps(found)}"
            )
        time.sleep(0.3)
    log(f"{description}: {len(expected)} objects back after {time.monotonic() - began:.1f} s")


def versions(cluster: Cluster) -> dict[tuple[str, str], str]:
    found = {key: obj["metadata"]["resourceVersion"] for key, obj in cluster.owned(KINDS).items()}
    return found | {("DSSCluster", "demo"): cluster.resource()["metadata"]["resourceVersion"]}


def test_unchanged_cluster__two_ticks_write_nothing_and_repeat_no_event(
    demo: Cluster, audit: AuditLog
) -> None:
    def reported() -> list[tuple[str, int | None]]:
        return [(event["reason"], event.get("count")) for event in demo.events()]

    for attempt in range(1, 6):  # on a busy machine, a slow node can change the status
        demo.wait_settled()
        audit = audit.settle()
        before = versions(demo), reported()
        time.sleep(2 * TICK_S + 5)
        after = versions(demo), reported()
        calls = [call for call in audit.since(USER) if call.namespace == NAMESPACE]
        assert [call for call in calls if call.verb == "list"], "the operator did not reconcile"
        writes = [call.summary for call in calls if call.verb in WRITES]
        if not writes and after == before:
            break
        log(f"not quiet, attempt {attempt}: {writes}")
    assert writes == []
    assert after == before
    log(f"two quiet ticks: {len(calls)} API calls, no write")


def test_each_object_edited__is_restored(demo: Cluster) -> None:
    expected = demo.owned(KINDS)
    for (kind, name), obj in expected.items():
        demo.kubectl.patch(NAMESPACE, kind.lower(), name, edited(obj))
    wait_restored(demo, expected, "edited")
    demo.wait_settled()


def test_each_object_deleted__is_recreated(demo: Cluster) -> None:
    expected = demo.owned(KINDS)
    pods = {name: pod["metadata"]["uid"] for name, pod in demo.pods().items()}
    ordinary = [f"{kind.lower()}/{name}" for kind, name in expected if kind != "StatefulSet"]
    sets = [f"statefulset/{name}" for kind, name in expected if kind == "StatefulSet"]
    demo.kubectl("-n", NAMESPACE, "delete", "--wait=false", *ordinary)
    # The recreated StatefulSet adopts the orphaned pods, so none of them restarts.
    demo.kubectl("-n", NAMESPACE, "delete", "--cascade=orphan", *sets)
    wait_restored(demo, expected, "deleted")
    demo.wait_settled()
    assert {name: pod["metadata"]["uid"] for name, pod in demo.pods().items()} == pods


def test_statefulset_deleted_with_its_pods__locks_are_recovered_from_the_volumes(
    demo: Cluster,
) -> None:
    ledger = Ledger(demo, "e2e-sets")
    ledger.write(locks=5, messages=20)
    before = demo.pods("lock")
    demo.kubectl("-n", NAMESPACE, "delete", "statefulset", "demo-lock", "--wait=true")

    def all_new() -> bool:
        now = demo.pods("lock")
        return now.keys() == before.keys() and all(
            pod_ready(pod) and pod["metadata"]["uid"] != before[name]["metadata"]["uid"]
            for name, pod in now.items()
        )

    wait_until("three new lock nodes are ready", all_new)
    demo.wait_settled()
    ledger.check()


def test_leader_and_others_lose_pods_and_disks__members_are_replaced_and_nothing_is_lost(
    demo: Cluster,
) -> None:
    ledger = Ledger(demo, "e2e-pods")
    ledger.write(locks=10, messages=50)
    leader, queue = demo.leader(), "demo-queue-1"
    with Traffic(ledger) as traffic:
        began = time.monotonic()
        demo.kubectl("-n", NAMESPACE, "delete", "--wait=false", f"pvc/data-{leader}",
                     f"pvc/data-{queue}", f"pod/{leader}", f"pod/{queue}",
                     "pod/demo-cache-1")  # fmt: skip
        wait_until("the leader's pod is gone or new", lambda: leader not in _ready(demo, "lock"))
        demo.wait_settled()
        log(f"all members are back after {time.monotonic() - began:.0f} s; {traffic.summary}")
    reported = " ".join(e["message"] for e in demo.events() if e["reason"] == "Readmission")
    for pod, groups in ((leader, 2), (queue, 32)):  # the number of Raft groups of each role
        wait_until(f"{pod} votes in all", lambda p=pod, n=groups: _votes(demo, p) == n)  # type: ignore[misc]
        assert pod.removeprefix("demo-") in reported
    ledger.check()
    assert traffic.longest_gap_s["lock"] < GAP_S
    assert traffic.longest_gap_s["queue"] < GAP_S


def test_paused__drift_stays_until_it_is_resumed(demo: Cluster) -> None:
    def budget() -> Object | None:
        return demo.kubectl.find("-n", NAMESPACE, "pdb", "demo-cache")

    demo.patch({"paused": True})
    wait_until(
        "the operator has seen it", lambda: demo.condition("Progressing", "reason") == "Paused"
    )
    demo.kubectl("-n", NAMESPACE, "delete", "pdb", "demo-cache")
    demo.annotate(**{"dss.io/test-poke": "1"})  # deleting the budget triggers no reconcile
    assert_holds("the budget stays away", lambda: budget() is None, 8)
    demo.annotate(**{"dss.io/test-poke": None})
    demo.patch({"paused": False})
    wait_until("the budget is back", budget)
    demo.wait_settled()


def test_ingress_disabled_and_enabled__is_pruned_and_recreated(
    demo: Cluster, kubectl: Kubectl
) -> None:
    demo.patch({"ingress": {"enabled": False}})
    wait_until(
        "the Ingress is gone", lambda: kubectl.find("-n", NAMESPACE, "ingress", "demo") is None
    )
    demo.patch({"ingress": {"enabled": True}})
    wait_until("the Ingress is back", lambda: kubectl.find("-n", NAMESPACE, "ingress", "demo"))


def _ready(cluster: Cluster, role: str) -> set[str]:
    return {name for name, pod in cluster.pods(role).items() if pod_ready(pod)}


def _votes(cluster: Cluster, pod: str) -> int:
    """Count the Raft groups in which the pod's node is a voter."""

    def send() -> HttpResponse:
        token = cluster.token("admin")
        return cluster.forwards("GET", "/v1/raft/status", pod=pod, token=token)

    member = pod.removeprefix(f"{cluster.name}-")
    groups = retry_until_ok(f"{pod} responds", send).json["groups"]
    return sum(member in group["voters"] for group in groups)
