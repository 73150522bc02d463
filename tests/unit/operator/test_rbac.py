"""The operator's RBAC permissions are minimal: they suffice, and each of them is used."""

from typing import Any

import pytest

from dss.deploy.kube.crd_protection import OPERATOR_POLICY
from dss.deploy.kube.rbac import GRANTS
from dss_operator.plan.crd_protection import protect_crd
from helpers.in_process.operator.backups import BackupLab
from helpers.in_process.operator.reconciler import Lab
from helpers.in_process.operator.resources import resources_lab
from helpers.waiting import run

WATCHES = {("watch", "dssclusters"), ("list", "dssclusters"), ("watch", "statefulsets")}
"""The permissions that only kopf uses (see test_http.py). The operator also lists StatefulSets."""
ADMISSION = {("delete", "cronjobs")}
"""OwnerReferencesPermissionEnforcement requires this permission to change an object's owner."""
MOVES = {("create", "pods/binding"), ("list", "persistentvolumes")}
"""The permissions that only moves use. test_move_arrival.py runs them with `RIGHTS`."""
RIGHTS = {(verb, grant.resource) for grant in GRANTS for verb in grant.verbs}
OPTIONAL = {(verb, grant.resource) for grant in GRANTS if grant.optional for verb in grant.verbs}


async def _lifecycle(lab: Lab) -> None:
    """Exercise every kind of API call that a cluster can cause."""
    await lab.leadership.try_acquire_or_renew()
    await protect_crd(lab.kube, lab.leadership)
    await lab.settle()
    lab.api.remove("pods", "demo-redis-2")  # the fake StatefulSet controller never scales down
    await lab.settle()
    labels = {"labels": {"team": "a"}}
    lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(pod=labels))
    await lab.settle()
    await lab.leadership.try_acquire_or_renew()
    # Drift, including in immutable fields.
    lab.api.edit("services", "demo-lock", lambda obj: obj["spec"]["ports"][0].update(port=1))
    lab.api.edit("configmaps", "demo-peers", lambda obj: obj["data"].update(extra="x"))
    lab.api.remove("secrets", "demo-auth")
    _make_pvcs_outdated(lab)
    await lab.reconcile()
    await lab.settle()
    for image in ("dss-node:9", "dss-node:0.1.0"):
        lab.api.edit("dssclusters", "demo", lambda obj, i=image: obj["spec"].update(image=i))
        await lab.settle()
    # Parts switched off.
    redis = {"enabled": False, "externalUrl": "redis://elsewhere"}
    parts: dict[str, Any] = {
        "monitoring": {"prometheus": {"enabled": False}, "grafana": {"enabled": False}},
        "ingress": {"enabled": False}, "auth": {"enabled": False}, "redis": redis,
    }  # fmt: skip
    lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(parts))
    await lab.settle()
    await _backups(lab)
    await _unschedulable_pod(lab)
    await _split_vote(lab)
    await lab.leadership.try_acquire_or_renew()


async def _backups(lab: Lab) -> None:
    """Run a scheduled backup, and a one-off backup that is corrected and then recreated."""
    await BackupLab(lab, "nightly", schedule="@daily").reconcile()
    once = BackupLab(lab, "once")
    await once.reconcile()
    await once.change(to={"claimName": "other"})
    once.succeed("once-backup-2")
    await once.recreated(to={"claimName": "other"}).reconcile()


async def _queues_and_users() -> set[tuple[str, str]]:
    """Declare a queue, rotate a user's token, and return the permissions that were used."""
    lab = await resources_lab()
    lab.declare("dssqueues", "mail", reclaim="Delete")
    lab.declare("dssusers", "shop")
    await lab.steps()
    for kind in ("Deployment", "DaemonSet"):
        lab.start_pod(kind.lower(), "shop", kind)
    lab.rotate("shop")
    await lab.steps()
    lab.restart_with(watch_namespaces=("ns",))
    await lab.poll()
    lab.api.remove("dssqueues", "mail")
    await lab.poll()
    return lab.api.used


async def _unschedulable_pod(lab: Lab) -> None:
    lab.pin_volume("cache-1")
    lab.api.get("pods", "demo-cache-1")["status"] = lab.unschedulable_status()
    await lab.reconcile(100)
    await lab.settle()


def _make_pvcs_outdated(lab: Lab) -> None:
    """Give one PVC a former release's label, and make another pending with a different size."""
    marked = lab.api.get("persistentvolumeclaims", "data-demo-lock-1")["metadata"]
    marked["labels"]["app.kubernetes.io/instance"] = "demo"
    waiting = lab.api.get("persistentvolumeclaims", "data-demo-prometheus-1")
    waiting["metadata"]["annotations"]["dss.io/claimed"] = "9Ti of the default class"
    waiting["status"] = {"phase": "Pending"}


async def _split_vote(lab: Lab) -> None:
    """Cause two remediation restarts: one of a ready pod, and one of an unready pod."""
    for ready in (True, False):
        lab.nodes.leader, lab.nodes.candidates = None, ("lock-1", "lock-2", "lock-3")
        for _ in range(40):
            lab.nodes.term += 2
            await lab.sample()
            await lab.reconcile(0)
            if lab.nodes.posts and not ready:
                lab.api.run_sets(ready=lambda pod: not pod.startswith("demo-lock"))
                await lab.reconcile(0)
            if lab.status["remediation"]["restarts"] > (not ready):
                break
        lab.nodes.leader = "lock-1"
        lab.api.run_sets()
        await lab.sample()
        await lab.settle()
        await lab.sample(after_s=7_200)


@pytest.mark.slow
@pytest.mark.smoke
def test_full_lifecycle_with_the_granted_permissions__none_is_missing_or_unused() -> None:
    async def scenario() -> None:
        # The cluster starts as a Redis pair, which its nodes turn out not to support.
        lab = Lab(ingress={"enabled": True, "host": "dss.local"}, redis={"replicas": None})
        lab.api.rights = set(RIGHTS)
        await _lifecycle(lab)
        assert lab.condition("Ready") == ("True", "Serving")
        assert lab.condition("Degraded") == ("False", "AsDeclared")
        lab.api.used |= await _queues_and_users()
        assert lab.api.used <= RIGHTS
        assert RIGHTS - WATCHES - ADMISSION - MOVES - OPTIONAL - lab.api.used == set()

    run(scenario())


def test_crd_protection__retried_until_applied_and_skipped_without_permission() -> None:
    async def scenario() -> None:
        lab = Lab()
        await lab.leadership.try_acquire_or_renew()
        faults = iter([503] * 5)
        lab.api.fault_by = lambda call: next(faults, None)
        await protect_crd(lab.kube, lab.leadership, lab.clock.sleep)
        (policy,) = lab.api.names("validatingadmissionpolicies")
        (binding,) = lab.api.names("validatingadmissionpolicybindings")
        assert policy == binding == OPERATOR_POLICY
        lab = Lab()
        await lab.leadership.try_acquire_or_renew()
        lab.api.rights = set()
        await protect_crd(lab.kube, lab.leadership, lab.clock.sleep)
        assert lab.api.names("validatingadmissionpolicies") == []

    run(scenario())
