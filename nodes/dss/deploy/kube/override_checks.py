"""Validate the `podTemplate` fields of a DSSCluster and a DSSBackup.

A `podTemplate` is a partial Kubernetes pod template, which overrides.py merges into the
rendered one. The CRD does not describe its content, because seven copies of the pod schema would be
too large for `kubectl apply`. This module checks the fields that the merge reads, and refuses those
that would break a member's identity, storage or peer lists. The API server checks all other fields
when it receives the StatefulSet or Job.
"""

import posixpath
from collections.abc import Collection, Iterator, Mapping
from pathlib import PurePosixPath
from typing import Any, Final

import msgspec
from msgspec import UNSET, Struct, UnsetType

from dss.base.limits import KIB
from dss.deploy.kube.names import Object
from dss.deploy.kube.overrides import MAIN
from dss.deploy.kube.tls import REDIS_TLS_PORT
from dss.deploy.model import (
    GRAFANA_PORT,
    HTTP_PORT,
    PEER_PORT,
    PROMETHEUS_PORT,
    REDIS_PORT,
    ROLES,
    DSSCluster,
)
from dss.server.config.variables import VARIABLES

POD_TEMPLATE_BYTES_MAX: Final = 32 * KIB
"""The size of one `podTemplate` as JSON. The operator reads each pod in every reconcile."""
POD_TEMPLATE_DEPTH_MAX: Final = 20
"""The nesting of a `podTemplate`, which is merged recursively. A real one has about 12 levels."""
_PORTS: Final = {
    **dict.fromkeys(ROLES, (HTTP_PORT, PEER_PORT)),
    "redis": (REDIS_PORT, REDIS_TLS_PORT),
    "prometheus": (PROMETHEUS_PORT,),
    "grafana": (GRAFANA_PORT,),
    "backup": (),
}
_OWN_CONTAINERS: Final = frozenset({*_PORTS, "restore", "trial"})
# These names are reserved even while their feature is off, so that turning it on cannot fail.
_OWN_VOLUMES: Final = frozenset(
    {
        "admin", "auth", "backup", "cluster-secret", "config", "dashboards", "data", "datasources",
        "dss-metrics-token", "memory", "memory-ca", "password", "peers", "providers", "restore",
        "s3-ca", "tls", "tmp",
    }
)  # fmt: skip
_OWN_DIRECTORIES: Final = (
    "/backup", "/data", "/etc/dss", "/etc/grafana/dashboards",
    "/etc/grafana/provisioning/dashboards", "/etc/grafana/provisioning/datasources",
    "/etc/prometheus", "/opt/dss", "/prometheus", "/restore", "/var/lib/grafana",
    "/tmp",  # noqa: S108 - a path in the container
)  # fmt: skip
_TUNABLE_VARIABLES: Final = (
    "LOG_LEVEL",
    "LOG_FORMAT",
    "NO_AUTH",  # An earlier operator does not set it, so newer nodes need it from an override.
    "QUEUE_MEMORY_MIB",
    "SNAPSHOT_EVERY_ENTRIES",
)
_OWN_VARIABLES: Final = frozenset(
    {
        *(
            name
            for variable in VARIABLES
            if variable.scope != "stack" and variable.name not in _TUNABLE_VARIABLES
            for name in (variable.name, f"{variable.name}_FILE")
        ),
        "DSS_CA_FILE", "DSS_ENDPOINTS", "DSS_TOKEN", "POD_INDEX", "RESTORE_STATE", "SSL_CERT_FILE",
    }
)  # fmt: skip
_OWN_LABELS: Final = (
    "dss.io/", "app.kubernetes.io/name", "app.kubernetes.io/instance",
    "app.kubernetes.io/component", "app.kubernetes.io/managed-by", "apps.kubernetes.io/",
    "batch.kubernetes.io/", "statefulset.kubernetes.io/", "controller-revision-hash",
)  # fmt: skip
_PLACEMENT_FIELDS: Final = (
    "affinity", "nodeSelector", "priorityClassName", "tolerations", "topologySpreadConstraints",
)  # fmt: skip
"""The fields that `ALLOW_POD_OVERRIDES=0` still permits. They grant no more than `spec.pod`."""
_MAIN_FIELDS: Final = ("name", "env", "envFrom", "securityContext", "volumeMounts")
_REFUSED_FIELDS: Final = {
    **dict.fromkeys(
        ("hostname", "hostnameOverride", "subdomain", "setHostnameAsFQDN"),
        "the peer lists and certificates contain the pods' DNS names",
    ),
    "dnsPolicy": "the members find each other through the cluster's DNS; use dnsConfig",
    "hostNetwork": "members on one machine would use the same ports",
    "nodeName": "all members would run on one machine; use nodeSelector or affinity",
    "restartPolicy": "the operator depends on it",
    "activeDeadlineSeconds": "members must keep running; a DSSBackup has timeoutSeconds",
}


