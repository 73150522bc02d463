"""Decides whether a cluster has TLS if its spec does not say.

The CRD has no default for `spec.tls.enabled`. The API server would apply that default whenever a
DSSCluster is replaced or recreated from its manifest, and so cut off the clients of a plaintext
cluster. Earlier CRDs had the default `false`, which stays stored in the objects that they admitted.

A new cluster gets TLS. Any other cluster keeps its setting, from the first source that shows it:

1. The nodes' pod templates, or else their pods.
2. The record on the nodes' PVCs.
3. The endpoints in the Secrets of the namespace's DSSUsers.
4. What the previous cluster has left: TLS Secrets, or else only volumes or other Secrets.
5. The records on the PVC of `restoreFrom`, which each DSSBackup keeps for its cluster.

The last three apply only to a cluster that has volumes or is restored. A restore without any
source is refused. The status is no source, because it can be lost.
"""

import re
from http import HTTPStatus
from typing import Final

from msgspec.structs import replace

from dss.base.errors import ConfigProblem
from dss.deploy.backup_spec import RestoreSource
from dss.deploy.kube.names import tls_mode_of
from dss.deploy.kube.tls import tls_secret_names
from dss.deploy.model import ROLES, DSSCluster
from dss.deploy.resource_specs import USER_KIND
from dss_operator.clients.kube import CLUSTERS, PVCS, SECRETS, Api, ApiError, Kube
from dss_operator.clients.node_client import member_of
from dss_operator.plan.plan import decoded_secret
from dss_operator.plan.pvcs import is_bound, pvcs_of
from dss_operator.state import Action, Object, Observed, Resource, owner_uid

TLS_ENABLED: Final = "dss.io/tls-enabled"
"""The annotation on the nodes' PVCs with the cluster's setting. It outlives the DSSCluster."""
_BACKED_UP: Final = "tls-enabled.dss.io/"
"""With a cluster's name, the annotation with its setting on the PVC that holds its backups."""
_BACKUP_NAME: Final = re.compile(r"(?P<cluster>[^/]+)-\d{8}T\d{6}Z-[0-9a-f]{6}/?$")
_USERS: Final = Api(CLUSTERS.api_version, USER_KIND, "dssusers")


async def with_tls_setting(kube: Kube, resource: Resource, observed: Observed) -> DSSCluster:
    """Return the resource's spec with a value in `tls.enabled`.

    Raises:
        ConfigProblem: the cluster is being restored, and its previous setting is unknown.
        ApiError: the DSSUsers or a PVC could not be read.
    """
    spec = resource.spec
    assert spec is not None
    if spec.tls.enabled is not None:
        return spec
    is_restore = bool(spec.restore_from.path)
    has_volumes = bool(_volumes(resource.name, observed))
    enabled = _of_nodes(resource, observed)
    if enabled is None:
        enabled = _of_records(resource.name, observed)
    if enabled is None and (is_restore or has_volumes):
        enabled = await _of_users(kube, resource)
        if enabled is None:
            enabled = _of_retained_objects(resource.name, observed)
    if enabled is None and spec.restore_from.claim_name:
        enabled = await _of_backups(kube, resource.namespace, spec.restore_from)
    if enabled is None and is_restore:
        raise ConfigProblem(
            "spec.tls.enabled: expected a value with restoreFrom, because the previous cluster's "
            "setting is unknown: set it to true, or to false if the clients use http://"
        )
    return replace(spec, tls=replace(spec.tls, enabled=enabled is not False))


def plan_tls_records(spec: DSSCluster, observed: Observed) -> list[Action]:
    """Plan to record the cluster's TLS setting on the nodes' PVCs."""
    value = "true" if spec.tls.enabled else "false"
    patch = {"metadata": {"annotations": {TLS_ENABLED: value}}}
    return [
        Action(verb="annotate", kind=PVCS.kind, name=pvc["metadata"]["name"], obj=patch)
        for pvc in _volumes(spec.name, observed)
        if _record(pvc) != value
    ]


async def record_for_restore(
    kube: Kube, cluster: Resource, claim_name: str, *, enabled: bool
) -> None:
    """Record a cluster's setting on the PVC that holds its backups."""
    key, value = _BACKED_UP + cluster.name, "true" if enabled else "false"
    for pvc in await kube.list(PVCS, cluster.namespace, name=claim_name):
        if _annotations(pvc).get(key) != value:
            patch = {"metadata": {"annotations": {key: value}}}
            await kube.merge(PVCS, cluster.namespace, claim_name, patch)


