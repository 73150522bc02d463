"""Computes a DSSBackup's status from its Jobs. No I/O.

Finished Jobs are eventually deleted, so the status records the last success and the last failure.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from dss.deploy.kube.backup import Backup
from dss_operator.backup.runs import Run
from dss_operator.state import Object, unix
from dss_operator.status.ready import State, state_of

SUCCESS: Final = "lastSuccessfulBackup"
FAILURE: Final = "lastFailure"
PREVIOUS: Final = "previousClusters"
GOOD: Final = ("Succeeded", "Scheduled")
"""The condition reasons for which a DSSBackup's Ready condition is True."""
ALARMING: Final = ("Stalled", "Failed", "Overdue", "Refused", "NoCluster")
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
        if _is_recorded(run, status) and not run.path:
            continue  # the Job ended after its backup did, and its pod is gone
        status[key] = {"at": run.finished_at, "job": run.job}
        if key == FAILURE:
            # A Job that exceeds its deadline loses its pods, so reuse the last known problem.
            previous = state_of(status)
            problem = run.problem or (previous.message if previous.reason == "Stalled" else "")
            status[key]["message"] = ": ".join(filter(None, (run.end_reason, problem)))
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


def _is_recorded(run: Run, status: Object) -> bool:
    """Return True if the last successful backup is from this Job, not an older one of its name."""
    success = status.get(SUCCESS, {})
    return success.get("job") == run.job and bool(success["at"] >= run.created_at)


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


def choose_state(backup: Backup, status: Object, runs: Sequence[Run], *, overdue: bool) -> State:
    """Choose the reason and message of a DSSBackup's Ready condition.

    A scheduled backup without problems stays Ready while its next Job runs.
    """
    spec, success, failure = backup.spec, status.get(SUCCESS, {}), status.get(FAILURE, {})
    message = f"backed up to {success.get('path', backup.folder)}"
    notes = (message, *(each.message for each in warnings(status)), previous_clusters_note(status))
    succeeded = State("Succeeded", "; ".join(filter(None, notes)))
    if success and not spec.schedule:
        return succeeded
    if is_finished(backup, status):
        return state_of(status)
    active = [run for run in runs if not run.finished_at]
    if problem := next((run.problem for run in active if run.problem), ""):
        return State("Stalled", problem)
    if spec.suspend and not active:
        return State("Suspended", "spec.suspend is true")
    if not spec.schedule:
        if any(run.state == "failed" and run.made_from == backup.made_from for run in runs):
            return State("Failed", failure["message"])
        return State("Running", "the backup is running")
    if failure.get("at", "") > success.get("at", ""):
        return State("Failed", failure["message"])
    if overdue:
        return State("Overdue", f"no backup for more than {spec.max_age_hours} h")
    return succeeded if success else State("Scheduled", "the first backup has not run yet")