class _Named(Struct):
    name: str


class _Variable(Struct):
    name: str
    value: str = ""


class _Mount(Struct, rename="camel"):
    mount_path: str


class _Port(Struct, rename="camel"):
    container_port: int


class _Container(Struct, rename="camel"):
    name: str
    image: str = ""
    command: list[str] = []
    env: list[_Variable] = []
    env_from: list[Object] = []
    ports: list[_Port] = []
    security_context: Object = {}
    volume_mounts: list[_Mount] = []


class _Weighted(Struct, rename="camel"):
    pod_affinity_term: Object


class _AntiAffinity(Struct, rename="camel", forbid_unknown_fields=True):
    required_during_scheduling_ignored_during_execution: list[Object] = []
    preferred_during_scheduling_ignored_during_execution: list[_Weighted] = []


class _Affinity(Struct, rename="camel", forbid_unknown_fields=True):
    node_affinity: Object = {}
    pod_affinity: Object = {}
    pod_anti_affinity: _AntiAffinity | UnsetType = UNSET


class _Spec(Struct, rename="camel", forbid_unknown_fields=True):
    """The fields of a pod spec that a `podTemplate` may set."""

    affinity: _Affinity | UnsetType = UNSET
    automount_service_account_token: bool = False
    containers: list[_Container] = []
    dns_config: Object = {}
    host_aliases: list[Object] = []
    host_users: bool = True
    image_pull_secrets: list[_Named] = []
    init_containers: list[_Container] = []
    node_selector: dict[str, str] = {}
    priority_class_name: str = ""
    runtime_class_name: str = ""
    scheduler_name: str = ""
    security_context: Object = {}
    service_account_name: str = ""
    share_process_namespace: bool = False
    termination_grace_period_seconds: int = 0
    tolerations: list[Object] = []
    topology_spread_constraints: list[Object] = []
    volumes: list[_Named] = []


class _Metadata(Struct, forbid_unknown_fields=True):
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}


class _Template(Struct, forbid_unknown_fields=True):
    metadata: _Metadata = msgspec.field(default_factory=_Metadata)
    spec: _Spec = msgspec.field(default_factory=_Spec)


def cluster_template_problems(cluster: DSSCluster, *, allow_overrides: bool) -> list[str]:
    """Return one message for each refused field in the pod templates of a DSSCluster."""
    problems = template_problems(
        cluster.pod_template, "spec.podTemplate", _PORTS, allow_overrides=allow_overrides
    )
    for component, section in cluster.components().items():
        parent = "monitoring." if component in ("prometheus", "grafana") else ""
        path = f"spec.{parent}{component}.podTemplate"
        problems += template_problems(
            section.pod_template, path, [component], allow_overrides=allow_overrides
        )
    return problems


