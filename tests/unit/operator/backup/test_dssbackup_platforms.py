"""DSSBackups with sidecars, with failing retention, and after being recreated or restored."""

import json
from itertools import count
from typing import Any

import pytest

from dss_operator.backup.adoption import LAST_SUCCESS
from dss_operator.state import timestamp
from helpers.fakes.kube_api import Killed
from helpers.in_process.operator.backups import BackupLab
from helpers.in_process.operator.reconciler import NS, Lab
from helpers.waiting import run

JOB, CRON_JOB = "b-backup-1", "b-backup"
STORED = {"exitCode": 0, "message": json.dumps({"name": "made", "bytes": 12})}
FAILED = {"exitCode": 1, "reason": "Error", "message": "no room"}
SUCCEEDED = ("Succeeded", "backed up to ns/b/made")
BOTH_KINDS = pytest.mark.parametrize("schedule", ["", "@daily"])


async def _started(lab: Lab | None = None, **spec: Any) -> BackupLab:
    """Return a DSSBackup whose Job exists."""
    if lab is None:
        lab = Lab()
        await lab.formed()
    backup = BackupLab(lab, **spec)
    await backup.reconcile()
    if spec.get("schedule"):
        backup.fire(JOB)
    else:  # the fake API has its own clock
        lab.api.get("jobs", JOB)["metadata"]["creationTimestamp"] = timestamp(lab.clock.wall())
    return backup


def _owners(backup: BackupLab, plural: str, name: str) -> list[str]:
    return [each["uid"] for each in backup.api.get(plural, name)["metadata"]["ownerReferences"]]


@pytest.mark.slow
@pytest.mark.smoke
@BOTH_KINDS
def test_sidecar_outlives_a_good_backup__succeeds_and_the_job_is_deleted(schedule: str) -> None:
    async def scenario() -> None:
        lab = Lab()
        await lab.formed()
        for point in count(1):  # the operator crashes at each API call in turn
            backup = await _started(lab, schedule=schedule)
            backup.pod(JOB, "Running", sidecar={"running": {}}, terminated=STORED)
            lab.api.forget_calls()
            lab.api.kill_at = point
            try:
                await backup.reconcile()
                break
            except Killed:
                lab.api.kill_at = 0
            backup.restart()
            assert await backup.reconcile() == SUCCEEDED, point
            assert lab.api.names("jobs") == [], point
            lab.api.remove("dssbackups", "b")
        assert (backup.status["lastSuccessfulBackup"]["job"], lab.api.names("jobs")) == (JOB, [])

    run(scenario())


@BOTH_KINDS
def test_lingering_job_reaches_its_deadline__the_success_stays(schedule: str) -> None:
    async def scenario() -> None:
        backup = await _started(schedule=schedule)
        backup.pod(JOB, "Running", sidecar={"running": {}}, terminated=STORED)
        backup.api.fault_by = lambda call: 403 if call.verb == "delete" else None
        assert await backup.reconcile() == SUCCEEDED
        backup.api.remove("pods", JOB)
        backup.end(JOB, "Failed", "DeadlineExceeded")
        backup.restart()
        assert await backup.reconcile() == SUCCEEDED
        assert "lastFailure" not in backup.status

    run(scenario())


@pytest.mark.parametrize(("phase", "code", "jobs"), [("Running", 0, [JOB]), ("Failed", 1, [])])
def test_sidecar_exits__the_job_is_deleted_only_if_it_would_retry(
    phase: str, code: int, jobs: list[str]
) -> None:
    async def scenario() -> None:
        backup = await _started()
        backup.pod(JOB, phase, sidecar={"terminated": {"exitCode": code}}, terminated=STORED)
        assert await backup.reconcile() == SUCCEEDED
        assert backup.api.names("jobs") == jobs

    run(scenario())


def test_sidecar_outlives_a_failed_attempt__the_pod_is_stopped_so_that_the_job_retries() -> None:
    async def scenario() -> None:
        backup = await _started()
        backup.pod(JOB, "Running", sidecar={"running": {}}, terminated=FAILED)
        problem = "no room (exit code 1, Error)"
        assert await backup.reconcile() == ("Stalled", problem)
        pod = backup.api.get("pods", JOB)
        assert pod["spec"] == {"activeDeadlineSeconds": 1}
        backup.api.forget_calls()
        await backup.reconcile()
        assert backup.api.writes == []
        pod["status"] |= {"phase": "Failed", "reason": "DeadlineExceeded", "message": "too long"}
        backup.end(JOB, "Failed", "BackoffLimitExceeded")
        assert await backup.reconcile() == ("Failed", f"BackoffLimitExceeded: {problem}")

    run(scenario())


