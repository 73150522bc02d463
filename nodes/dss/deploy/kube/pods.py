"""Building blocks for all pods: security contexts, scheduling, probes, volumes, StatefulSets.

All pods meet the `restricted` Pod Security Standard.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from dss.deploy.kube.names import (
    CLAIMED,
    MANAGER,
    TLS_MODE,
    ClusterRef,
    Object,
    labels,
    manifest,
    pvc_labels,
    resource_name,
    selector,
    stateful_set_selector,
)
from dss.deploy.kube.overrides import PREFERRED, for_members, with_overrides
from dss.deploy.kube.quantity import canonical, value_of
from dss.deploy.model import DSSCluster
from dss.deploy.spec import ResourcesSpec, StorageSpec

RESTARTED_AT: Final = "dss.io/restartedAt"
CONFIG_CHECKSUM: Final = "dss.io/config-checksum"
SECRET_MODE: Final = 0o440
"""The file mode of mounted Secrets: readable only by the owner and the pod's group."""
_HOSTNAME: Final = "kubernetes.io/hostname"
Amounts = Mapping[str, str | int]
"""Maps resource names, such as `cpu`, to quantities."""


class Workload(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of a StatefulSet that differ between components.

    Attributes:
        service: the governing Service, which gives the pods their DNS names.
        storage: the settings of the `data` PVC. If None, `data` is an emptyDir.
        config: a checksum of the configuration. Changing it restarts the pods.
        tls_mode: whether the pods accept TLS: `off`, `allow` or `require`.
    """

    component: str
    replicas: int
    service: str
    uid: int
    container: Object
    volumes: list[Object]
    storage: StorageSpec | None
    data_path: str
    grace_seconds: int
    config: str = ""
    tls_mode: str = "off"


def security_context(uid: int | None) -> Object:
    """Return a pod's security context. Without `uid`, the platform or the image sets the IDs."""
    return {
        "runAsNonRoot": True,
        **({} if uid is None else {"runAsUser": uid, "runAsGroup": uid, "fsGroup": uid}),
        # Do not change the ownership of every file on the volume at each start.
        "fsGroupChangePolicy": "OnRootMismatch",
        "seccompProfile": {"type": "RuntimeDefault"},
    }


def container_security() -> Object:
    return {
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"]},
    }


def resources(given: ResourcesSpec, requests: Amounts, limits: Amounts) -> Object:
    """Return a container's resources, which are `given` merged into the defaults by name.

    The defaults are adjusted so that no request exceeds its limit. There is no default CPU limit,
    because throttling delays heartbeats and causes elections.
    """
    requests = {k: min(v, given.limits.get(k, v), key=value_of) for k, v in requests.items()}
    limits = {k: max(v, given.requests.get(k, v), key=value_of) for k, v in limits.items()}
    parts = {"requests": requests | given.requests, "limits": limits | given.limits}
    return {
        part: {name: canonical(amount) for name, amount in amounts.items()}
        for part, amounts in parts.items()
    }


def omitted_defaults(
    cluster: DSSCluster, objects: Iterable[Object]
) -> frozenset[tuple[str, str, str]]:
    """Return the default resources that live `objects` lack, and must not get unasked.

    Release 0.2.0 dropped a default if the spec named another request or limit. Adding it would
    restart the pods, which might then not fit on their machines, or their data into the limit.
    """
    components = cluster.components()
    return frozenset(
        (container["name"], part, name)
        for container in containers_of(objects, "containers")
        if container["name"] in components
        for part, name in (("requests", "cpu"), ("requests", "memory"), ("limits", "memory"))
        if (given := getattr(components[container["name"]].resources, part))
        and name not in given | container.get("resources", {}).get(part, {})
    )


def containers_of(objects: Iterable[Object], field: str) -> list[Object]:
    """Return the `containers` or `initContainers` of the pods and StatefulSets among `objects`."""
    specs = (obj.get("spec") or {} for obj in objects)
    pods = (spec.get("template", {}).get("spec", spec) for spec in specs)
    return [container for pod in pods for container in pod.get(field, ())]


def with_cpu_limit(cluster: DSSCluster, given: Object) -> Object:
    """Return a container's resources with `spec.pod.cpuLimit` added, if they lack a CPU limit."""
    if not cluster.pod.cpu_limit:
        return given
    limit = max(cluster.pod.cpu_limit, given["requests"].get("cpu", 0), key=value_of)
    return given | {"limits": {"cpu": canonical(limit)} | given["limits"]}


def http_probe(
    path: str, port: str, *, period: int, failures: int, timeout: int = 4, tls: bool = False
) -> Object:
    return {
        "httpGet": {"path": path, "port": port} | ({"scheme": "HTTPS"} if tls else {}),
        "periodSeconds": period,
        "timeoutSeconds": timeout,
        "failureThreshold": failures,
    }


def exec_probe(command: list[str], *, period: int, failures: int, timeout: int = 4) -> Object:
    return {
        "exec": {"command": command},
        "periodSeconds": period,
        "timeoutSeconds": timeout,
        "failureThreshold": failures,
    }


def secret_volume(name: str, secret: str, key: str) -> Object:
    """Return a volume with one key of a Secret. The file is updated without a pod restart."""
    return {
        "name": name,
        "secret": {
            "secretName": secret,
            "defaultMode": SECRET_MODE,
            "items": [{"key": key, "path": key}],
        },
    }


def config_volume(name: str, config_map: str, keys: tuple[str, ...] = ()) -> Object:
    source: Object = {"name": config_map, "defaultMode": 0o444}
    if keys:
        source["items"] = [{"key": key, "path": key} for key in keys]
    return {"name": name, "configMap": source}


def mount(name: str, path: str, *, read_only: bool = True) -> Object:
    return {"name": name, "mountPath": path} | ({"readOnly": True} if read_only else {})


def stateful_set(cluster: DSSCluster, ref: ClusterRef, workload: Workload) -> Object:
    """Return a component's StatefulSet. Ordinals start at 1, so pod names match node ids."""
    spec: Object = {
        "serviceName": workload.service,
        "replicas": workload.replicas,
        "ordinals": {"start": 1},
        # Start all pods at once: a member cannot become ready without a quorum.
        "podManagementPolicy": "Parallel",
        # The operator does rolling restarts itself, and skips them for label changes.
        "updateStrategy": {"type": "OnDelete"},
        "selector": {"matchLabels": stateful_set_selector(ref, workload.component)},
        "template": _template(cluster, ref, workload),
    }
    if workload.storage:
        spec["persistentVolumeClaimRetentionPolicy"] = {
            "whenDeleted": cluster.reclaim,
            "whenScaled": "Retain",
        }
        spec["volumeClaimTemplates"] = [
            _pvc_template(cluster, ref, workload.component, workload.storage)
        ]
    name = resource_name(ref, workload.component)
    return manifest(ref, "apps/v1", "StatefulSet", name, workload.component, spec=spec)


def _template(cluster: DSSCluster, ref: ClusterRef, workload: Workload) -> Object:
    """Return a component's pod template, with the user's overrides and the default spreading."""
    component, section = workload.component, cluster.components().get(workload.component)
    metadata = {
        "labels": cluster.pod.labels | labels(ref, component),
        "annotations": _annotations(cluster, ref, workload),
    }
    overrides = (cluster.pod_template, section.pod_template if section else {})
    template = with_overrides(
        {"metadata": metadata, "spec": _pod_spec(cluster, ref, workload)},
        *(for_members(each, selector(ref, component)) for each in overrides),
    )
    if workload.replicas > 1:
        spec = template["spec"]
        spec["affinity"] = _with_anti_affinity(spec.get("affinity", {}), ref, component)
        spec.setdefault("topologySpreadConstraints", _spread_constraints(ref, component))
    return template


def _annotations(cluster: DSSCluster, ref: ClusterRef, workload: Workload) -> dict[str, str]:
    own = {"kubectl.kubernetes.io/default-container": workload.component}
    if ref.restarted_at:
        own[RESTARTED_AT] = ref.restarted_at
    if workload.config:
        own[CONFIG_CHECKSUM] = workload.config
    if workload.tls_mode != "off":
        own[TLS_MODE] = workload.tls_mode
    return cluster.pod.annotations | own


def _pod_spec(cluster: DSSCluster, ref: ClusterRef, workload: Workload) -> Object:
    container = {
        "name": workload.component,
        "imagePullPolicy": cluster.pod.image_pull_policy,
        "securityContext": container_security(),
        **workload.container,
        "resources": with_cpu_limit(cluster, workload.container["resources"]),
    }
    for component, part, name in ref.omitted_defaults:
        if component == workload.component:
            del container["resources"][part][name]
    container["volumeMounts"] = [
        mount("data", workload.data_path, read_only=False),
        mount("tmp", "/tmp", read_only=False),  # noqa: S108 - a path in the container
        *workload.container["volumeMounts"],
    ]
    volumes = [{"name": "tmp", "emptyDir": {"sizeLimit": "64Mi"}}, *workload.volumes]
    if not workload.storage:
        volumes.append({"name": "data", "emptyDir": {"sizeLimit": "1Gi"}})
    return common_pod_spec(cluster, ref, workload.uid) | {
        "terminationGracePeriodSeconds": workload.grace_seconds,
        "containers": [container],
        "volumes": volumes,
    }


def common_pod_spec(cluster: DSSCluster, ref: ClusterRef, uid: int) -> Object:
    """Return the pod spec fields that all of a cluster's pods have, before any `podTemplate`."""
    return {
        "serviceAccountName": resource_name(ref, "nodes"),
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": security_context(None if cluster.pod.user_ids == "Platform" else uid),
        **_placement(cluster),
    }


def _spread_constraints(ref: ClusterRef, component: str) -> list[Object]:
    return [
        {
            "maxSkew": 1,
            "topologyKey": key,
            # Prefer members that share a machine to members that stay Pending.
            "whenUnsatisfiable": "ScheduleAnyway",
            "labelSelector": {"matchLabels": selector(ref, component)},
        }
        for key in (_HOSTNAME, "topology.kubernetes.io/zone")
    ]


def _with_anti_affinity(affinity: Object, ref: ClusterRef, component: str) -> Object:
    """Return `affinity` with a preference for machines that have no pod of the component.

    The spread constraints are not enough: the scheduler ignores both on a machine without a zone.
    """
    term = {"topologyKey": _HOSTNAME, "labelSelector": {"matchLabels": labels(ref, component)}}
    anti = affinity.get("podAntiAffinity") or {}
    preferred = [*anti.get(PREFERRED, ()), {"weight": 100, "podAffinityTerm": term}]
    return affinity | {"podAntiAffinity": anti | {PREFERRED: preferred}}


def without_spreading(spec: Object) -> Object:
    """Return a pod spec without its preferences for other machines than its peers'.

    They change with the replica count, and neither move a pod nor keep it from being scheduled.
    """
    affinity = dict(spec.get("affinity") or {})
    anti = affinity.pop("podAntiAffinity", None) or {}
    others = [each for each in anti.get(PREFERRED, ()) if not _is_own_term(each)]
    if anti := {key: terms for key, terms in (anti | {PREFERRED: others}).items() if terms}:
        affinity["podAntiAffinity"] = anti
    constraints = spec.get("topologySpreadConstraints") or []
    required = [each for each in constraints if each["whenUnsatisfiable"] != "ScheduleAnyway"]
    return spec | {"affinity": affinity, "topologySpreadConstraints": required}


def _is_own_term(preference: Object) -> bool:
    selected = preference["podAffinityTerm"].get("labelSelector") or {}
    return MANAGER in (selected.get("matchLabels") or {}).values()


def _placement(cluster: DSSCluster) -> Object:
    """Return the scheduling and image pull settings from `spec.pod`, as fields of a pod spec.

    Empty fields are omitted, because the API server would drop them.
    """
    pod = cluster.pod
    tolerations = [
        {key: value for key, value in msgspec.to_builtins(each).items() if value not in ("", None)}
        for each in pod.tolerations
    ]
    fields: dict[str, Any] = {
        "imagePullSecrets": [{"name": each.name} for each in pod.image_pull_secrets],
        "nodeSelector": dict(pod.node_selector),
        "tolerations": tolerations,
        "affinity": pod.affinity,
        "priorityClassName": pod.priority_class_name,
    }
    return {key: value for key, value in fields.items() if value}


def _pvc_template(
    cluster: DSSCluster, ref: ClusterRef, component: str, storage: StorageSpec
) -> Object:
    spec: Object = {
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": canonical(storage.size)}},
    }
    storage_class = storage.storage_class_name or cluster.pod.storage_class_name
    if storage_class:
        spec["storageClassName"] = storage_class
    claimed = f"{canonical(storage.size)} {storage_class or 'of the default class'}"
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {
            "name": "data",
            "labels": pvc_labels(ref, component),
            "annotations": {CLAIMED: claimed},
        },
        "spec": spec,
    }