def template_problems(
    template: Object, path: str, components: Collection[str], *, allow_overrides: bool
) -> list[str]:
    """Return one message for each refused field of the template at `path`.

    Args:
        components: the components to whose pods the template applies.
        allow_overrides: if False, the template may set only metadata and placement.
    """
    if _is_too_deep(template) or len(msgspec.json.encode(template)) > POD_TEMPLATE_BYTES_MAX:
        limits = f"{POD_TEMPLATE_BYTES_MAX // 1024} KiB and {POD_TEMPLATE_DEPTH_MAX} levels"
        return [f"{path}: expected at most {limits}; move large values to a ConfigMap"]
    fields = template["spec"] if isinstance(template.get("spec"), dict) else {}
    if refused := [name for name in fields if name in _REFUSED_FIELDS]:
        return [f"{path}.spec.{name} cannot be set: {_REFUSED_FIELDS[name]}" for name in refused]
    try:
        parsed = msgspec.convert(template, _Template)
    except msgspec.ValidationError as error:
        reason, _, place = str(error).partition(" - at `$")
        return [f"{path}{place.removesuffix('`')}: {reason[:200]}"]
    if not allow_overrides and (others := [n for n in fields if n not in _PLACEMENT_FIELDS]):
        return [
            f"{path}.spec: the operator runs with ALLOW_POD_OVERRIDES=0; remove {', '.join(others)}"
        ]
    found = (*_metadata_problems(parsed.metadata), *_spec_problems(parsed.spec, fields, components))
    return [f"{path}.{problem}" for problem in found]


def _is_too_deep(value: Any) -> bool:
    level = [value]
    for _ in range(POD_TEMPLATE_DEPTH_MAX):
        parents = [each for each in level if isinstance(each, dict | list)]
        level = [item for p in parents for item in (p.values() if isinstance(p, dict) else p)]
    return bool(level)


def _metadata_problems(metadata: _Metadata) -> Iterator[str]:
    for name in metadata.labels:
        if name.startswith(_OWN_LABELS):
            yield f"metadata.labels: {name} is reserved for identifying pods; choose another name"
    for name in metadata.annotations:
        if name.startswith("dss.io/"):
            yield f"metadata.annotations: {name} is reserved for the operator; choose another name"


def _spec_problems(spec: _Spec, fields: Object, components: Collection[str]) -> Iterator[str]:
    for volume in spec.volumes:
        if volume.name in _OWN_VOLUMES:
            yield f"spec.volumes: {volume.name} is one of the operator's volumes; rename it"
    own_names = (MAIN, *components) if len(components) == 1 else (MAIN,)
    for container, given in zip(spec.containers, fields.get("containers", ()), strict=True):
        problems = (
            _main_problems(container, given)
            if container.name in own_names
            else _added_container_problems(container, components)
        )
        yield from (f"spec.containers[{container.name}]: {problem}" for problem in problems)
    for container in spec.init_containers:
        problems = _added_container_problems(container, components)
        yield from (f"spec.initContainers[{container.name}]: {problem}" for problem in problems)


def _main_problems(container: _Container, given: Mapping[str, Any]) -> Iterator[str]:
    if others := [name for name in given if name not in _MAIN_FIELDS]:
        yield (
            f"{', '.join(others)} cannot be set, only {', '.join(_MAIN_FIELDS[1:])}; the image and "
            "the resources have their own fields in the spec"
        )
    for variable in container.env:
        if variable.name in _OWN_VARIABLES:
            yield (
                f"the operator derives the variable {variable.name} from the spec, and the members "
                "depend on its value; remove it"
            )
    for mount in container.volume_mounts:
        path = PurePosixPath(posixpath.normpath(f"/{mount.mount_path.lstrip('/')}"))
        for own in map(PurePosixPath, _OWN_DIRECTORIES):
            if path.is_relative_to(own) or own.is_relative_to(path):
                yield f"a mount at {mount.mount_path} would hide files in {own}; choose another"
                break


def _added_container_problems(container: _Container, components: Collection[str]) -> Iterator[str]:
    hint = f"to change the pod's own container, list it under containers as {MAIN}"
    if container.name in _OWN_CONTAINERS or container.name == MAIN:
        yield f"the name is reserved; {hint}"
    elif not container.image:
        yield f"expected an image; {hint}"
    used = {port for component in components for port in _PORTS[component]}
    for port in container.ports:
        if port.container_port in used:
            yield f"the pod's own container listens on port {port.container_port}; choose another"
