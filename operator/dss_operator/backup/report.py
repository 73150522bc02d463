"""Computes a DSSBackup's status from its Jobs. No I/O.

Finished Jobs are eventually deleted, so the status records the last success and the last failure.
"""

from collections.abc import Sequence
from typing import Final

from dss.deploy.backup_crd import VOLUME_RETAINED
from dss.deploy.kube.backup import Backup
from dss_operator.backup.runs import MESSAGE_CHARS_MAX, Run, incomplete_message
from dss_operator.state import Object, condition_of, timestamp, unix
from dss_operator.status.ready import State, state_of

SUCCESS: Final = "lastSuccessfulBackup"
FAILURE: Final = "lastFailure"
PREVIOUS: Final = "previousClusters"
MISSING: Final = "MissingDependency"
GOOD: Final = ("Succeeded", "Scheduled", "Suspended")
"""The condition reasons for which a DSSBackup's Ready condition is True.

A suspended DSSBackup does what its spec says. Flux would wait forever for one that is not Ready.
"""
ALARMING: Final = ("Stalled", "Failed", "Overdue", "Refused", "NoCluster", MISSING)
SUSPENDED: Final = State("Suspended", "spec.suspend is true")
VOLUME_AT_RISK: Final = ("DeletedWithNamespace", "VolumeUnreadable")
"""The reasons of the condition VolumeRetained that cause a Warning Event."""
_VOLUME_STATUSES: Final = {"Retained": "True", "DeletedWithNamespace": "False"}
_WARNINGS: Final = (
    ("cacheError", "CacheNotSaved", "the backup lacks cache values, such as revocations"),
    ("retentionError", "RetentionFailed", "older backups were not deleted"),
)
"""The status field, Event reason and summary of each problem that a successful backup can have."""


def is_finished(backup: Backup, status: Object) -> bool:
    """Return True if a one-off backup succeeded, or failed and has not been edited since."""
    if backup.spec.schedule:
        return False
    unchanged = status.get("observedGeneration") == backup.generation
    return SUCCESS in status or (unchanged and state_of(status).reason == "Failed")


def with_finished_runs(status: Object, runs: Sequence[Run]) -> Object:
    """Return a copy of a DSSBackup's status, updated with the results of newly finished Jobs."""
    status = dict(status)
    for run in runs:
        key = SUCCESS if run.state == "succeeded" else FAILURE
        if run.finished_at <= status.get(key, {}).get("at", ""):
            continue
        is_recorded = _is_recorded(run, status, SUCCESS) or _is_recorded(run, status, FAILURE)
        if is_recorded and not run.path:
            continue  # the Job ended after its backup did, and its pod is gone
        status[key] = {"at": run.finished_at, "job": run.job}
        if key == FAILURE:
            # A Job that exceeds its deadline loses its pods, so reuse the last known problem.
            previous = state_of(status)
            was_stalled = previous.reason in ("Stalled", MISSING)
            problem = run.problem or (previous.message if was_stalled else "")
            status[key]["message"] = ": ".join(filter(None, (run.end_reason, problem)))
            if run.cache_error:
                status[key]["cacheError"] = run.cache_error
        elif run.path:
            details = {
                "path": run.path,
                "bytes": run.size_bytes,
                "cacheError": run.cache_error,
                "retentionError": run.retention_error,
            }
            status[key] |= {name: value for name, value in details.items() if value}
            if status.get(FAILURE, {}).get("job") == run.job:
                del status[FAILURE]  # an earlier operator judged the Job by its conditions
            if run.previous_clusters:
                status[PREVIOUS] = run.previous_clusters
            elif not run.retention_error:  # only retention finds the previous clusters
                status.pop(PREVIOUS, None)
    return status


def _is_recorded(run: Run, status: Object, key: str) -> bool:
    """Return True if the result in `status[key]` is from this Job, not an older one of its name."""
    result = status.get(key, {})
    return result.get("job") == run.job and bool(result["at"] >= run.created_at)


