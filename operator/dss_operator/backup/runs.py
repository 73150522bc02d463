"""Derives the result of a backup Job from its status and its pods. No I/O.

The backup container decides the result. The Job's conditions are not enough, because a sidecar that
never exits keeps its pod running, and Kubernetes then neither completes nor retries the Job.
"""

from collections.abc import Sequence
from typing import Final, Literal

import msgspec

from dss.deploy.backup_spec import ACCEPT_INCOMPLETE, OPTIONS_VARIABLE
from dss.deploy.kube.backup import CONTAINER, FOLDER, MADE_FROM
from dss_operator.observe.pod_problems import describe_pod
from dss_operator.state import Object, owner_uid

MESSAGE_CHARS_MAX: Final = 600
STOP_DEADLINE_S: Final = 1
"""The `activeDeadlineSeconds` that stops a pod now, but keeps its status and logs."""


class Run(msgspec.Struct, kw_only=True):
    """The state and result of one backup Job."""

    job: str
    uid: str
    made_from: str
    created_at: str
    requires_complete: bool
    """True if the Job has failed when its backup lacks cache values."""
    state: Literal["waiting", "running", "succeeded", "failed"] = "waiting"
    finished_at: str = ""
    """When the last attempt ended or the Job failed (RFC 3339), or "" until then."""
    active: bool = True
    """True until Kubernetes marks the Job as complete or failed."""
    lingers: bool = False
    """True if the result is final, but the Job would keep running or would retry."""
    lingering_pods: list[str] = []
    """The pods whose backup container failed, but whose sidecars keep the Job from retrying."""
    problem: str = ""
    """The problem that the Job's pods report, or ""."""
    end_reason: str = ""
    """The reason of the Job's final condition, such as BackoffLimitExceeded."""
    path: str = ""
    """The backup's path, or "" if the pod was deleted before its result was read."""
    size_bytes: int = 0
    cache_error: str = ""
    """Why the backup lacks cache values, or ""."""
    retention_error: str = ""
    """Why older backups were not deleted, or ""."""
    previous_clusters: list[Object] = []
    """The last backup of each earlier cluster of this name, for `status.previousClusters`."""


class _Previous(msgspec.Struct):
    name: str
    messages: int


class _Line(msgspec.Struct):
    """The last line that `dss backup --json` prints: either a result or an error."""

    name: str = ""
    bytes: int = 0
    code: str = ""
    message: str = ""
    cache_error: str | None = None
    retention_error: str | None = None
    previous_clusters: list[_Previous] = []


def run_of(job: Object, pods: Sequence[Object]) -> Run:
    """Derive a Job's state and result. Pods that belong to other Jobs are ignored."""
    meta = job["metadata"]
    notes = meta.get("annotations") or {}
    run = Run(
        job=meta["name"], uid=meta["uid"], made_from=notes.get(MADE_FROM, ""),
        created_at=meta["creationTimestamp"], requires_complete=_requires_complete(job),
    )  # fmt: skip
    own = [pod for pod in pods if owner_uid(pod) == run.uid]
    for pod in sorted(own, key=lambda pod: pod["metadata"]["creationTimestamp"]):
        _add_attempt(run, pod, notes.get(FOLDER, ""))
    run.problem = run.problem.strip()[:MESSAGE_CHARS_MAX]
    for condition in (job.get("status") or {}).get("conditions") or []:
        if condition["status"] == "True" and condition["type"] in ("Complete", "Failed"):
            run.active, run.lingers, run.lingering_pods = False, False, []
            run.end_reason = condition.get("reason", "")
            run.finished_at = run.finished_at or condition["lastTransitionTime"]
            if run.state != "succeeded":
                run.state = "succeeded" if condition["type"] == "Complete" else "failed"
    if run.state == "succeeded" and run.cache_error and run.requires_complete:
        # An older node image exits with 0 after an incomplete backup.
        run.state, run.end_reason = "failed", ""
        run.problem = incomplete_message(run.path, run.cache_error)
    return run


def _requires_complete(job: Object) -> bool:
    return not any(
        variable["name"] == OPTIONS_VARIABLE and ACCEPT_INCOMPLETE in variable.get("value", "")
        for container in job["spec"]["template"]["spec"]["containers"]
        for variable in container.get("env", ())
    )


def incomplete_message(path: str, cause: str) -> str:
    """Explain why a backup that was stored counts as failed."""
    return (
        f"{path} is incomplete: it lacks cache values, such as results and revocations. Repair "
        f"the cache, or set spec.requireComplete: false. The cause: {cause}"
    )


def _add_attempt(run: Run, pod: Object, folder: str) -> None:
    """Update `run` with the outcome of one pod. Call this for the oldest pod first."""
    meta, status = pod["metadata"], pod.get("status") or {}
    exits = {
        container["name"]: (container.get("state") or {}).get("terminated") or {}
        for container in status.get("containerStatuses") or []
    }
    ended = exits.get(CONTAINER, {})
    line = _last_line(ended.get("message", ""))
    is_stored = bool(line.name) and not (line.cache_error and run.requires_complete)
    if ended.get("exitCode") == 0 or is_stored:
        _add_success(run, line, folder)
        # The kubelet's clock may be behind the API server's.
        run.finished_at = max(ended.get("finishedAt") or "", meta["creationTimestamp"])
        run.lingers = status.get("phase") == "Failed" or any(
            each.get("exitCode") != 0 for each in exits.values()
        )
    elif run.state != "succeeded":
        if status.get("phase") in ("Running", "Succeeded"):
            run.state = "running"
        if line.cache_error:
            run.cache_error = line.cache_error
            run.problem = incomplete_message(f"{folder}/{line.name}", line.cache_error)
        else:
            run.problem = _problem(pod, ended, line) or run.problem
        stopping = pod.get("spec", {}).get("activeDeadlineSeconds") == STOP_DEADLINE_S
        if ended and not all(exits.values()) and status.get("phase") != "Failed" and not stopping:
            run.lingering_pods.append(meta["name"])


def _add_success(run: Run, line: _Line, folder: str) -> None:
    run.state = "succeeded"
    run.path, run.size_bytes = f"{folder}/{line.name}" if line.name else "", line.bytes
    run.cache_error = line.cache_error or ""
    run.retention_error = (line.retention_error or "")[:MESSAGE_CHARS_MAX]
    run.previous_clusters = [
        {"path": f"{folder}/{last.name}", "messages": last.messages}
        for last in line.previous_clusters
    ]


def _problem(pod: Object, ended: Object, line: _Line) -> str:
    """Return why an attempt failed or cannot start, or "". `ended` is its container's exit."""
    status = pod.get("status") or {}
    # The kubelet explains an eviction. It also reports the deadline that stopped the sidecars.
    if status.get("message") and status.get("reason") != "DeadlineExceeded":
        return str(status["message"])
    if ended.get("reason") == "OOMKilled":
        return "OOMKilled: raise spec.resources.limits.memory of the DSSBackup"
    if ended:
        return f"{line.message} (exit code {ended.get('exitCode')}, {ended.get('reason')})"
    return describe_pod(pod)[0]


def _last_line(text: str) -> _Line:
    line = text.strip().rpartition("\n")[2]
    try:
        return msgspec.json.decode(line, type=_Line)
    except msgspec.DecodeError:
        return _Line(message=line)
