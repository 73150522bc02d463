"""Finds the pods whose environment has a Secret's previous values, and restarts their workloads.

Kubernetes reads `envFrom` and `secretKeyRef` only when a container starts.
"""

import zlib
from typing import Final

from dss_operator.clients.kube import PODS, Api, Kube
from dss_operator.state import Object, unix

CHANGED_AT: Final = "dss.io/changed-at"
"""The annotation with the time at which a DSSUser's Secret last replaced earlier values."""
CLOCK_SKEW_S: Final = 2.0


async def list_consumers(kube: Kube, namespace: str) -> list[Object]:
    """Return the unfinished pods that take environment variables from any Secret."""
    return await kube.list(PODS, namespace, convert=_consumer)


def _consumer(pod: Object) -> Object | None:
    """Return only the needed parts of a pod, because a namespace can have thousands."""
    meta, spec, status = pod["metadata"], pod["spec"], pod.get("status") or {}
    references = []
    for container in (*spec["containers"], *spec.get("initContainers", ())):
        references += [each.get("secretRef") for each in container.get("envFrom", ())]
        references += [e.get("valueFrom", {}).get("secretKeyRef") for e in container.get("env", ())]
    if not any(references) or status.get("phase") in ("Succeeded", "Failed"):
        return None
    states = (each.get("state", {}) for each in status.get("containerStatuses", ()))
    return {
        "name": meta["name"],
        "secrets": {each.get("name") for each in references if each},
        "annotations": meta.get("annotations") or {},
        "created": unix(meta["creationTimestamp"]),
        "started": [
            unix(at) for each in states if (at := each.get("running", {}).get("startedAt"))
        ],
        "workload": _workload(meta),
    }


def _workload(meta: Object) -> tuple[str, str] | None:
    """Return the kind and name of the workload that can replace a pod in a rolling update."""
    for owner in meta.get("ownerReferences") or ():
        if owner["kind"] in ("StatefulSet", "DaemonSet"):
            return owner["kind"], owner["name"]
        suffix = (meta.get("labels") or {}).get("pod-template-hash")
        if owner["kind"] == "ReplicaSet" and suffix:
            return "Deployment", owner["name"].removesuffix(f"-{suffix}")
    return None


def stamp_of(secret: Object) -> tuple[str, str]:
    """Return the annotation of the pods that were restarted for a Secret's current values."""
    meta = secret["metadata"]
    since = meta["annotations"].get(CHANGED_AT) or meta["creationTimestamp"]
    return f"dss.io/secret-{zlib.crc32(meta['name'].encode()):08x}", since


def is_outdated(pod: Object, secret: Object) -> bool:
    """Return True if a pod from `list_consumers` may have earlier values of the Secret."""
    (key, since), meta = stamp_of(secret), secret["metadata"]
    if meta["name"] not in pod["secrets"] or pod["annotations"].get(key) == since:
        return False
    if CHANGED_AT in meta["annotations"]:
        return bool(pod["created"] <= unix(since) + CLOCK_SKEW_S)
    # An older pod has waited for the first Secret, unless it runs with that of a deleted DSSUser.
    return any(at < unix(since) - CLOCK_SKEW_S for at in pod["started"])


async def restart(kube: Kube, kind: str, name: str, secret: Object) -> None:
    """Start a rolling update, as `kubectl rollout restart` does. A repetition has no effect."""
    patch = {"spec": {"template": {"metadata": {"annotations": dict([stamp_of(secret)])}}}}
    api = Api("apps/v1", kind, f"{kind.lower()}s")
    await kube.merge(api, secret["metadata"]["namespace"], name, patch)
