"""The operator detects real split votes, and ends them when it is allowed and safe to do so.

The lock nodes start in a test mode without pre-vote and with equal election timeouts, so all
members campaign at the same moment, indefinitely. There are four clusters, and only one runs
at a time, because together they would starve a machine with two cores:

* `split` recovers after `POST /v1/raft/backoff`.
* `stubborn` accepts that request but ignores it, so a pod has to be evicted.
* `wedged` also ignores it, and its candidate is not ready, so the disruption budget would block an
  eviction.
* `unreachable` has a member that cannot be reached.
"""

import json
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest
from e2e_dss import Cluster, small_spec
from e2e_kubectl import Kubectl, Object, assert_holds, log, pod_ready
from e2e_operator import SYSTEM, Operator

from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

NAMESPACE = "dss-e2e-split"
PERIOD_MS = 1_500
"""The time between elections. A member delayed by over a quarter of it may end the split vote."""
WINDOW_S = 15
"""The shortest detection window that the CRD allows for PERIOD_MS."""
REMEDIATION_TIMEOUT_S = 600.0
"""The timeout for all escalation steps of a remediation, which take a few detection windows."""
LOCK = {"replicas": 3, "electionTimeoutMs": {"min": 750, "max": PERIOD_MS}}
SPLIT_ATTEMPTS = 5
"""The attempts to start a cluster in a lasting split vote. On a busy machine, a member may win."""
INITIAL_MODES = {  # name -> (test mode, initial remediation mode)
    "split": ("split-vote", "DryRun"),
    "stubborn": ("split-vote-no-backoff", "Off"),
    "wedged": ("split-vote-no-backoff", "Off"),
    "unreachable": ("split-vote", "DryRun"),
}


def spec(mode: str) -> Object:
    remediation = {"mode": mode, "windowSeconds": WINDOW_S, "cooldownSeconds": 10, "maxPerHour": 6}
    # The volumes are deleted with the cluster, so a recreated cluster bootstraps again.
    return small_spec(lock=LOCK, remediation=remediation, reclaim="Delete")


@pytest.fixture(scope="module")
def clusters(kubectl: Kubectl, operator: Operator) -> Iterator[dict[str, Cluster]]:
    """Yield the clusters by name. `only_split` creates them."""
    operator.set_env(ALLOW_TEST_MODE="1")
    kubectl.delete_namespace(NAMESPACE)
    kubectl.namespace(NAMESPACE)
    made = {name: Cluster(kubectl, name, NAMESPACE) for name in INITIAL_MODES}
    yield made
    for cluster in made.values():
        cluster.close()
    for node in kubectl.items("nodes"):
        if node["spec"].get("unschedulable"):
            kubectl("uncordon", node["metadata"]["name"])
    operator.set_env(ALLOW_TEST_MODE="")
    kubectl.delete_namespace(NAMESPACE, wait_s=0)


@pytest.fixture
def split(clusters: dict[str, Cluster]) -> Cluster:
    return only_split(clusters, "split")


@pytest.fixture
def stubborn(clusters: dict[str, Cluster]) -> Cluster:
    return only_split(clusters, "stubborn")


@pytest.fixture
def wedged(clusters: dict[str, Cluster]) -> Cluster:
    return only_split(clusters, "wedged")


@pytest.fixture
def unreachable(clusters: dict[str, Cluster]) -> Cluster:
    return only_split(clusters, "unreachable")


def variables(pod: Object) -> dict[str, str]:
    [container] = pod["spec"]["containers"]
    return {entry["name"]: entry.get("value", "") for entry in container.get("env", [])}


def rolled(cluster: Cluster) -> bool:
    pods = cluster.pods("lock").values()
    return len(pods) == 3 and all(pod_ready(p) and "TEST_MODE" in variables(p) for p in pods)


def restarts(cluster: Cluster) -> dict[str, int]:
    return {
        name: sum(s["restartCount"] for s in pod["status"].get("containerStatuses", []))
        for name, pod in cluster.pods("lock").items()
    }


