"""DSSBackup, `spec.restoreFrom` and `kubectl dss`, on the demo cluster."""

import json
import time
from collections.abc import Iterator

import pytest
from e2e_backups import PVC, back_up, make, plugin, plugin_json, remove_backups, wait_for_backup
from e2e_dss import Cluster, Ledger, small_spec
from e2e_faults import full, require_env
from e2e_kubectl import KubectlFailed, Object, condition, log, pod_ready
from e2e_operator import NODE_IMAGE

from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

KEYS = {"AWS_ACCESS_KEY_ID": "dss-test", "AWS_SECRET_ACCESS_KEY": "dss-test-secret"}
CLAIM = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}


def restore(copy: Cluster, ledger: Ledger, place: Object, replicas: int = 1) -> None:
    """Restore a backup into `copy`. Check its messages, and that its fencing tokens are larger."""
    partitions = ledger.cluster.resource()["spec"]["queue"]["partitions"]
    queue = {"replicas": replicas, "replicationFactor": replicas, "partitions": partitions}
    counts = {"lock": {"replicas": replicas}, "queue": queue}
    source = {"restoreFrom": place, "tls": {"enabled": True}}
    copy.apply(small_spec(image=NODE_IMAGE, reclaim="Delete", **source, **counts))
    log(f"restored: from apply to Ready: {copy.wait():.1f} s")
    copy.wait("Restored")
    assert place["path"].rpartition("/")[2] in copy.condition("Restored", "message")
    kept = Ledger(copy, "kept", sent=set(ledger.sent))
    kept.queue = ledger.queue
    kept.check()
    later = Ledger(copy, "later")
    later.write(1, 0)
    assert min(later.locks.values()) > max(ledger.locks.values())


@pytest.fixture
def ledger(demo: Cluster) -> Iterator[Ledger]:
    """Write test data to the demo cluster, and create a PVC for its backups."""
    demo.wait_settled()
    make(demo, "PersistentVolumeClaim", "backups", spec=CLAIM)
    found = Ledger(demo, "backup")
    found.write(2, 20)
    yield found
    remove_backups(demo)


@pytest.fixture
def copy(demo: Cluster, ledger: Ledger) -> Iterator[Cluster]:
    found = Cluster(demo.kubectl, "copy", demo.namespace)
    yield found
    found.delete()
    wait_until("the copy is gone", lambda: not found.owned("pods,pvc"))


def test_plugin__inspects_the_cluster_and_transfers_leadership(demo: Cluster) -> None:
    demo.wait_settled()
    assert plugin_json(demo, "status")["name"] == demo.name
    assert {"lock-1", "queue-1", "cache-1"} <= {
        row["member"] for row in plugin_json(demo, "members")
    }
    assert plugin(demo, "tokens", "client").stdout.strip() == demo.secret("tokens")["client"]
    lines = plugin(demo, "logs", "queue", "--tail=1").stdout.splitlines()
    assert {line.split("/")[1] for line in lines} == set(demo.pods("queue"))

    def handed_over() -> bool:
        leader = plugin_json(demo, "status", "--live")["leader"]
        rows = plugin_json(demo, "hand-over", leader) if leader else []
        return bool(rows) and all(row["leader"] != leader for row in rows)

    wait_until("another lock node leads", handed_over)


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"to": {}}, "expected either claimName or s3.bucket"),
        ({"to": PVC | {"s3": {"secretName": "s"}}}, "expected a bucket with secretName"),
        ({"to": PVC, "schedule": "nightly"}, "expected five fields"),
    ],
)
def test_invalid_backup__is_refused(demo: Cluster, spec: Object, message: str) -> None:
    with pytest.raises(KubectlFailed, match=message):
        back_up(demo, "refused", **spec)


def test_mistyped_pvc_corrected__backed_up_and_restored_under_another_name(
    demo: Cluster, ledger: Ledger, copy: Cluster
) -> None:
    back_up(demo, "rare", to=PVC, schedule="0 0 1 1 *", suspend=True)
    back_up(demo, "once", to={"claimName": "typo"})
    wait_for_backup(demo, "rare", "Suspended")
    wait_for_backup(demo, "once", "MissingDependency", "typo does not exist")
    began = time.monotonic()
    back_up(demo, "once", to=PVC)
    made = wait_for_backup(demo, "once", "Succeeded")["lastSuccessfulBackup"]
    log(f"backed up to a claim: {made['bytes']} bytes, {time.monotonic() - began:.1f} s")
    restore(copy, ledger, PVC | {"path": made["path"]})
    copy.wait_settled()
    wait_until("the backup's server is gone", lambda: "copy-restore-1" not in copy.pods())
    before = {pod["metadata"]["uid"] for pod in copy.pods().values()}
    copy.patch({"restoreFrom": None})
    copy.wait_settled()
    assert {pod["metadata"]["uid"] for pod in copy.pods().values()} == before


