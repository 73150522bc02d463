"""`spec.restoreFrom` over the fake API."""

import subprocess

import pytest

from dss_operator.observe.pod_problems import describe_pod
from dss_operator.state import condition_of
from helpers.fakes.kube_api import READS, Killed, Object
from helpers.in_process.operator.backups import BackupLab
from helpers.in_process.operator.reconciler import Lab
from helpers.waiting import run

CLAIM = {"claimName": "backups", "path": "ns/b/made"}
BUCKET = {"s3": {"bucket": "bucket", "secretName": "keys"}, "path": "ns/b/made"}
TOKEN = "AWS_SESSION_TOKEN"
UNWATCHED = {"prometheus": {"enabled": False}, "grafana": {"enabled": False}}
CREATED_US = 1_767_225_600 * 10**6
"""The creation time of every object in the fake API."""


def _pod(lab: Lab, role: str) -> Object:
    return lab.api.get("statefulsets", f"demo-{role}")["spec"]["template"]["spec"]


def _restores(lab: Lab) -> bool:
    """Return True if an init container that started now would run the restore command."""
    (container,) = _pod(lab, "queue")["initContainers"]
    env = {"RESTORE_STATE": lab.api.get("configmaps", "demo-restore")["data"]["state"]}
    return bool(subprocess.check_output([*container["command"], "echo", "yes"], env=env))


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("place", [CLAIM, BUCKET])
def test_cluster_has_served__nothing_restarts_and_nothing_needs_the_backup(place: Object) -> None:
    async def scenario() -> None:
        lab = Lab(restoreFrom=place)
        await lab.reconcile()
        assert _restores(lab)
        assert lab.api.has("statefulsets", "demo-restore") == (place is CLAIM)
        assert "initContainers" not in _pod(lab, "cache")
        before = _pod(lab, "lock")
        await lab.settle()
        assert lab.condition("Degraded") == ("False", "AsDeclared")
        assert not _restores(lab)
        assert _pod(lab, "lock") == before
        assert lab.api.evictions == []
        assert "Repaired" not in lab.api.reasons()
        assert "'backups'" not in str(lab.state())
        for variable in before["initContainers"][0]["env"]:
            secret = variable.get("valueFrom", {}).get("secretKeyRef")
            assert secret is None or secret["optional"]

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("place", [CLAIM, BUCKET | {"s3": {"bucket": "b", "caSecretName": "ca"}}])
def test_field_is_removed__nothing_restarts_and_old_pods_keep_their_config(place: Object) -> None:
    async def scenario() -> None:
        lab = Lab(restoreFrom=place, monitoring=UNWATCHED, queue={"partitions": 8})
        lab.nodes.origin = ("made", CREATED_US + 1)
        await lab.settle()
        lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].pop("restoreFrom"))
        await lab.settle()
        assert not _pod(lab, "lock").get("initContainers")
        assert (lab.api.evictions, lab.condition("Progressing")[1]) == ([], "Settled")
        assert lab.condition("Degraded") == ("False", "AsDeclared")
        assert lab.api.get("configmaps", "demo-restore")["data"] == {"state": "done"}
        for pod in lab.api.names("pods"):
            lab.api.remove("pods", pod)
        await lab.settle()
        assert not lab.api.has("configmaps", "demo-restore")

    run(scenario())


def test_recreated_on_its_volumes_without_the_backup_pvc__gets_ready() -> None:
    async def scenario() -> None:
        lab = Lab(restoreFrom=CLAIM)
        for _ in range(6):
            await lab.reconcile()
            lab.api.run_sets(ready=lambda pod: "restore" not in pod)
            await lab.sample()
        assert lab.condition("Ready") == ("True", "Serving")
        assert not lab.api.has("statefulsets", "demo-restore")

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("origin", "condition", "expected"),
    [
        (("made", CREATED_US + 9 * 10**6), ("True", "Restored"), "from backup made at 2026-01-01"),
        (("made", CREATED_US - 10**6), ("False", "ExistingData"), "made at 2025-12-31"),
        (None, ("False", "ExistingData"), "ns/b/made was not restored"),
    ],
)
def test_outcome_of_the_restore__is_a_condition_and_an_event(
    origin: tuple[str, int] | None, condition: tuple[str, str], expected: str
) -> None:
    async def scenario() -> None:
        lab = Lab(restoreFrom=CLAIM, queue={"partitions": 8})
        await lab.reconcile()
        assert lab.condition("Restored") == ("Unknown", "Restoring")
        lab.nodes.origin = origin
        await lab.settle()
        lab.nodes.origin = ("another", 0)  # the outcome is final, for the next operator too
        lab.process()
        await lab.settle()
        assert lab.condition("Restored") == condition
        assert expected in lab.message("Restored")
        (event,) = (each for each in lab.api.events if each["reason"] == condition[1])
        assert event["type"] == ("Normal" if condition[0] == "True" else "Warning")
        # The nodes report another partition count than the spec's, which only a restore explains.
        degraded = "AsDeclared" if condition[0] == "True" else "DataMismatch"
        assert lab.condition("Degraded")[1] == degraded

    run(scenario())


def test_cache_values_are_not_stored_yet__the_cluster_is_still_restoring() -> None:
    async def scenario() -> None:
        lab = Lab(restoreFrom=CLAIM, monitoring=UNWATCHED)
        lab.nodes.origin = ("made", CREATED_US + 1)
        lab.nodes.has_partition_table = False
        await lab.settle()
        assert lab.condition("Restored") == ("Unknown", "Restoring")
        lab.nodes.has_partition_table = True
        await lab.settle()
        assert lab.condition("Restored") == ("True", "Restored")

    run(scenario())