def identities(cluster: Cluster) -> dict[str, str]:
    return {name: pod["metadata"]["uid"] for name, pod in cluster.pods("lock").items()}


def terms(cluster: Cluster) -> dict[int, int]:
    """Return the highest term of each Raft group among the members that are ready."""
    found: dict[int, int] = {}
    for name, pod in cluster.pods("lock").items():
        if pod_ready(pod):
            for group in cluster.forwards.raft(name)["groups"]:
                at = group["group_id"]
                found[at] = max(found.get(at, 0), group["term"])
    return found


def remediation_status(cluster: Cluster) -> dict[str, Any]:
    found: dict[str, Any] = cluster.status().get("remediation") or {}
    return found


def rows(cluster: Cluster, outcome: str = "") -> list[dict[str, Any]]:
    return [row for row in remediation_status(cluster).get("history", [])
            if not outcome or row["outcome"] == outcome]  # fmt: skip


def closed(cluster: Cluster) -> bool:
    return all("recoveredAt" in row for row in rows(cluster))


def only_split(clusters: dict[str, Cluster], name: str) -> Cluster:
    """Return the named cluster in a lasting split vote, after deleting the other clusters."""
    cluster = clusters[name]
    for other in clusters.values():
        if other is not cluster:
            other.delete()
    if cluster.pods() and split_lasts(cluster):
        return cluster
    test_mode, mode = INITIAL_MODES[name]
    for attempt in range(1, SPLIT_ATTEMPTS + 1):
        cluster.delete()
        wait_until("no pod is left", lambda: not cluster.kubectl.items("-n", NAMESPACE, "pods"))
        cluster.apply(spec(mode), **{"dss.io/test-mode": test_mode})
        wait_until(f"the lock nodes of {name} run", lambda: rolled(cluster))
        if split_lasts(cluster):
            return cluster
        log(f"attempt {attempt} for {name}: a member won an election")
    raise AssertionError(f"no split vote in {SPLIT_ATTEMPTS} attempts")


def split_lasts(cluster: Cluster) -> bool:
    """Return True if both Raft groups reach term 5 without electing a leader."""
    end = time.monotonic() + 60
    while time.monotonic() < end:
        try:
            groups = [g for p in cluster.pods("lock") for g in cluster.forwards.raft(p)["groups"]]
        except OSError:  # a port-forward has exited; the next call opens a new one
            groups = []
        if any(group["leader"] for group in groups):
            return False
        if len(groups) == 6 and min(group["term"] for group in groups) >= 5:
            return True
        time.sleep(0.5)
    return False


def actions_taken(cluster: Cluster) -> list[dict[str, Any]]:
    return [row for row in rows(cluster)
            if row["outcome"] != "dry-run" and row["action"] != "alert"]  # fmt: skip


def has_event(cluster: Cluster, fragment: str) -> bool:
    return any(fragment in event["message"] for event in cluster.events())


def stuck(cluster: Cluster) -> bool:
    return cluster.condition("ElectionStuck") == "True"


def test_test_mode_not_allowed__ignored_with_a_warning_and_a_condition(demo: Cluster) -> None:
    before = identities(demo)
    demo.annotate(**{"dss.io/test-mode": "split-vote"})
    try:
        refused = ("Degraded", "reason")
        wait_until("it is reported", lambda: demo.condition(*refused) == "TestModeRefused")
        assert "ALLOW_TEST_MODE" in demo.condition("Degraded", "message")

        def warned() -> bool:
            warnings = [e["message"] for e in demo.events() if e["type"] == "Warning"]
            return any("test-mode" in message for message in warnings)

        wait_until("a Warning Event reports it", warned)
        for pod in demo.pods().values():
            assert not {"TEST_MODE", "ALLOW_TEST_MODE"} & set(variables(pod))
    finally:
        demo.annotate(**{"dss.io/test-mode": None})
    demo.wait_settled()
    assert identities(demo) == before


