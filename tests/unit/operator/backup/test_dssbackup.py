"""DSSBackups against the fake API: Jobs, CronJobs and the resulting status."""

from itertools import count
from typing import Any

import pytest

from dss_operator.state import timestamp
from helpers.fakes.kube_api import Killed
from helpers.in_process.operator.backups import BackupLab
from helpers.in_process.operator.reconciler import NS, Lab
from helpers.waiting import run

FIRST, SECOND = "b-backup-1", "b-backup-2"


async def _backup(**spec: Any) -> BackupLab:
    lab = Lab()
    await lab.formed()
    return BackupLab(lab, **spec)


def test_single_backup__is_made_once_whatever_changes_later() -> None:
    async def scenario() -> None:
        backup = await _backup()
        assert (await backup.reconcile()).reason == "Running"
        backup.succeed(FIRST)
        assert await backup.reconcile(1) == ("Succeeded", "backed up to ns/b/made")
        assert backup.status["lastSuccessfulBackup"]["bytes"] == 12
        assert backup.metric("due") is None
        backup.api.remove("jobs", FIRST)
        backup.api.remove("dssclusters", "demo")
        assert (await backup.change(keep=1)).reason == "Succeeded"
        assert backup.api.names("jobs") == []

    run(scenario())


def test_cache_options__reach_the_job_and_an_accepted_incomplete_backup_is_reported() -> None:
    async def scenario() -> None:
        backup = await _backup(
            cachePrefixes=["django:", "$(DSS_TOKEN)"], include=["cache"], exclude=["results"],
            requireComplete=False,
        )  # fmt: skip
        await backup.reconcile()
        (container,) = backup.api.get("jobs", FIRST)["spec"]["template"]["spec"]["containers"]
        prefixes = ["--cache-prefix=django:", "--cache-prefix=$$(DSS_TOKEN)"]
        assert container["args"][-3:] == ["--include=cache", *prefixes]
        options = {"name": "DSS_BACKUP_OPTIONS", "value": "--exclude=results --no-require-complete"}
        assert options in container["env"]
        backup.succeed(FIRST, cache_error="no primary")
        reason, message = await backup.reconcile(1)
        assert (reason, message.endswith("revocations: no primary")) == ("Succeeded", True)
        assert backup.status["lastSuccessfulBackup"]["cacheError"] == "no primary"
        assert backup.api.reasons().count("CacheNotSaved") == backup.metric("incomplete", "") == 1

    run(scenario())


def test_results_both_included_and_excluded__is_refused() -> None:
    async def scenario() -> None:
        backup = await _backup(include=["results"], exclude=["results"])
        assert ((await backup.reconcile()).reason, backup.api.names("jobs")) == ("Refused", [])

    run(scenario())


@pytest.mark.parametrize("schedule", ["", "@daily"])
@pytest.mark.parametrize("older_image", [False, True])
def test_incomplete_backup__fails_even_after_its_pod_is_gone(
    schedule: str, older_image: bool
) -> None:
    async def scenario() -> None:
        backup = await _backup(schedule=schedule)
        await backup.reconcile()
        if schedule:
            backup.fire(FIRST)
        created = timestamp(backup.lab.clock.wall())  # The fake API has its own clock.
        backup.api.get("jobs", FIRST)["metadata"]["creationTimestamp"] = created
        if older_image:
            backup.succeed(FIRST, cache_error="no primary")
        else:
            backup.fail(FIRST, '{"name": "made", "bytes": 12, "cache_error": "no primary"}')
        _, message = await backup.reconcile()
        assert "ns/b/made is incomplete" in message
        assert message.endswith("spec.requireComplete: false. The cause: no primary")
        backup.api.remove("pods", FIRST)
        backup.restart()
        assert await backup.reconcile() == ("Failed", message)
        assert backup.condition() == ("False", "Failed")
        assert "lastSuccessfulBackup" not in backup.status
        assert backup.metric("incomplete", "") == 1
        if schedule:
            backup.fire(SECOND)
        else:
            await backup.change(keep=1)
        backup.succeed(SECOND)
        assert (await backup.reconcile()).reason == "Succeeded"
        assert backup.metric("incomplete", "") == 0

    run(scenario())