def is_incomplete(status: Object) -> bool:
    """Return True if the last backup that was stored lacks cache values."""
    success, failure = status.get(SUCCESS, {}), status.get(FAILURE, {})
    is_newer = failure.get("at", "") > success.get("at", "")
    return "cacheError" in success or (is_newer and "cacheError" in failure)


def volume_condition(state: State, previous: Object, generation: int, now: float) -> Object:
    """Return the condition VolumeRetained. `previous` is the DSSBackup's current status."""
    before = condition_of(previous, VOLUME_RETAINED)
    holds = _VOLUME_STATUSES.get(state.reason, "Unknown")
    since = before["lastTransitionTime"] if before.get("status") == holds else timestamp(now)
    return {
        "type": VOLUME_RETAINED,
        "status": holds,
        **state._asdict(),
        "lastTransitionTime": since,
        "observedGeneration": generation,
    }


def warnings(status: Object) -> list[State]:
    """Return the reason and message of each warning about the last successful backup."""
    success = status.get(SUCCESS, {})
    return [
        State(reason, f"{summary}: {success[key]}")
        for key, reason, summary in _WARNINGS
        if key in success
    ]


def previous_clusters_note(status: Object) -> str:
    """Return a notice about the last backup of an earlier cluster with the same name.

    Return "" if the DSSBackup's `status` lists no such backup.
    """
    if not status.get(PREVIOUS):
        return ""
    last = status[PREVIOUS][0]
    return (
        f"{last['path']} ({last['messages']:,} messages) is the last backup of a previous cluster "
        "with this name, or of an older DSS release. Retention keeps all such backups. If data is "
        "missing, restore from that path"
    )


def due_at(backup: Backup, status: Object, created: str) -> float | None:
    """Return the Unix time at which the next scheduled backup becomes overdue.

    Return None if the DSSBackup has no schedule or is suspended.
    """
    if not backup.spec.schedule or backup.spec.suspend:
        return None
    return unix(status.get(SUCCESS, {}).get("at", created)) + 3_600 * backup.spec.max_age_hours


def choose_state(
    backup: Backup, status: Object, runs: Sequence[Run], *, overdue: bool, missing: Sequence[str]
) -> State:
    """Choose the reason and message of a DSSBackup's Ready condition.

    A scheduled backup without problems stays Ready while its next Job runs. `missing` describes the
    objects that the backup's pod needs, but cannot get.
    """
    spec, success, failure = backup.spec, status.get(SUCCESS, {}), status.get(FAILURE, {})
    message = f"backed up to {success.get('path', backup.folder)}"
    notes = (message, *(each.message for each in warnings(status)), previous_clusters_note(status))
    succeeded = State("Succeeded", "; ".join(filter(None, notes)))
    if "cacheError" in success and spec.require_complete is not False:
        # The backup was made by an older operator, or before the spec required complete ones.
        path = success.get("path", backup.folder)
        succeeded = State("Failed", incomplete_message(path, success["cacheError"]))
    if success and not spec.schedule:
        return succeeded
    if is_finished(backup, status):
        return state_of(status)
    active = [run for run in runs if not run.finished_at]
    if spec.suspend and (spec.schedule or not active):
        return SUSPENDED
    has_failed = any(run.state == "failed" and run.made_from == backup.made_from for run in runs)
    if has_failed and not spec.schedule:
        return State("Failed", failure["message"])
    if missing:
        return State(MISSING, "; ".join(missing)[:MESSAGE_CHARS_MAX])
    if problem := next((run.problem for run in active if run.problem), ""):
        return State("Stalled", problem)
    if not spec.schedule:
        return State("Running", "the backup is running")
    if failure.get("at", "") > success.get("at", ""):
        return State("Failed", failure["message"])
    if overdue:
        return State("Overdue", f"no backup for more than {spec.max_age_hours} h")
    return succeeded if success else State("Scheduled", "the first backup has not run yet")