def test_split_vote_in_dry_run__is_reported_and_left_alone(split: Cluster) -> None:
    pods, killed, first = identities(split), restarts(split), terms(split)
    wait_until("the operator sees it", lambda: stuck(split))
    assert split.condition("Ready") != "True"
    wait_until(
        "a dry-run backoff is recorded",
        lambda: "backoff" in {row["action"] for row in rows(split, "dry-run")},
    )
    wait_until("an Event reports it", lambda: has_event(split, "dry run"))

    def went_on() -> dict[int, int]:
        now = terms(split)
        return now if all(now[group] >= first[group] + 5 for group in first) else {}

    second = wait_until("the elections go on", went_on)
    log(f"a real split vote: terms of the groups from {first} to {second}")
    assert (identities(split), restarts(split)) == (pods, killed)
    assert remediation_status(split)["attempts"] == 0
    assert not split.status()["leader"]


@pytest.mark.smoke
def test_split_vote_in_enforce__ended_by_backoffs_without_a_restart(split: Cluster) -> None:
    pods, killed = identities(split), restarts(split)
    began = time.monotonic()
    split.patch({"remediation": {"mode": "Enforce"}})
    wait_until("the operator acted", lambda: actions_taken(split), REMEDIATION_TIMEOUT_S)
    split.wait("ElectionStuck=False", timeout_s=REMEDIATION_TIMEOUT_S)
    split.wait(timeout_s=REMEDIATION_TIMEOUT_S)
    log(f"split vote ended {time.monotonic() - began:.0f} s after the operator was allowed to act")
    wait_until("each episode is closed", lambda: closed(split))
    assert {(row["action"], row["outcome"]) for row in actions_taken(split)} == {
        ("backoff", "done")
    }
    assert remediation_status(split)["restarts"] == 0
    assert (identities(split), restarts(split)) == (pods, killed)

    def agreed() -> bool:
        """Return True if all members name the same leader for each group."""
        groups = [split.forwards.raft(pod)["groups"] for pod in pods]
        leaders = [{seen[at]["leader"] for seen in groups} for at in (0, 1)]
        return all(len(names) == 1 and None not in names for names in leaders)

    wait_until("all members follow one leader", agreed)


def test_member_unreachable__uncertain_and_no_action(
    unreachable: Cluster, kubectl: Kubectl
) -> None:
    wait_until("the operator sees it", lambda: stuck(unreachable))
    nodes = [node["metadata"]["name"] for node in kubectl.machines()]
    kubectl("cordon", *nodes)
    try:
        kubectl("-n", NAMESPACE, "delete", "pod", "unreachable-lock-3", "--wait=true")
        unreachable.patch({"remediation": {"mode": "Enforce"}})
        wait_until("Uncertain", lambda: unreachable.condition("ElectionStuck") == "Unknown")
        wait_until(
            "an alert is raised",
            lambda: has_event(unreachable, "no automatic action applies: lock-3"),
        )
        assert_holds("no action", lambda: not actions_taken(unreachable), 2 * WINDOW_S, every_s=2)
        assert not unreachable.status()["leader"], "the two others cannot win either"
    finally:
        kubectl("uncordon", *nodes)
    log("lock-3 was unreachable: Uncertain, nothing was done")
    # With all members reachable, the cluster recovers by itself or through the operator.
    unreachable.wait(timeout_s=REMEDIATION_TIMEOUT_S)


def test_split_vote_with_remediation_off__left_alone(stubborn: Cluster) -> None:
    pods, first = identities(stubborn), terms(stubborn)
    assert_holds("no action is recorded", lambda: not rows(stubborn), WINDOW_S, every_s=3)
    assert identities(stubborn) == pods
    assert all(term > first[group] for group, term in terms(stubborn).items())
    assert stubborn.condition("ElectionStuck", "reason") == "Off"


