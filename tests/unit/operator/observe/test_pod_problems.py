"""The status explains why pods are missing or unready, and spec mistakes can be corrected."""

from typing import Any

import pytest

from helpers.in_process.operator.reconciler import NS, Lab
from helpers.waiting import run

Object = dict[str, Any]
QUOTA = 'pods "demo-lock-2" is forbidden: exceeded quota: few'


def _event(lab: Lab, kind: str, plural: str, name: str, reason: str, message: str) -> None:
    """Record a Warning Event, as another Kubernetes component would."""
    uid = lab.api.get(plural, name)["metadata"]["uid"]
    about = {"kind": kind, "name": name, "namespace": NS, "uid": uid}
    meta = {"name": f"{name}.{len(lab.api.events)}", "namespace": NS}
    at = lab.api.now().strftime("%Y-%m-%dT%H:%M:%SZ")
    lab.api.add("events", {"metadata": meta, "involvedObject": about, "type": "Warning",
                           "reason": reason, "message": message, "lastTimestamp": at})  # fmt: skip


def _no_pod(lab: Lab) -> None:
    """Simulate a quota that keeps the StatefulSet from creating a pod."""
    lab.api.remove("pods", "demo-lock-2")
    for pod, cause in (("demo-lock-3", "another matter"), ("demo-lock-2", QUOTA)):
        message = f"create Pod {pod} in StatefulSet demo-lock failed error: {cause}"
        _event(lab, "StatefulSet", "statefulsets", "demo-lock", "FailedCreate", message)


def _status(**status: Any) -> Any:
    def change(lab: Lab) -> None:
        lab.api.get("pods", "demo-lock-2")["status"] = {"phase": "Pending"} | status

    return change


def _container(state: Object, **more: Any) -> Any:
    return _status(containerStatuses=[{"name": "lock", "started": False, "state": state} | more])


def _no_secret(lab: Lab) -> None:
    _container({"waiting": {"reason": "ContainerCreating"}})(lab)
    _event(lab, "Pod", "pods", "demo-lock-2", "FailedMount", 'secret "mine" not found')


def _no_class(lab: Lab) -> None:
    message = "0/3 nodes are available: pod has unbound immediate PersistentVolumeClaims."
    _status(conditions=[{"type": "PodScheduled", "status": "False", "reason": "Unschedulable",
                         "message": message}])(lab)  # fmt: skip
    claim = ("PersistentVolumeClaim", "persistentvolumeclaims", "data-demo-lock-2")
    _event(lab, *claim, "ProvisioningFailed", 'storageclass "fast" not found')


_PULL = 'failed to pull "dss-node:0.1.O": not found'
CASES = [
    (_no_pod, f"FailedCreate: {QUOTA}"),
    (_no_secret, 'FailedMount: secret "mine" not found'),
    (_no_class, 'ProvisioningFailed: storageclass "fast" not found'),
    (_container({"waiting": {"reason": "ErrImagePull", "message": _PULL}}),
     f"ImagePullBackOff: {_PULL}"),
    (_container({"waiting": {"reason": "ImagePullBackOff",
                             "message": f"Back-off pulling image: ErrImagePull: {_PULL}"}}),
     f"ImagePullBackOff: {_PULL}"),
    (_container({"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 10s"}},
                lastState={"terminated": {"exitCode": 78, "reason": "Error"}}),
     "CrashLoopBackOff: container lock exited with code 78 (Error)"),
]  # fmt: skip


@pytest.mark.parametrize(("broken", "expected"), CASES)
def test_pod_missing__its_reason_is_in_the_member_status_and_the_conditions(
    broken: Any, expected: str
) -> None:
    async def scenario() -> None:
        lab = Lab()
        await lab.formed()
        broken(lab)
        await lab.reconcile()
        await lab.reconcile()
        members = {m["id"]: m["message"] for m in lab.status["lock"]["members"]}
        assert members == {"lock-1": "", "lock-2": expected, "lock-3": ""}
        assert lab.condition("Degraded") == ("True", "MembersNotReady")
        assert f"lock-2 ({expected})" in lab.message("Degraded")

    run(scenario())


def _pods_wait(lab: Lab) -> None:
    for name in lab.api.names("pods"):
        if "prometheus" not in name and "redis" not in name:
            pod = lab.api.get("pods", name)
            image = pod["spec"]["containers"][0]["image"]
            bad = {"waiting": {"reason": "ErrImagePull", "message": f"{image} not found"}}
            if image.endswith("0.1.O"):
                pod["status"] = {"phase": "Pending", "containerStatuses": [
                    {"name": "c", "started": False, "state": bad}]}  # fmt: skip


