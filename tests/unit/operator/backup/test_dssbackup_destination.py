"""A DSSBackup is ready only if its pod can start, and says whether its volume is retained."""

from typing import Any

import pytest

from dss.deploy.kube.rbac import GRANTS
from dss_operator.state import condition_of
from helpers.fakes.kube_api import Object
from helpers.in_process.operator.backups import BackupLab
from helpers.in_process.operator.changes import scenario
from helpers.in_process.operator.reconciler import NS, Lab

JOB, PVCS = "b-backup-1", "persistentvolumeclaims"
MISSING = "MissingDependency"
KEYS = {"AWS_ACCESS_KEY_ID": "aWQ=", "AWS_SECRET_ACCESS_KEY": "a2V5"}
NAMESPACED = {
    (verb, grant.resource) for grant in GRANTS if grant.scope == "watched" for verb in grant.verbs
}


async def _backup(**spec: Any) -> BackupLab:
    lab = Lab()
    await lab.formed()
    return BackupLab(lab, **{"schedule": "@daily"} | spec)


def _add(backup: BackupLab, plural: str, name: str, **body: Any) -> Object:
    return backup.api.add(plural, {"metadata": {"name": name, "namespace": NS}} | body)


def _bucket(**fields: str) -> Object:
    return {"s3": {"bucket": "backups", **fields}}


def _warnings(backup: BackupLab) -> list[str]:
    return [event["reason"] for event in backup.api.events if event["type"] == "Warning"]


@pytest.mark.parametrize(("schedule", "then"), [("@daily", "Scheduled"), ("", "Running")])
@scenario
async def test_pvc_is_missing__not_ready_until_it_exists(schedule: str, then: str) -> None:
    backup = await _backup(schedule=schedule, to={"claimName": "late"})
    assert await backup.reconcile() == (MISSING, "the PersistentVolumeClaim late does not exist")
    assert (backup.condition(), _warnings(backup)) == (("False", MISSING), [MISSING])
    assert len(backup.api.names("cronjobs" if schedule else "jobs")) == 1
    backup.add_claim("late")
    assert (await backup.reconcile()).reason == then


@pytest.mark.parametrize(
    ("part", "change", "words"),
    [
        ("metadata", {"deletionTimestamp": "2026-01-01T00:00:00Z"}, "is being deleted"),
        ("status", {"phase": "Lost"}, "has lost its volume"),
    ],
)
@scenario
async def test_pvc_is_lost_after_a_success__not_ready(
    part: str, change: Object, words: str
) -> None:
    backup = await _backup()
    await backup.reconcile()
    backup.fire(JOB)
    backup.succeed(JOB)
    assert (await backup.reconcile()).reason == "Succeeded"
    backup.api.get(PVCS, "backups")[part].update(change)
    assert await backup.reconcile() == (MISSING, f"the PersistentVolumeClaim backups {words}")


@pytest.mark.parametrize(
    ("event", "reason"),
    [
        ("WaitForFirstConsumer", "Scheduled"),
        ("ProvisioningFailed", MISSING),
        ("FailedBinding", MISSING),
    ],
)
@scenario
async def test_pvc_is_pending__ready_only_if_it_waits_for_its_pod(event: str, reason: str) -> None:
    backup = await _backup(to={"claimName": "new"})
    claim = _add(backup, PVCS, "new", spec={}, status={"phase": "Pending"})
    _add(backup, "events", "e", reason=event, message="why", involvedObject=claim["metadata"])
    assert (await backup.reconcile()).reason == reason
    assert backup.condition("VolumeRetained") == ("Unknown", "NoVolume")


@scenario
async def test_secrets_or_their_keys_are_missing__each_is_named() -> None:
    backup = await _backup(to=_bucket(secretName="keys", caSecretName="ca"))
    backup.api.rights = NAMESPACED
    absent = "the Secret ca does not exist; the Secret keys does not exist"
    assert await backup.reconcile() == (MISSING, absent)
    _add(backup, "secrets", "ca", data={"tls.crt": "Y2E="})
    secret = _add(backup, "secrets", "keys", data=KEYS | {"AWS_SECRET_ACCESS_KEY": ""})
    assert (await backup.reconcile()).message.split("; ") == [
        "the Secret ca has no value for ca.crt",
        "the Secret keys has no value for AWS_SECRET_ACCESS_KEY",
    ]
    secret["data"] = KEYS
    assert (await backup.change(to=_bucket(secretName="keys"))).reason == "Scheduled"
    assert [condition["type"] for condition in backup.status["conditions"]] == ["Ready"]