def test_schedule_lacks_its_pvc_or_keys__is_not_ready_until_they_exist_or_it_is_suspended(
    demo: Cluster, ledger: Ledger
) -> None:
    yearly, s3 = "0 0 1 1 *", {"bucket": "dss", "secretName": "half"}
    make(demo, "Secret", "half", stringData={"AWS_ACCESS_KEY_ID": "dss-test"})
    back_up(demo, "claim", to={"claimName": "late"}, schedule=yearly)
    back_up(demo, "keys", to={"s3": s3}, schedule=yearly)
    wait_for_backup(demo, "claim", "MissingDependency", "late does not exist")
    wait_for_backup(demo, "keys", "MissingDependency", "AWS_SECRET_ACCESS_KEY")
    make(demo, "PersistentVolumeClaim", "late", spec=CLAIM)
    back_up(demo, "keys", to={"s3": s3}, schedule=yearly, suspend=True)
    wait = ("wait", "--for=condition=Ready", "--timeout=120s", "dssbackup/claim", "dssbackup/keys")
    demo.kubectl("-n", demo.namespace, *wait, timeout_s=260)
    wait_for_backup(demo, "keys", "Suspended")


def test_namespace_is_deleted__the_retained_backup_is_found_and_restored(demo: Cluster) -> None:
    kubectl = demo.kubectl
    lost = Cluster(kubectl, "lost", f"{demo.namespace}-lost")
    spec = small_spec(image=NODE_IMAGE, reclaim="Delete", tls={"enabled": False})
    volume = ""

    def patch_volume(**fields: object) -> None:
        kubectl("patch", "pv", volume, "--type=merge", "-p", json.dumps({"spec": fields}))

    def retention() -> str:
        backup = kubectl.get("-n", lost.namespace, "dssbackup", "first")
        return condition(backup, "VolumeRetained", "reason")

    kubectl.delete_namespace(lost.namespace)
    kubectl.namespace(lost.namespace)
    try:
        lost.apply(spec)
        lost.wait()
        written = Ledger(lost, "lost")
        written.write(0, 20)
        make(lost, "PersistentVolumeClaim", "backups", spec=CLAIM)
        made = plugin(lost, "backup", "first", "--claim=backups")
        assert (made.returncode, "deleting the namespace" in made.stderr) == (0, True), made.stderr
        assert retention() == "DeletedWithNamespace"
        volume = kubectl.get("-n", lost.namespace, "pvc", "backups")["spec"]["volumeName"]
        patch_volume(persistentVolumeReclaimPolicy="Retain")
        wait_until("the volume is retained", lambda: retention() == "Retained", 120, every_s=2)

        lost.close()
        kubectl.delete_namespace(lost.namespace)
        kubectl.namespace(lost.namespace)
        patch_volume(claimRef={"uid": None, "resourceVersion": None})
        make(lost, "PersistentVolumeClaim", "backups", spec=CLAIM)
        listed = plugin_json(lost, "backups", "--claim=backups", f"--image={NODE_IMAGE}")
        (backup,) = listed["backups"]
        assert (backup["state"], backup["messages"]) == ("complete", 20)

        folder, _, name = backup["path"].rpartition("/")
        lost = Cluster(kubectl, "guess", lost.namespace)
        lost.apply(spec | {"restoreFrom": PVC | {"path": folder}})
        wait_until(
            "the status lists the backup",
            lambda: f"{name} (20 messages)" in lost.condition("Restored", "message"),
            400,
            every_s=2,
        )
        lost.delete()

        lost = Cluster(kubectl, "found", lost.namespace)
        lost.apply(spec | {"restoreFrom": PVC | {"path": backup["path"]}})
        lost.wait("Restored")
        lost.wait()
        kept = Ledger(lost, "kept", sent=set(written.sent))
        kept.queue = written.queue
        kept.check()
    finally:
        lost.close()
        if volume:
            patch_volume(persistentVolumeReclaimPolicy="Delete")
        kubectl.delete_namespace(lost.namespace, wait_s=0)


