"""Derives the result of a backup Job from its status and its pods. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal

import msgspec

from dss.topology.kube.backup import FOLDER, MADE_FROM
from dss_operator.pod_problems import describe_pod
from dss_operator.state import Object, owner_uid

MESSAGE_CHARS_MAX: Final = 600


class Run(msgspec.Struct, kw_only=True):
    """The state and result of one backup Job."""

    job: str
    uid: str
    made_from: str
    state: Literal["waiting", "running", "succeeded", "failed"] = "waiting"
    finished_at: str = ""
    """When the Job finished (RFC 3339), or "" while it is active."""
    problem: str = ""
    """The problem that the Job's pods report, or ""."""
    end_reason: str = ""
    """The reason of the Job's final condition, such as BackoffLimitExceeded."""
    path: str = ""
    """The backup's path, or "" if the pod was deleted before its result was read."""
    size_bytes: int = 0
    cache_error: str = ""
    """Why the backup lacks cache values, or ""."""
    previous_clusters: list[Object] = []
    """The last backup of each earlier cluster of this name, for `status.previousClusters`."""


class _Previous(msgspec.Struct):
    name: str
    messages: int


class _Line(msgspec.Struct):
    """The last line that `dss backup --json` prints: either a result or an error."""

    name: str = ""
    bytes: int = 0
    message: str = ""
    cache_error: str | None = None
    previous_clusters: list[_Previous] = []


def run_of(job: Object, pods: Sequence[Object]) -> Run:
    """Derive a Job's state and result. Pods that belong to other Jobs are ignored."""
    meta = job["metadata"]
    notes = meta.get("annotations") or {}
    run = Run(job=meta["name"], uid=meta["uid"], made_from=notes.get(MADE_FROM, ""))
    own = [pod for pod in pods if owner_uid(pod) == run.uid]
    for pod in sorted(own, key=lambda pod: pod["metadata"]["creationTimestamp"]):
        ended, status = _ended(pod), pod.get("status") or {}
        line = _last_line(ended.get("message", ""))
        if status.get("phase") in ("Running", "Succeeded"):
            run.state = "running"
        if ended.get("exitCode") == 0 and line.name:
            run.path, run.size_bytes = f"{notes.get(FOLDER)}/{line.name}", line.bytes
            run.cache_error = line.cache_error or ""
            run.previous_clusters = [
                {"path": f"{notes.get(FOLDER)}/{last.name}", "messages": last.messages}
                for last in line.previous_clusters
            ]
        elif status.get("message"):  # the kubelet evicted the pod
            run.problem = status["message"]
        elif ended.get("reason") == "OOMKilled":
            run.problem = "OOMKilled: raise spec.resources.limits.memory of the DSSBackup"
        elif ended.get("exitCode"):
            run.problem = f"{line.message} (exit code {ended['exitCode']}, {ended.get('reason')})"
        else:
            run.problem = describe_pod(pod)[0] or run.problem
    run.problem = run.problem.strip()[:MESSAGE_CHARS_MAX]
    for condition in (job.get("status") or {}).get("conditions") or []:
        if condition["status"] == "True" and condition["type"] in ("Complete", "Failed"):
            run.state = "succeeded" if condition["type"] == "Complete" else "failed"
            run.finished_at, run.end_reason = (
                condition["lastTransitionTime"],
                condition.get("reason", ""),
            )
    return run


def _ended(pod: Object) -> Object:
    for container in (pod.get("status") or {}).get("containerStatuses") or []:
        if container["name"] == "backup":
            return (container.get("state") or {}).get("terminated") or {}
    return {}


def _last_line(text: str) -> _Line:
    line = text.strip().rpartition("\n")[2]
    try:
        return msgspec.json.decode(line, type=_Line)
    except msgspec.DecodeError:
        return _Line(message=line)
