"""Render `spec.restoreFrom`: an init container restores each lock and queue node's volume.

The restore is needed only until the cluster first becomes ready, because by then every node has
loaded the backup. The init container stays in the pod template until `spec.restoreFrom` is
removed. It reads a ConfigMap that records whether the cluster has ever been ready, and if
so exits immediately. A member with an empty volume then gets its data from the other members.

The nodes do not mount the backup's PVC, because most PVCs attach to one machine and would force all
members onto it. A separate pod mounts the PVC and serves the backup over HTTP until the cluster is
ready.
"""

import copy
from collections.abc import Iterable
from typing import Final

from dss.deploy.backup_spec import ACCEPT_INCOMPLETE
from dss.deploy.kube.backup import (
    CLAIM_PATH,
    location,
    mount_s3_ca,
    s3_environment,
    s3_session_token,
)
from dss.deploy.kube.names import ClusterRef, Object, manifest, resource_name, service_host
from dss.deploy.kube.nodes import NODE_UID, SECRET_PATH
from dss.deploy.kube.pods import (
    Workload,
    containers_of,
    http_probe,
    mount,
    secret_volume,
    stateful_set,
)
from dss.deploy.kube.policies import nodes_only_policy
from dss.deploy.kube.services import http_service
from dss.deploy.kube.tls import identity_volume, tls_environment, tls_mount
from dss.deploy.model import HTTP_PORT, DSSCluster

RESTORE: Final = "restore"
"""The name of the init container that restores a backup.

It is also the component label of the other objects that are rendered for `spec.restoreFrom`.
"""
RESTORED_ROLES: Final = ("lock", "queue")

_SCRATCH_PATH: Final = "/restore"
"""Only older node images download the backup to this emptyDir. Removing the volume would also
restart the pods of every restored cluster.
"""
_COURIER: Final = ("python", "-m", "dss.cli.kube.courier")
_UNLESS_DONE: Final = '[ "$RESTORE_STATE" = done ] || exec "$@"'
_COPIED_CONTAINER_FIELDS: Final = ("image", "imagePullPolicy", "securityContext", "resources")


def with_restore(objects: list[Object], cluster: DSSCluster, ref: ClusterRef) -> list[Object]:
    """Return `objects` extended for `spec.restoreFrom`."""
    if not cluster.restore_from.path and not ref.restore_in_use:
        return objects
    # Pods cannot start without this ConfigMap, so its absence is never read as "nothing to
    # restore".
    data = {"state": "done" if ref.served or not cluster.restore_from.path else "pending"}
    found = [manifest(ref, "v1", "ConfigMap", resource_name(ref, RESTORE), RESTORE, data=data)]
    if not cluster.restore_from.path:  # a pod runs its init containers again after a reboot
        return found + objects
    sets = {("StatefulSet", resource_name(ref, role)) for role in RESTORED_ROLES}
    for obj in objects:
        restored = (obj["kind"], obj["metadata"]["name"]) in sets
        found.append(_with_init_container(obj, cluster, ref) if restored else obj)
    return found if ref.served else found + _courier(cluster, ref)


def restore_containers(objects: Iterable[Object]) -> list[Object]:
    """Return the restore init containers of live `objects`.

    The objects must include the pods, which outlive a StatefulSet that is being recreated.
    """
    return [each for each in containers_of(objects, "initContainers") if each["name"] == RESTORE]


def predates_session_token(containers: list[Object]) -> bool:
    """Return True if there are restore init containers, but none with a session token."""
    names = {variable["name"] for each in containers for variable in each.get("env", ())}
    return bool(containers) and "AWS_SESSION_TOKEN" not in names


def without_restore(spec: Object) -> Object:
    """Return a pod spec without the restore init container and its volumes."""
    names = {"initContainers": (RESTORE,), "volumes": (RESTORE, "s3-ca")}
    return spec | {
        field: [each for each in spec.get(field, ()) if each["name"] not in own]
        for field, own in names.items()
    }