def test_retention_fails__one_successful_backup_with_a_warning() -> None:
    async def scenario() -> None:
        backup = await _started(schedule="@daily")
        backup.succeed(JOB, name="first", previous_clusters=[{"name": "old", "messages": 3}])
        await backup.reconcile()
        backup.fire("next")
        backup.succeed("next", retention_error="denied")
        for _ in range(2):
            reason, message = await backup.reconcile()
        assert reason == "Succeeded"
        assert "ns/b/made; older backups were not deleted: denied; ns/b/old" in message
        assert backup.status["lastSuccessfulBackup"]["retentionError"] == "denied"
        warnings = [event["reason"] for event in backup.api.events if event["type"] == "Warning"]
        assert warnings == ["PreviousCluster", "RetentionFailed"]
        assert backup.api.has("jobs", "next")

    run(scenario())


def test_schedule_recreated_after_an_orphan_delete__adopts_the_cron_job_and_its_jobs() -> None:
    async def scenario() -> None:
        backup = await _started(schedule="@daily")
        cron_job = backup.api.get("cronjobs", CRON_JOB)["metadata"]["uid"]
        owners = [{"uid": cron_job, "controller": True}]
        backup.api.get("jobs", JOB)["metadata"]["ownerReferences"] = owners
        backup.succeed(JOB)
        backup = backup.recreated(schedule="@hourly")
        assert await backup.reconcile() == SUCCEEDED
        assert _owners(backup, "cronjobs", CRON_JOB) == [backup.metadata["uid"]]
        assert _owners(backup, "jobs", JOB) == [cron_job]
        assert backup.api.get("cronjobs", CRON_JOB)["spec"]["schedule"] == "@hourly"

    run(scenario())


def test_single_backup_recreated_while_it_runs__adopts_the_job_and_its_result() -> None:
    async def scenario() -> None:
        backup = await _started()
        backup.pod(JOB, "Running")
        backup = backup.recreated()
        assert (await backup.reconcile()).reason == "Running"
        assert _owners(backup, "jobs", JOB) == [backup.metadata["uid"]]
        backup.succeed(JOB)
        assert await backup.reconcile() == SUCCEEDED

    run(scenario())


def test_single_backup_recreated_after_it_failed__runs_again() -> None:
    async def scenario() -> None:
        backup = await _started()
        backup.fail(JOB, "no room")
        backup = backup.recreated()
        assert (await backup.reconcile()).reason == "Running"
        assert "status" not in backup.api.get("jobs", JOB)

    run(scenario())


@pytest.mark.parametrize(
    "spec", [{"to": {"claimName": "other"}}, {"to": {"claimName": "backups", "path": "other"}}]
)
def test_orphaned_job_with_another_destination__is_refused(spec: dict[str, Any]) -> None:
    async def scenario() -> None:
        backup = await _started()
        backup.succeed(JOB)
        backup = backup.recreated(**spec)
        reason, message = await backup.reconcile()
        assert (reason, f"the Job {JOB} belongs to something else" in message) == ("Refused", True)
        assert _owners(backup, "jobs", JOB) == []

    run(scenario())


@pytest.mark.parametrize(("kind", "reason"), [("DSSBackup", "Waiting"), ("Other", "Refused")])
def test_labelled_cron_job_with_an_owner__is_not_adopted(kind: str, reason: str) -> None:
    async def scenario() -> None:
        backup = await _started(schedule="@daily")
        owner = {"kind": kind, "name": "b", "uid": "other", "controller": True}
        backup.api.get("cronjobs", CRON_JOB)["metadata"]["ownerReferences"] = [owner]
        assert (await backup.reconcile()).reason == reason
        assert _owners(backup, "cronjobs", CRON_JOB) == ["other"]

    run(scenario())


@BOTH_KINDS
def test_restored_without_status_or_job__keeps_its_result_and_repeats_nothing(
    schedule: str,
) -> None:
    async def scenario() -> None:
        backup = await _started(schedule=schedule)
        backup.succeed(JOB)
        await backup.reconcile()
        result, annotations = backup.status["lastSuccessfulBackup"], backup.metadata["annotations"]
        backup.api.remove("jobs", JOB)
        backup = backup.recreated(schedule=schedule)
        backup.metadata["annotations"] = annotations
        assert await backup.reconcile() == SUCCEEDED
        assert backup.status["lastSuccessfulBackup"] == result
        assert backup.api.names("jobs") == []

    run(scenario())


@pytest.mark.parametrize("garbled", [False, True])
def test_saved_result_is_from_another_backup_or_invalid__the_backup_runs(garbled: bool) -> None:
    async def scenario() -> None:
        backup = await _started()
        backup.succeed(JOB)
        await backup.reconcile()
        saved = backup.metadata["annotations"][LAST_SUCCESS]
        backup.api.remove("dssbackups", "b", NS)
        copy = BackupLab(backup.lab, "b" if garbled else "copy")
        copy.metadata["annotations"] = {LAST_SUCCESS: saved.replace("T", "?") if garbled else saved}
        assert (await copy.reconcile()).reason == "Running"

    run(scenario())