def test_incomplete_backup_that_an_older_operator_accepted__is_not_ready() -> None:
    async def scenario() -> None:
        backup = await _backup(schedule="@daily")
        await backup.reconcile()
        backup.fire("one")
        backup.succeed("one")
        await backup.reconcile()
        backup.status["lastSuccessfulBackup"]["cacheError"] = "no primary"
        assert (await backup.reconcile()).reason == "Failed"
        assert (await backup.change(requireComplete=False)).reason == "Succeeded"

    run(scenario())


@pytest.mark.parametrize("output", ['{"code": "x", "message": "no room"}', "Traceback\nno room\n"])
def test_single_backup_fails__reported_and_retried_only_after_an_edit(output: str) -> None:
    async def scenario() -> None:
        backup = await _backup()
        await backup.reconcile()
        backup.fail(FIRST, output)
        failed = ("Failed", "BackoffLimitExceeded: no room (exit code 1, Error)")
        assert await backup.reconcile() == failed
        backup.api.remove("jobs", FIRST)
        assert await backup.reconcile() == failed
        assert backup.api.reasons().count("Failed") == 1
        assert (await backup.change(to={"claimName": "larger"})).reason == "Running"
        assert backup.api.names("jobs") == [SECOND]

    run(scenario())


@pytest.mark.parametrize(("phase", "left"), [("Pending", SECOND), ("Running", FIRST)])
def test_spec_edited__pending_job_is_deleted_and_running_job_is_kept(phase: str, left: str) -> None:
    async def scenario() -> None:
        backup = await _backup()
        await backup.reconcile()
        backup.pod(FIRST, phase)
        await backup.change(to={"claimName": "other"})
        assert backup.api.names("jobs") == [left]

    run(scenario())


def test_quota_refuses_the_pod__the_reason_outlives_the_job() -> None:
    async def scenario() -> None:
        backup = await _backup(schedule="@daily")
        await backup.reconcile()
        event = {
            "metadata": {"name": "e", "namespace": NS}, "type": "Warning", "reason": "FailedCreate",
            "message": "quota", "involvedObject": backup.fire("night")["metadata"],
        }  # fmt: skip
        backup.api.add("events", event)
        assert await backup.reconcile() == ("Stalled", "FailedCreate: quota")
        backup.end("night", "Failed", "DeadlineExceeded")
        for _ in range(2):
            assert await backup.reconcile() == ("Failed", "DeadlineExceeded: FailedCreate: quota")

    run(scenario())


def test_schedule__is_overdue_fails_recovers_and_its_series_end_with_it() -> None:
    async def scenario() -> None:
        backup = await _backup(schedule="@hourly", maxAgeHours=2)
        assert (await backup.reconcile()).reason == "Scheduled"
        assert (await backup.reconcile(7_200)).reason == "Overdue"
        backup.fire("one")
        backup.fail("one", "no room")
        assert (await backup.reconcile()).reason == "Failed"
        backup.fire("two")
        backup.succeed("two")
        at = backup.lab.clock.wall()
        assert (await backup.reconcile()).reason == "Succeeded"
        backup.api.remove("jobs", "two")
        backup.lab.process()
        backup.restart()
        backup.api.forget_calls()
        await backup.reconcile()
        assert backup.api.writes == []
        assert (backup.metric("last_success"), backup.metric("due")) == (at, at + 7_200)
        assert (await backup.change(suspend=True)).reason == "Suspended"
        assert backup.metric("due") is None
        backup.api.remove("dssbackups", "b")
        await backup.reconcile()
        assert backup.metric("last_success") is None
        assert backup.api.names("cronjobs") == []

    run(scenario())