def test_mistyped_image_of_a_new_cluster__reported_and_corrected_in_place() -> None:
    async def scenario() -> None:
        lab = Lab(image="dss-node:0.1.O")
        for _ in range(6):
            lab.api.run_sets(ready=lambda pod: "redis" in pod)
            _pods_wait(lab)
            await lab.reconcile()
        assert lab.condition("Ready") == ("False", "Forming")
        assert "dss-node:0.1.O not found" in lab.message("Ready")
        assert lab.condition("Degraded") == ("True", "PodsFailing")
        assert "PodsFailing" in lab.api.reasons()
        lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(image="dss-node:0.1.0"))
        await lab.reconcile()
        lab.api.run_sets(ready=lambda pod: False)
        _pods_wait(lab)
        await lab.settle()
        images = {lab.api.get("pods", name)["spec"]["containers"][0]["image"]
                  for name in lab.api.names("pods") if "lock" in name}  # fmt: skip
        assert images == {"dss-node:0.1.0"}
        assert lab.condition("Ready") == ("True", "Serving")
        # The cluster has been ready, so a new image is now an upgrade.
        lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(image="dss-node:9"))
        await lab.reconcile()
        assert lab.condition("Progressing") == ("True", "Upgrading")

    run(scenario())


def _not_listening(lab: Lab) -> None:
    _container({"running": {}})(lab)
    _event(lab, "Pod", "pods", "demo-lock-2", "Unhealthy", "Startup probe failed: refused")


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("slow", [_not_listening, _container({"running": {}}, started=True)])
def test_new_cluster_starts_slowly__not_degraded_for_two_minutes(slow: Any) -> None:
    async def scenario() -> None:
        lab = Lab()
        for _ in range(10):
            await lab.reconcile()
            lab.api.run_sets(ready=lambda pod: "lock" not in pod)
            slow(lab)
        assert "PodsFailing" not in lab.api.reasons()
        await lab.reconcile(after_s=60)
        assert lab.condition("Degraded") == ("True", "PodsFailing")

    run(scenario())


def test_missing_storage_class__corrected_also_in_pending_pvcs() -> None:
    async def scenario() -> None:
        lab = Lab(pod={"storageClassName": "fast-ssd"})
        for _ in range(3):
            lab.api.run_sets(ready=lambda pod: False)
            await lab.reconcile()
        good = {"storageClassName": "standard"}
        lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(pod=good))
        for _ in range(3):
            await lab.reconcile()
            lab.api.run_sets(ready=lambda pod: False)
        await lab.settle()
        claims = [lab.api.get("persistentvolumeclaims", name)
                  for name in lab.api.names("persistentvolumeclaims")]  # fmt: skip
        assert len(claims) == 10
        assert {claim["spec"]["storageClassName"] for claim in claims} == {"standard"}
        assert lab.condition("Ready") == ("True", "Serving")

    run(scenario())


def test_bound_pvc__never_deleted() -> None:
    async def scenario() -> None:
        lab = Lab(pod={"storageClassName": "fast-ssd"})
        await lab.formed()
        before = {name: lab.api.get("persistentvolumeclaims", name)["metadata"]["uid"]
                  for name in lab.api.names("persistentvolumeclaims")}  # fmt: skip
        other = {"storageClassName": "standard"}
        lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(pod=other))
        await lab.settle()
        assert {name: lab.api.get("persistentvolumeclaims", name)["metadata"]["uid"]
                for name in lab.api.names("persistentvolumeclaims")} == before  # fmt: skip
        assert lab.condition("Progressing") == ("False", "NotSupported")
        assert "volume claims of demo-lock" in lab.message("Progressing")

    run(scenario())


def test_pvcs__have_no_instance_label_and_lose_that_of_a_former_release() -> None:
    instance = "app.kubernetes.io/instance"

    async def scenario() -> None:
        lab = Lab()
        await lab.formed()
        claims = lab.api.names("persistentvolumeclaims")
        assert [n for n in claims if instance in _labels(lab, n)] == []
        lab.api.edit("persistentvolumeclaims", claims[0], lambda obj: (
            obj["metadata"]["labels"].update({instance: "demo"})))  # fmt: skip
        await lab.reconcile()
        assert instance not in _labels(lab, claims[0])
        assert _labels(lab, claims[0])["dss.io/cluster"] == "demo"

    run(scenario())


def _labels(lab: Lab, claim: str) -> dict[str, str]:
    found: dict[str, str] = lab.api.get("persistentvolumeclaims", claim)["metadata"]["labels"]
    return found


@pytest.mark.parametrize("pod", ["queue-2", "redis-1"])
@pytest.mark.parametrize("state", ["state", "lastState"])
def test_pod_out_of_memory__degraded_names_the_limit_to_raise(pod: str, state: str) -> None:
    async def scenario() -> None:
        lab, role = Lab(), pod.partition("-")[0]
        await lab.formed()
        lab.api.run_sets(ready=lambda name: name != f"demo-{pod}")
        killed = {"name": role, state: {"terminated": {"reason": "OOMKilled", "exitCode": 137}}}
        lab.api.get("pods", f"demo-{pod}")["status"]["containerStatuses"] = [killed]
        await lab.reconcile()
        await lab.reconcile(20)
        assert f"raise spec.{role}.resources.limits.memory" in lab.message("Degraded")

    run(scenario())


def test_reused_pvc_has_another_storage_class__progressing_names_it() -> None:
    async def scenario() -> None:
        lab = Lab(pod={"storageClassName": "fast"})
        await lab.formed()
        assert lab.message("Progressing") == "everything is as declared"
        lab.api.get("persistentvolumeclaims", "data-demo-queue-2")["spec"]["storageClassName"] = (
            "old"
        )
        await lab.reconcile()
        assert lab.message("Progressing").endswith("earlier StorageClass: data-demo-queue-2")

    run(scenario())
