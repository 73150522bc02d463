"""Decides what a recreated DSSBackup inherits from its predecessor. No I/O.

`kubectl delete --cascade=orphan` leaves a DSSBackup's CronJob or Job without an owner. Tools like
Velero also restore objects without owners, with new UIDs and without their status, and they skip
completed Jobs. The last result is therefore copied to an annotation, which such tools do restore.
"""

import hashlib
from datetime import datetime
from typing import Annotated, Final

import msgspec

from dss.deploy.backup_crd import KIND
from dss.deploy.kube.backup import (
    CONTAINER,
    MADE_FROM,
    Backup,
    backup_labels,
    backup_owner,
    location,
)
from dss_operator.backup.report import SUCCESS
from dss_operator.plan.plan import DIGEST_CHARS
from dss_operator.state import Object, owner_uid
from dss_operator.status.ready import State

LAST_SUCCESS: Final = "dss.io/last-success"
"""The DSSBackup annotation with a copy of `status.lastSuccessfulBackup`."""


class _Success(msgspec.Struct, rename="camel", omit_defaults=True):
    at: Annotated[datetime, msgspec.Meta(tz=True)]
    job: str
    path: str = ""
    bytes: int = 0
    cache_error: str = ""
    retention_error: str = ""


class _Saved(msgspec.Struct):
    """The value of the `LAST_SUCCESS` annotation."""

    identity: str
    result: _Success


def is_orphan(live: Object, backup: Backup) -> bool:
    """Return True if a CronJob or Job has the DSSBackup's labels and no owner."""
    labels = live["metadata"].get("labels") or {}
    return not owner_uid(live) and backup_labels(backup).items() <= labels.items()


def is_orphaned_job(job: Object, backup: Backup) -> bool:
    """Return True if a Job has no owner, and has the DSSBackup's cluster and destination.

    The result of any other Job would name a backup that the spec does not describe.
    """
    if not is_orphan(job, backup):
        return False
    pod, to = job["spec"]["template"]["spec"], backup.spec.to
    container: Object = next((c for c in pod["containers"] if c["name"] == CONTAINER), {})
    env = {each["name"]: each.get("value", "") for each in container.get("env", ())}
    claims = [v.get("persistentVolumeClaim", {}).get("claimName") for v in pod.get("volumes", ())]
    return (
        f"//{backup.spec.cluster}-lock" in env.get("DSS_ENDPOINTS", "")
        and location(to, backup.folder) in container.get("args", ())
        and (not to.claim_name or to.claim_name in claims)
    )


def is_own_job(job: Object, backup: Backup, cron_job: Object | None) -> bool:
    """Return True if the DSSBackup made or adopted a Job, directly or through its CronJob."""
    owners = {backup.uid}
    if cron_job is not None and owner_uid(cron_job) == backup.uid:
        owners.add(cron_job["metadata"]["uid"])
    made_from: str = (job["metadata"].get("annotations") or {}).get(MADE_FROM, "")
    return owner_uid(job) in owners or made_from.startswith(f"{backup.uid}/")


def adoption_patch(live: Object, backup: Backup) -> Object:
    """Return a merge patch that makes the DSSBackup the owner, unless the object has changed."""
    meta = live["metadata"]
    owners = [*(meta.get("ownerReferences") or ()), backup_owner(backup)]
    return {"metadata": {"resourceVersion": meta["resourceVersion"], "ownerReferences": owners}}


def name_conflict(live: Object, backup: Backup) -> State:
    """Explain why a CronJob or Job whose name the DSSBackup needs cannot be adopted."""
    name = f"the {live['kind']} {live['metadata']['name']}"
    owners = live["metadata"].get("ownerReferences") or ()
    if any((each.get("kind"), each.get("name")) == (KIND, backup.name) for each in owners):
        return State("Waiting", f"{name} of a previous DSSBackup is still being deleted")
    return State(
        "Refused", f"{name} belongs to something else: delete it, or rename this DSSBackup"
    )


def saved_result(backup: Backup, status: Object) -> str:
    """Return the value for the `LAST_SUCCESS` annotation, or "" if no backup has succeeded."""
    if SUCCESS not in status:
        return ""
    saved = {"identity": _identity(backup), "result": status[SUCCESS]}
    return msgspec.json.encode(saved, order="sorted").decode()


def with_saved_result(status: Object, backup: Backup, annotation: str) -> Object:
    """Return `status`, with the result from the `LAST_SUCCESS` annotation if it has none.

    An annotation that is invalid, or was copied from a different DSSBackup, is ignored.
    """
    try:
        saved = msgspec.json.decode(annotation, type=_Saved)
    except msgspec.DecodeError:
        return status
    if saved.identity != _identity(backup):
        return status
    return {SUCCESS: msgspec.to_builtins(saved.result)} | status


def _identity(backup: Backup) -> str:
    """Return a digest of the DSSBackup's name, its cluster and its destination."""
    to = backup.spec.to
    parts = (backup.spec.cluster, to.claim_name, to.s3.endpoint, location(to, backup.folder))
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:DIGEST_CHARS]