def test_cluster_deleted_and_recreated__the_schedule_is_suspended_meanwhile() -> None:
    async def scenario() -> None:
        backup = await _backup(schedule="@daily")
        await backup.reconcile()
        backup.api.remove("dssclusters", "demo")
        assert (await backup.reconcile()).reason == "NoCluster"
        assert backup.api.get("cronjobs", "b-backup")["spec"]["suspend"]
        backup.lab.make()
        await backup.lab.formed()
        assert (await backup.reconcile()).reason == "Scheduled"
        assert not backup.api.get("cronjobs", "b-backup")["spec"]["suspend"]

    run(scenario())


def test_image_that_no_node_runs__is_not_used_for_the_backup() -> None:
    async def scenario() -> None:
        backup = await _backup()
        backup.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(image="typo:1"))
        await backup.reconcile()
        (container,) = backup.api.get("jobs", FIRST)["spec"]["template"]["spec"]["containers"]
        assert container["image"].startswith("dss-node:")

    run(scenario())


def test_image_unset_and_no_node_ready__backup_uses_the_nodes_image() -> None:
    async def scenario() -> None:
        lab = Lab(image="earlier:1")
        await lab.formed()
        lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].pop("image"))
        lab.api.run_sets(ready=lambda pod: False)
        await BackupLab(lab).reconcile()
        (container,) = lab.api.get("jobs", FIRST)["spec"]["template"]["spec"]["containers"]
        assert container["image"] == "earlier:1"

    run(scenario())


def test_cron_job_or_cluster_with_another_owner__is_left_alone() -> None:
    async def scenario() -> None:
        backup = await _backup(schedule="@daily")
        backup.api.add("cronjobs", {"metadata": {"name": "b-backup", "namespace": NS}, "spec": {}})
        assert (await backup.reconcile()).reason == "Refused"
        assert backup.api.get("cronjobs", "b-backup")["spec"] == {}
        backup.api.remove("cronjobs", "b-backup")
        backup.lab.status["operator"] = "other/dss-operator"
        backup.api.forget_calls()
        await backup.reconcile()
        assert backup.api.writes == []

    run(scenario())


@pytest.mark.parametrize(
    ("plural", "code", "reason"),
    [("dssbackups", 404, ""), ("dssbackups", 403, ""), ("jobs", 403, "Refused"), ("jobs", 500, "")],
)
def test_crd_or_permission_missing__reconciled_once_it_is_added(
    plural: str, code: int, reason: str
) -> None:
    async def scenario() -> None:
        backup = await _backup()
        backup.api.fault_by = lambda call: code if call.plural == plural else None
        assert (await backup.reconcile()).reason == reason
        backup.api.fault_by = lambda call: None
        assert (await backup.reconcile()).reason == "Running"

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_operator_killed_at_each_call__one_job_and_its_result() -> None:
    async def life(backup: BackupLab) -> None:
        await backup.reconcile()
        backup.succeed(FIRST)
        await backup.reconcile()

    async def scenario() -> None:
        lab = Lab()
        await lab.formed()
        for point in count(1):
            backup = BackupLab(lab)
            lab.api.forget_calls()
            lab.api.kill_at = point
            try:
                await life(backup)
                break
            except Killed:
                lab.api.kill_at = 0
            backup.restart()
            await life(backup)
            assert backup.status["lastSuccessfulBackup"]["path"] == "ns/b/made", point
            assert lab.api.names("jobs") == [FIRST], point
            lab.api.remove("dssbackups", "b")
        assert point > 20

    run(scenario())


def test_backups_of_a_previous_cluster__are_in_the_status_with_one_warning() -> None:
    async def scenario() -> None:
        backup = await _backup(schedule="@hourly")
        await backup.reconcile()
        for job in ("one", "two"):
            backup.fire(job)
            backup.succeed(job, name=job, previous_clusters=[{"name": "old", "messages": 300}])
            assert "ns/b/old (300 messages)" in (await backup.reconcile()).message
        assert backup.status["previousClusters"] == [{"path": "ns/b/old", "messages": 300}]
        warnings = [event["reason"] for event in backup.api.events if event["type"] == "Warning"]
        assert warnings == ["PreviousCluster"]
        backup.fire("three")
        backup.succeed("three")
        await backup.reconcile()
        assert "previousClusters" not in backup.status

    run(scenario())