def test_backoff_has_no_effect__candidate_is_evicted_and_history_survives_an_operator_restart(
    stubborn: Cluster, operator: Operator, kubectl: Kubectl
) -> None:
    pods = identities(stubborn)
    stubborn.patch({"remediation": {"mode": "Enforce"}})
    wait_until(
        "a backoff was requested",
        lambda: actions_taken(stubborn),
        REMEDIATION_TIMEOUT_S,
        every_s=0.3,
    )
    first = wait_until(
        "its outcome", lambda: [r for r in actions_taken(stubborn) if r["outcome"] == "done"]
    )[0]
    assert first["action"] == "backoff"
    kubectl("-n", SYSTEM, "delete", "pod", operator.pod(), "--wait=false")
    log("the operator's pod was deleted between the first and the second action")
    operator.wait()
    assert first in rows(stubborn), "the history was forgotten"
    wait_until(
        "a candidate was evicted",
        lambda: remediation_status(stubborn)["restarts"] >= 1,
        REMEDIATION_TIMEOUT_S,
    )
    stubborn.wait(timeout_s=REMEDIATION_TIMEOUT_S)
    wait_until("each episode is closed", lambda: closed(stubborn), REMEDIATION_TIMEOUT_S)
    history = actions_taken(stubborn)
    episodes = [(row["groupId"], row.get("recoveredAt")) for row in history]
    for episode in set(episodes):
        actions = [row["action"] for row, of in zip(history, episodes, strict=True)
                   if of == episode]  # fmt: skip
        assert len(actions) == len(set(actions)), f"an action was repeated: {history}"
        if "restart" in actions:
            assert actions.index("backoff") < actions.index("restart")
    changed = {name for name, uid in identities(stubborn).items() if pods.get(name) != uid}
    evicted = {f"stubborn-{row['member']}" for row in history if row["action"] == "restart"}
    assert changed == evicted, "exactly the evicted pods are new"
    for pod in set(pods) - evicted:
        events = stubborn.forwards("GET", "/v1/raft/events?group_id=1", pod=pod).json["items"]
        recorded = {(f"stubborn-{e['member']}", e["by"]) for e in events if e["kind"] == "restart"}
        assert recorded == {(name, "dss-operator") for name in evicted}
    assert remediation_status(stubborn)["restarts"] == len(
        [r for r in history if r["action"] == "restart"]
    )
    log(f"history: {[(row['groupId'], row['action'], row['member']) for row in history]}")


def test_candidate_not_ready__is_deleted_because_its_budget_would_block_an_eviction(
    wedged: Cluster,
) -> None:
    pods, over = identities(wedged), threading.Event()

    def keep_unready() -> None:
        """Keep lock-3, the candidate chosen on a tie, unready. Its kubelet resets this often."""
        reason = {"type": "Ready", "status": "False", "reason": "Test"}
        body = json.dumps({"status": {"conditions": [reason]}})
        while not over.wait(0.2):
            wedged.kubectl.run("-n", NAMESPACE, "patch", "pod", "wedged-lock-3",
                               "--subresource=status", "--type=strategic", "-p", body)  # fmt: skip

    thread = threading.Thread(target=keep_unready, daemon=True)
    thread.start()
    try:
        wedged.patch({"remediation": {"mode": "Enforce"}})
        wait_until(
            "a candidate was restarted",
            lambda: remediation_status(wedged)["restarts"] >= 1,
            REMEDIATION_TIMEOUT_S,
        )
    finally:
        over.set()
        thread.join(30)
    wedged.wait(timeout_s=REMEDIATION_TIMEOUT_S)
    restart_rows = [row for row in actions_taken(wedged) if row["action"] == "restart"]
    assert {(row["member"], row["outcome"]) for row in restart_rows} == {("lock-3", "done")}
    changed = {name for name, uid in identities(wedged).items() if pods.get(name) != uid}
    assert changed == {"wedged-lock-3"}


def test_remediation__reported_in_metrics_and_events(
    clusters: dict[str, Cluster], operator: Operator
) -> None:
    metrics = operator.metrics()
    taken = metrics.by("dss_operator_remediation_decisions_total", "action")
    assert taken.get("restart", 0) >= 1, taken
    events = clusters["stubborn"].events() + clusters["split"].events()
    reported = " ".join(event["message"] for event in events)
    assert "RemediationBackoff" in {event["reason"] for event in events}
    assert "evict" in reported.lower() or "restart" in reported.lower()
