"""Checks what a backup pod needs, and whether its volume would outlive the namespace.

The needs are read from the rendered pod, so they include those of a `podTemplate`. The operator
never contacts a bucket, so only a backup can reveal a wrong key or a missing bucket.
"""

from collections.abc import Iterator
from http import HTTPStatus
from typing import Final, NamedTuple

from dss.deploy.kube.backup import Backup
from dss_operator.clients.kube import EVENTS, PERSISTENT_VOLUMES, PVCS, SECRETS, Api, ApiError, Kube
from dss_operator.observe.pod_problems import describe_event
from dss_operator.state import Object
from dss_operator.status.ready import State

CONFIG_MAPS: Final = Api("v1", "ConfigMap", "configmaps")
SERVICE_ACCOUNTS: Final = Api("v1", "ServiceAccount", "serviceaccounts")
_BINDING_FAILURES: Final = ("ProvisioningFailed", "FailedBinding")
_CREDENTIALS: Final = frozenset({"AWS_ACCESS_KEY_ID", "AWS_ROLE_ARN"})
_RETAIN: Final = """-p '{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}'"""


class _Need(NamedTuple):
    """An object without which a pod cannot start, and the key that the object must have."""

    api: Api
    name: str
    key: str = ""


async def missing_objects(kube: Kube, namespace: str, pod: Object) -> list[str]:
    """Describe each object or key that a pod with this spec needs, but cannot get."""
    found: dict[tuple[Api, str], Object | None] = {}
    problems = []
    for api, name, key in dict.fromkeys(_needs(pod)):
        if (api, name) not in found:
            found[api, name] = await _read(kube, api, namespace, name)
        live = found[api, name]
        if live is None:
            problems.append(f"the {api.kind} {name} does not exist")
        elif key and not ((live.get("data") or {}) | (live.get("binaryData") or {})).get(key):
            problems.append(f"the {api.kind} {name} has no value for {key}")
        elif api == PVCS and (problem := await _claim_problem(kube, live)):
            problems.append(f"the {api.kind} {name} {problem}")
    return list(dict.fromkeys(problems))


def _needs(pod: Object) -> Iterator[_Need]:
    for volume in pod["volumes"]:
        if claim := volume.get("persistentVolumeClaim"):
            yield _Need(PVCS, claim["claimName"])
        for source in (volume, *volume.get("projected", {}).get("sources", ())):
            yield from _references(source, "secret", "configMap")
    for container in (*pod.get("initContainers", ()), *pod["containers"]):
        for variable in container.get("env", ()):
            yield from _references(variable.get("valueFrom", {}), "secretKeyRef", "configMapKeyRef")
        for source in container.get("envFrom", ()):
            yield from _references(source, "secretRef", "configMapRef")
    yield _Need(SERVICE_ACCOUNTS, pod["serviceAccountName"])


def _references(source: Object, secret_field: str, config_map_field: str) -> Iterator[_Need]:
    """Yield the keys of the Secret or ConfigMap that a part of a pod spec refers to."""
    for api, field in ((SECRETS, secret_field), (CONFIG_MAPS, config_map_field)):
        reference = source.get(field) or {}
        name = reference.get("secretName") or reference.get("name")
        if name and not reference.get("optional"):
            for item in reference.get("items") or [reference]:
                yield _Need(api, name, item.get("key", ""))


async def _read(kube: Kube, api: Api, namespace: str, name: str) -> Object | None:
    """Read one object with the verb that the operator has: `get` for Secrets, else `list`."""
    if api == SECRETS:
        return await kube.get(api, namespace, name)
    return next(iter(await kube.list(api, namespace, name=name)), None)


async def _claim_problem(kube: Kube, claim: Object) -> str:
    """Return why no new pod can mount a PVC, or ""."""
    meta, phase = claim["metadata"], (claim.get("status") or {}).get("phase")
    if meta.get("deletionTimestamp"):
        return "is being deleted"
    if phase == "Lost":
        return "has lost its volume"
    if phase == "Bound":
        return ""
    # A PVC may be pending only because it waits for its first pod. Its Events tell the difference.
    fields = f"involvedObject.uid={meta['uid']}"
    for event in await kube.list(EVENTS, meta["namespace"], fields=fields):
        if event.get("reason") in _BINDING_FAILURES:
            return f"gets no volume: {describe_event(event)}"
    return ""


async def missing_credentials(kube: Kube, backup: Backup, pod: Object) -> list[str]:
    """Describe the problem if a backup to S3 has neither access keys nor an IAM role."""
    container, account = pod["containers"][0], pod["serviceAccountName"]
    variables = {variable["name"] for variable in container["env"]}
    if not backup.spec.to.s3.bucket or variables & _CREDENTIALS or container.get("envFrom"):
        return []
    live = await _read(kube, SERVICE_ACCOUNTS, backup.namespace, account) or {}
    if any(key.endswith("/role-arn") for key in live.get("metadata", {}).get("annotations") or ()):
        return []
    return [f"spec.to.s3.secretName is not set, and the ServiceAccount {account} has no IAM role"]


async def volume_state(kube: Kube, namespace: str, claim_name: str) -> State:
    """Return the reason and message of the condition VolumeRetained."""
    claim = await _read(kube, PVCS, namespace, claim_name)
    name = claim["spec"].get("volumeName") if claim else None
    risk = "deleting the namespace or the PVC also deletes the backups"
    try:
        volume = await kube.get(PERSISTENT_VOLUMES, "", name) if name else None
    except ApiError as error:
        if error.status != HTTPStatus.FORBIDDEN:
            raise
        return State(
            "VolumeUnreadable",
            f"{risk}, unless the volume's reclaim policy is Retain. The operator may not read "
            f"PersistentVolumes. To be sure, run: kubectl patch pv {name} {_RETAIN}",
        )
    if volume is None:
        return State("NoVolume", f"the PVC {claim_name} has no volume yet")
    policy = volume["spec"].get("persistentVolumeReclaimPolicy", "Retain")
    if policy == "Retain":
        return State("Retained", f"the volume {name} outlives its PVC and the namespace")
    return State(
        "DeletedWithNamespace",
        f"{risk}, because the volume's reclaim policy is {policy}. To keep them, run: "
        f"kubectl patch pv {name} {_RETAIN}",
    )