def test_bucket_with_a_private_ca__backup_and_restore_mount_the_bundle() -> None:
    def bundle(pod: Object, container: Object) -> Object:
        (path,) = (each["value"] for each in container["env"] if each["name"] == "AWS_CA_BUNDLE")
        mounts = {f"{m['mountPath']}/ca.crt": m["name"] for m in container["volumeMounts"]}
        return next(each["secret"] for each in pod["volumes"] if each["name"] == mounts[path])

    async def scenario() -> None:
        place = {"s3": BUCKET["s3"] | {"caSecretName": "ca"}, "path": "ns/b/made"}
        lab = Lab(restoreFrom=place)
        await lab.settle()
        await BackupLab(lab, to=place).reconcile()
        job, node = lab.api.get("jobs", "b-backup-1")["spec"]["template"]["spec"], _pod(lab, "lock")
        secrets = bundle(job, job["containers"][0]), bundle(node, node["initContainers"][0])
        assert [(s["secretName"], s["optional"]) for s in secrets] == [("ca", False), ("ca", True)]

    run(scenario())


def _aws_variables(container: Object) -> Object:
    """Return each AWS variable's value or, for a key of a Secret, whether the key is optional."""
    return {
        each["name"]: each.get("value") or each["valueFrom"]["secretKeyRef"]["optional"]
        for each in container["env"]
        if each["name"].startswith("AWS_")
    }


@pytest.mark.parametrize(
    ("secret", "keys"),
    [
        ("keys", {"AWS_ACCESS_KEY_ID": False, "AWS_SECRET_ACCESS_KEY": False, TOKEN: True}),
        ("", {}),
    ],
)
def test_bucket__pods_get_the_secrets_keys_or_no_credentials(secret: str, keys: Object) -> None:
    async def scenario() -> None:
        place = BUCKET | {"s3": {"bucket": "bucket", "secretName": secret}}
        lab = Lab(restoreFrom=place)
        await lab.settle()
        await BackupLab(lab, to=place).reconcile()
        (backup,) = lab.api.get("jobs", "b-backup-1")["spec"]["template"]["spec"]["containers"]
        assert _aws_variables(backup) == keys | {"AWS_EC2_METADATA_DISABLED": "true"}
        (restore,) = _pod(lab, "queue")["initContainers"]
        assert _aws_variables(restore) == dict.fromkeys(keys, True)

    run(scenario())


def test_restored_by_an_operator_without_session_tokens__upgrade_restarts_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario() -> None:
        lab = Lab(restoreFrom=BUCKET)
        with monkeypatch.context() as earlier:
            earlier.setattr("dss.deploy.kube.restore.s3_session_token", lambda s3: [])
            await lab.settle()
        before = _pod(lab, "lock")
        lab.process()
        await lab.settle()
        assert _pod(lab, "lock") == before
        for role in ("lock", "queue"):  # as `kubectl delete --cascade=orphan` does
            del lab.api.objects["statefulsets", "ns", f"demo-{role}"]
        await lab.reconcile()
        assert _pod(lab, "lock") == before
        assert lab.api.evictions == []

    run(scenario())


def test_restore_fails__its_message_is_reported_as_the_pods_problem() -> None:
    ended = {"terminated": {"exitCode": 78, "message": "PARTITIONS: expected 4\n"}}
    waits = {"name": "restore", "state": {"waiting": {"reason": "CrashLoopBackOff"}}}
    pod = {"status": {"initContainerStatuses": [waits | {"lastState": ended}]}}
    assert describe_pod(pod)[0] == "restore failed: PARTITIONS: expected 4"


@pytest.mark.slow
def test_operator_killed_around_each_write__the_next_one_completes_the_restore() -> None:
    """A crash at a read leaves the same state as a crash after the previous write."""

    async def scenario() -> None:
        whole = Lab(restoreFrom=CLAIM, monitoring=UNWATCHED)
        await whole.settle()
        writes = [at for at, call in enumerate(whole.api.calls, 1) if call.verb not in READS]
        for point in (2 * writes[0] - 1, *(2 * at for at in writes)):
            lab = Lab(restoreFrom=CLAIM, monitoring=UNWATCHED)
            lab.api.kill_at = point
            with pytest.raises(Killed):
                await lab.settle()
            lab.api.kill_at = 0
            if lab.api.has("statefulsets", "demo-queue") and not _restores(lab):
                assert lab.condition("Ready")[0] == "True", point
            lab.process()
            await lab.settle()
            assert lab.state() == whole.state(), point
            assert not _restores(lab), point
            assert lab.api.evictions == [], point

    run(scenario())


@pytest.mark.parametrize("place", [CLAIM, BUCKET])
@pytest.mark.parametrize("required", [None, True, False])
def test_incomplete_backup__is_accepted_only_on_request(place: Object, required: bool) -> None:
    async def scenario() -> None:
        lab = Lab(restoreFrom=place | {"requireComplete": required})
        await lab.reconcile()
        (restore,) = _pod(lab, "lock")["initContainers"]
        assert (restore["args"][-1] == "--no-require-complete") == (required is False)

    run(scenario())


def test_restore_fails__the_condition_restored_shows_the_error() -> None:
    async def scenario() -> None:
        lab = Lab(restoreFrom=CLAIM, monitoring=UNWATCHED)
        await lab.reconcile()
        lab.api.run_sets(ready=lambda pod: False)
        error = "the path is a folder of backups. Append one of them: made (3 messages)"
        state = {"terminated": {"exitCode": 1, "message": error}}
        status = lab.api.get("pods", "demo-lock-1")["status"]
        status["initContainerStatuses"] = [{"name": "restore", "state": state}]
        for _ in range(2):
            await lab.reconcile(60)
        assert lab.condition("Restored") == ("Unknown", "Restoring")
        assert condition_of(lab.status, "Restored")["message"].endswith(error)

    run(scenario())