@pytest.mark.parametrize(
    ("pod", "plural"),
    [
        ({"serviceAccountName": "extra"}, "serviceaccounts"),
        ({"volumes": [{"name": "v", "configMap": {"name": "extra"}}]}, "configmaps"),
        (
            {"containers": [{"name": "main", "envFrom": [{"secretRef": {"name": "extra"}}]}]},
            "secrets",
        ),
    ],
)
@scenario
async def test_pod_template_names_a_missing_object__not_ready(pod: Object, plural: str) -> None:
    backup = await _backup(podTemplate={"spec": pod})
    backup.api.rights = NAMESPACED
    reason, message = await backup.reconcile()
    assert (reason, message.endswith(" extra does not exist")) == (MISSING, True)
    _add(backup, plural, "extra")
    assert (await backup.reconcile()).reason == "Scheduled"


@pytest.mark.parametrize("source", ["role", "variable", "webhook"])
@scenario
async def test_bucket_without_a_secret__needs_other_credentials(source: str) -> None:
    backup = await _backup(to=_bucket())
    reason, message = await backup.reconcile()
    assert (reason, "secretName is not set" in message) == (MISSING, True)
    if source == "role":
        account = backup.api.get("serviceaccounts", "demo-nodes")["metadata"]
        account["annotations"] = {"eks.amazonaws.com/role-arn": "arn"}
    elif source == "variable":
        container = {"name": "main", "env": [{"name": "AWS_ROLE_ARN", "value": "arn"}]}
        await backup.change(podTemplate={"spec": {"containers": [container]}})
    else:
        backup.fire(JOB)
        backup.succeed(JOB)
    await backup.reconcile()
    assert backup.condition()[0] == "True"


@pytest.mark.parametrize("schedule", ["@daily", ""])
@pytest.mark.parametrize("spec", [{}, {"cluster": "gone"}, {"to": {"claimName": "typo"}}])
@scenario
async def test_suspended__is_ready_whatever_it_lacks(schedule: str, spec: Object) -> None:
    backup = await _backup(schedule=schedule, suspend=True, **spec)
    await backup.reconcile()
    assert (backup.condition(), backup.api.names("jobs")) == (("True", "Suspended"), [])


@scenario
async def test_schedule_is_suspended_during_a_failing_job__is_ready() -> None:
    backup = await _backup()
    await backup.reconcile()
    backup.fire(JOB)
    backup.pod(JOB, "Running", terminated={"exitCode": 1, "message": "no room"})
    assert (await backup.reconcile()).reason == "Stalled"
    await backup.change(suspend=True)
    assert backup.condition() == ("True", "Suspended")


@scenario
async def test_volume_would_be_deleted__one_warning_until_it_is_retained() -> None:
    backup = await _backup(schedule="", to={"claimName": "default"})
    backup.add_claim("default", "Delete")
    await backup.reconcile()
    backup.succeed(JOB)
    for _ in range(3):
        await backup.reconcile()
    assert backup.condition() == ("True", "Succeeded")
    assert backup.condition("VolumeRetained") == ("False", "DeletedWithNamespace")
    assert "patch pv pv-default " in condition_of(backup.status, "VolumeRetained")["message"]
    assert _warnings(backup) == ["DeletedWithNamespace"]
    volume = backup.api.get("persistentvolumes", "pv-default", "")
    volume["spec"]["persistentVolumeReclaimPolicy"] = "Retain"
    await backup.reconcile()
    assert backup.condition("VolumeRetained") == ("True", "Retained")


@scenario
async def test_operator_may_not_read_volumes__says_what_to_check_and_stays_ready() -> None:
    backup = await _backup()
    backup.api.rights = NAMESPACED
    for _ in range(2):
        await backup.reconcile()
    assert backup.condition() == ("True", "Scheduled")
    assert backup.condition("VolumeRetained") == ("Unknown", "VolumeUnreadable")
    assert "deleting the namespace" in condition_of(backup.status, "VolumeRetained")["message"]
    assert _warnings(backup) == ["VolumeUnreadable"]