@full
def test_scheduled_backup_restored_then_deleted__the_cluster_restarts_and_heals(
    demo: Cluster, ledger: Ledger, copy: Cluster
) -> None:
    back_up(demo, "often", to=PVC, schedule="* * * * *", keep=1)
    first = wait_for_backup(demo, "often", "Succeeded")["lastSuccessfulBackup"]["path"].split("/")[
        -1
    ]

    def removed() -> bool:
        lines = plugin(demo, "logs", "backup").stdout.splitlines()
        return any(first in line.partition('"deleted"')[2] for line in lines)

    wait_until("the next backup has removed the first", removed, every_s=10)
    back_up(demo, "often", to=PVC, schedule="* * * * *", suspend=True)
    restore(copy, ledger, PVC | {"path": plugin_json(demo, "backup")["path"]}, replicas=3)
    remove_backups(demo)
    copy.wait_settled()
    since = Ledger(copy, "since")
    since.write(2, 10)
    copy.close()
    delete = ("-n", copy.namespace, "delete")
    copy.kubectl(*delete, "pvc", "data-copy-lock-2", "data-copy-queue-2", "--wait=false")
    pods = [*copy.pods("lock"), *copy.pods("queue")]
    copy.kubectl(*delete, "pod", *pods, timeout_s=300)
    wait_until("all pods are there", lambda: set(pods) <= set(copy.pods()))
    copy.wait_settled()
    since.check()


@pytest.fixture
def bucket(demo: Cluster, ledger: Ledger) -> Object:
    """Start SeaweedFS in a pod, and return the `s3` section of a backup spec that points to it."""
    image = require_env("E2E_S3_IMAGE", "a backup goes to S3")
    make(demo, "Secret", "keys", stringData=KEYS)
    server = (
        "weed server -dir=/tmp -ip=127.0.0.1 -ip.bind=0.0.0.0 -s3 -master.telemetry=false "
        "-master.peers=none -master.volumeSizeLimitMB=16 -volume.max=32 -volume.minFreeSpace=0"
    )
    container = {
        "name": "s3", "image": image, "imagePullPolicy": "IfNotPresent",
        "command": server.split(),
        "envFrom": [{"secretRef": {"name": "keys"}}],
        "readinessProbe": {"tcpSocket": {"port": 8_333}, "periodSeconds": 2},
        "securityContext": {
            "allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]},
            "runAsNonRoot": True, "runAsUser": 10_001, "seccompProfile": {"type": "RuntimeDefault"},
        },
    }  # fmt: skip
    # Without this, weed would read the Service's S3_PORT variable as its own setting.
    pod = {"enableServiceLinks": False, "terminationGracePeriodSeconds": 1}
    make(demo, "Pod", "s3", spec=pod | {"containers": [container]})
    make(demo, "Service", "s3", spec={"selector": {"test": "backup"}, "ports": [{"port": 8_333}]})
    at = ("-n", demo.namespace)
    wait_until("S3 is ready", lambda: pod_ready(demo.kubectl.get(*at, "pod", "s3")))
    shell = ("exec", "-i", "s3", "--", "weed", "shell", "-master=127.0.0.1:9333")
    demo.kubectl(*at, *shell, stdin="s3.bucket.create -name dss\n")
    endpoint = f"http://s3.{demo.namespace}.svc:8333"
    return {"bucket": "dss", "secretName": "keys", "endpoint": endpoint}


@full
def test_bucket__wrong_key_is_reported_and_a_backup_is_restored_in_another_namespace(
    demo: Cluster, ledger: Ledger, bucket: Object
) -> None:
    make(demo, "Secret", "wrong", stringData=KEYS | {"AWS_SECRET_ACCESS_KEY": "mistyped"})
    back_up(demo, "wrong", to={"s3": bucket | {"secretName": "wrong"}})
    began = time.monotonic()
    back_up(demo, "once", to={"s3": bucket, "path": "team"})
    made = wait_for_backup(demo, "once", "Succeeded")["lastSuccessfulBackup"]
    log(f"backed up to S3: {made['bytes']} bytes, {time.monotonic() - began:.1f} s")
    far = Cluster(demo.kubectl, "far", f"{demo.namespace}-far")
    far.kubectl.namespace(far.namespace)
    try:
        make(far, "Secret", "keys", stringData=KEYS)
        restore(far, ledger, {"s3": bucket, "path": made["path"]})
        remove_backups(far)
        far.kubectl("-n", far.namespace, "delete", "pod", "far-queue-1", timeout_s=300)
        wait_until(
            "it starts without the keys", lambda: any(map(pod_ready, far.pods("queue").values()))
        )
    finally:
        far.close()
        far.kubectl.delete_namespace(far.namespace, wait_s=0)
    failure = wait_for_backup(demo, "wrong", "Failed")["lastFailure"]["message"]
    assert "SignatureDoesNotMatch" in failure