def plaintext_warnings(written: DSSCluster, effective: DSSCluster) -> list[str]:
    """Return a message, with the remedy, for each plaintext use that the spec does not request."""
    warnings = []
    if written.tls.enabled is None and not effective.tls.enabled:
        warnings.append(
            "the cluster keeps its earlier setting, which is no TLS: set spec.tls.enabled to true, "
            "or to false to confirm it"
        )
    ingress = written.ingress
    if ingress.enabled and not ingress.tls.secret_name and not ingress.plaintext:
        warnings.append(
            "the ingress has no certificate, so it exposes bearer tokens and data: set "
            "spec.ingress.tls.secretName, or spec.ingress.plaintext to true to confirm it"
        )
    return warnings


def _of_nodes(resource: Resource, observed: Observed) -> bool | None:
    sets = (observed.owned.get(("StatefulSet", f"{resource.name}-{role}")) for role in ROLES)
    # The objects of a deleted cluster with the same name may still be on their way out.
    templates = [
        live["spec"]["template"] for live in sets if live and owner_uid(live) in ("", resource.uid)
    ]
    pods = [pod for pod in observed.pods.values() if member_of(pod)[0] in ROLES and _stays(pod)]
    modes = set(map(tls_mode_of, templates or pods))
    return modes != {"off"} if modes else None


def _of_records(cluster: str, observed: Observed) -> bool | None:
    records = set(map(_record, _volumes(cluster, observed))) - {""}
    return records != {"false"} if records else None


async def _of_users(kube: Kube, resource: Resource) -> bool | None:
    """Return whether the DSSUsers connect with TLS, or None unless all of them agree.

    Users in other namespaces are ignored, so that no tenant can turn TLS off by editing a Secret.
    """
    try:
        users = await kube.list(_USERS, resource.namespace)
    except ApiError as error:
        if error.status not in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND):
            raise
        return None
    schemes = set()
    for user in users:
        spec = user["spec"]
        namespace = spec.get("clusterNamespace") or resource.namespace
        if (namespace, spec["cluster"]) == (resource.namespace, resource.name):
            name = spec.get("secretName") or user["metadata"]["name"]
            secret = await kube.get(SECRETS, resource.namespace, name) or {}
            schemes.add(decoded_secret(secret).get("DSS_ENDPOINTS", "").partition("://")[0])
    schemes &= {"http", "https"}
    return "https" in schemes if len(schemes) == 1 else None


async def _of_backups(kube: Kube, namespace: str, source: RestoreSource) -> bool | None:
    """Return the recorded setting of the cluster that a backup on a PVC belongs to."""
    records = {
        f"{namespace}-{key.removeprefix(_BACKED_UP)}": value
        for pvc in await kube.list(PVCS, namespace, name=source.claim_name)
        for key, value in _annotations(pvc).items()
        if key.startswith(_BACKED_UP)
    }
    if backup := _BACKUP_NAME.search(source.path):
        record = records.get(backup["cluster"])
        return None if record is None else record != "false"
    # The path is probably a folder, whose backups the failing restore lists.
    settings = set(records.values())
    return settings != {"false"} if len(settings) == 1 else None


def _of_retained_objects(cluster: str, observed: Observed) -> bool | None:
    secrets = {name for kind, name in observed.owned if kind == "Secret"}
    if not secrets.isdisjoint(tls_secret_names(cluster)):
        return True
    # Only operators whose default was plaintext left volumes without a record.
    return False if secrets or _volumes(cluster, observed) else None


def _volumes(cluster: str, observed: Observed) -> list[Object]:
    pvcs = (pvc for role in ROLES for pvc in pvcs_of(observed, f"{cluster}-{role}"))
    return [pvc for pvc in pvcs if is_bound(pvc) and _stays(pvc)]


def _record(pvc: Object) -> str:
    return _annotations(pvc).get(TLS_ENABLED, "")


def _annotations(pvc: Object) -> dict[str, str]:
    return pvc["metadata"].get("annotations") or {}


def _stays(obj: Object) -> bool:
    return not obj["metadata"].get("deletionTimestamp")