def _with_init_container(nodes: Object, cluster: DSSCluster, ref: ClusterRef) -> Object:
    """Return a copy of a lock or queue StatefulSet with the restore init container added."""
    nodes = copy.deepcopy(nodes)
    pod, place = nodes["spec"]["template"]["spec"], cluster.restore_from
    node, name = pod["containers"][0], resource_name(ref, RESTORE)
    command = ["dss", "restore", "--from", location(place, place.path), "--node"]
    if place.claim_name:
        server = f"https://{service_host(ref, RESTORE)}" if ref.tls else f"http://{name}"
        command = [*_COURIER, "restore", f"{server}:{HTTP_PORT}"]
    if place.require_complete is False:
        command.append(ACCEPT_INCOMPLETE)
    state = {"configMapKeyRef": {"name": name, "key": "state"}}
    env = [
        *node["env"],
        {"name": "RESTORE_STATE", "valueFrom": state},
        {"name": "TMPDIR", "value": _SCRATCH_PATH},
        *s3_environment(place.s3, optional=True),
        *([] if ref.restore_predates_token else s3_session_token(place.s3)),
    ]
    container = {
        "name": RESTORE,
        **{field: node[field] for field in _COPIED_CONTAINER_FIELDS},
        "command": ["sh", "-c", _UNLESS_DONE, RESTORE],
        "args": command,
        "env": list({each["name"]: each for each in env}.values()),  # an override may repeat one
        **({"envFrom": node["envFrom"]} if "envFrom" in node else {}),
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": [*node["volumeMounts"], mount(RESTORE, _SCRATCH_PATH, read_only=False)],
    }
    pod.setdefault("initContainers", []).append(container)
    pod["volumes"].append({"name": RESTORE, "emptyDir": {}})
    mount_s3_ca(place.s3, pod, container, optional=True)
    return nodes


def _courier(cluster: DSSCluster, ref: ClusterRef) -> list[Object]:
    """Return the Kubernetes objects that serve a backup from its PVC to the nodes, over HTTP.

    With TLS, the server uses the lock nodes' certificate. Return no objects for a backup in S3.
    """
    place = cluster.restore_from
    if not place.claim_name:
        return []
    claim = {"claimName": place.claim_name, "readOnly": True}
    environment = {"CLUSTER_SECRET_FILE": f"{SECRET_PATH}/cluster-secret"}
    mounts = [mount("backup", CLAIM_PATH), mount("cluster-secret", SECRET_PATH)]
    volumes = [
        {"name": "backup", "persistentVolumeClaim": claim},
        secret_volume("cluster-secret", resource_name(ref, "cluster"), "cluster-secret"),
    ]
    if ref.tls:
        environment |= tls_environment("require")
        mounts.append(tls_mount())
        volumes.append(identity_volume(ref, "lock"))
    workload = Workload(
        component=RESTORE,
        replicas=1,
        service=resource_name(ref, RESTORE),
        uid=NODE_UID,
        container={
            "image": cluster.image,
            "command": [*_COURIER, "serve", location(place, place.path)],
            "env": [{"name": name, "value": value} for name, value in environment.items()],
            "ports": [{"name": "http", "containerPort": HTTP_PORT, "protocol": "TCP"}],
            "resources": {
                "requests": {"cpu": "50m", "memory": "64Mi"},
                "limits": {"cpu": "1", "memory": "256Mi"},
            },
            "readinessProbe": http_probe("/healthz", "http", period=2, failures=5, tls=ref.tls),
            "volumeMounts": mounts,
        },
        volumes=volumes,
        storage=None,
        data_path="/data",
        grace_seconds=1,
    )
    return [
        nodes_only_policy(ref, RESTORE, HTTP_PORT),
        http_service(cluster, ref, RESTORE, HTTP_PORT),
        stateful_set(cluster, ref, workload),
    ]
