"""DSSBackups beside a sidecar that never exits, and after their objects lost their owner."""

import json
from collections.abc import Iterator

import pytest
from e2e_backups import PVC, back_up, make, plugin_json, remove_backups, wait_for_backup
from e2e_dss import Cluster
from e2e_kubectl import Object
from e2e_operator import NODE_IMAGE

from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

PROXY = {
    "name": "proxy",
    "image": NODE_IMAGE,
    "imagePullPolicy": "IfNotPresent",
    "command": ["sh", "-c", "trap exit TERM; sleep 9999 & wait"],
    "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
}
MESHED = {"spec": {"containers": [PROXY]}}
YEARLY = "0 0 1 1 *"


@pytest.fixture
def cluster(demo: Cluster) -> Iterator[Cluster]:
    """Return the demo cluster, with a PVC for its backups."""
    demo.wait_settled()
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    make(demo, "PersistentVolumeClaim", "backups", spec=spec)
    yield demo
    remove_backups(demo)


def get(cluster: Cluster, *words: str) -> Object:
    return cluster.kubectl.get("-n", cluster.namespace, *words)


def objects_of(cluster: Cluster, kind: str, backup: str) -> list[Object]:
    return get(cluster, kind, f"--selector=dss.io/backup={backup}")["items"]


def test_sidecar_never_exits__scheduled_and_single_backups_succeed(cluster: Cluster) -> None:
    back_up(cluster, "meshed", to=PVC, schedule="* * * * *", podTemplate=MESHED)
    first = wait_for_backup(cluster, "meshed", "Succeeded")["lastSuccessfulBackup"]

    def ran_again() -> bool:
        status = wait_for_backup(cluster, "meshed", "Succeeded")
        return status["lastSuccessfulBackup"]["job"] != first["job"]

    wait_until("the next scheduled backup has succeeded", ran_again, 300, every_s=2)
    back_up(cluster, "meshed", to=PVC, schedule="* * * * *", podTemplate=MESHED, suspend=True)
    made = plugin_json(cluster, "backup", "--like", "meshed")
    assert made["path"].startswith(f"{cluster.namespace}/{made['name']}/")
    assert get(cluster, "dssbackup", made["name"])["spec"]["podTemplate"]["spec"]["containers"]
    wait_until("the pod is gone", lambda: not objects_of(cluster, "pods", made["name"]), 120)


def test_sidecar_never_exits__failed_attempts_are_retried_and_reported(cluster: Cluster) -> None:
    # Without credentials, each attempt fails before it connects to anything.
    nowhere = {"s3": {"bucket": "none", "endpoint": "http://127.0.0.1:9"}}
    back_up(cluster, "doomed", to=nowhere, podTemplate=MESHED)
    failure = wait_for_backup(cluster, "doomed", "Failed")["lastFailure"]["message"]
    assert failure.startswith("BackoffLimitExceeded: ")
    assert "no credentials" in failure
    assert len(objects_of(cluster, "pods", "doomed")) == 3


@pytest.mark.parametrize(
    ("kind", "schedule", "reason"), [("cronjobs", YEARLY, "Scheduled"), ("jobs", "", "Succeeded")]
)
def test_recreated_after_an_orphan_delete__adopts_its_object(
    cluster: Cluster, kind: str, schedule: str, reason: str
) -> None:
    back_up(cluster, "again", to=PVC, schedule=schedule)
    result = wait_for_backup(cluster, "again", reason).get("lastSuccessfulBackup")
    (before,) = objects_of(cluster, kind, "again")
    cluster.kubectl("-n", cluster.namespace, "delete", "dssbackup", "again", "--cascade=orphan")
    back_up(cluster, "again", to=PVC, schedule=schedule)
    assert wait_for_backup(cluster, "again", reason).get("lastSuccessfulBackup") == result
    (after,) = objects_of(cluster, kind, "again")
    assert after["metadata"]["uid"] == before["metadata"]["uid"]
    (owner,) = after["metadata"]["ownerReferences"]
    assert owner["uid"] == get(cluster, "dssbackup", "again")["metadata"]["uid"]


def test_restored_without_its_status_and_job__keeps_its_result(cluster: Cluster) -> None:
    back_up(cluster, "kept", to=PVC)
    result = wait_for_backup(cluster, "kept", "Succeeded")["lastSuccessfulBackup"]

    def annotations() -> Object:
        found = get(cluster, "dssbackup", "kept")["metadata"].get("annotations", {})
        return {key: value for key, value in found.items() if key == "dss.io/last-success"}

    metadata = {"name": "kept", "annotations": wait_until("the result is saved", annotations)}
    restored = get(cluster, "dssbackup", "kept") | {"metadata": metadata, "status": {}}
    at = ("-n", cluster.namespace)
    cluster.kubectl(*at, "delete", "dssbackup", "kept")
    wait_until("the Job is gone", lambda: not objects_of(cluster, "jobs", "kept"))
    cluster.kubectl(*at, "create", "--filename=-", stdin=json.dumps(restored))
    assert wait_for_backup(cluster, "kept", "Succeeded")["lastSuccessfulBackup"] == result
    assert objects_of(cluster, "jobs", "kept") == []
