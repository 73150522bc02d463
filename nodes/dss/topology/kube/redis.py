"""Render the operator-managed Redis that serves as the cache's backing store.

Redis persists every write before acknowledging it, and evicts only if `maxmemoryPolicy` allows.

Redis has no replica, so turning TLS on must not restart it. Its pod therefore always mounts the
identity Secret, and Redis opens a second port for TLS once that Secret exists. The plaintext port
stays open for the probes. Once no node uses that port, the Service and the NetworkPolicy omit it.
"""

from __future__ import annotations

import re
from typing import Final

from dss.topology.kube.names import ClusterRef, Object, manifest, resource_name, selector
from dss.topology.kube.pods import (
    Workload,
    exec_probe,
    mount,
    resources,
    secret_volume,
    stateful_set,
)
from dss.topology.kube.tls import (
    CERTIFICATE,
    KEY,
    REDIS_TLS_PORT,
    TLS_PATH,
    identity_volume,
    tls_mount,
)
from dss.topology.model import REDIS_PORT, DSSCluster
from dss.topology.spec import REDIS_IMAGE, REDIS_MIB, RedisSpec

REDIS_UID: Final = 999
PASSWORD_PATH: Final = "/etc/dss/redis"  # noqa: S105 - a path

# Pass the password in a file, because other processes can read command-line arguments.
_START: Final = f"""\
umask 077
printf 'requirepass %s\\n' "$(cat {PASSWORD_PATH}/password)" > /tmp/auth.conf
exec redis-server /tmp/auth.conf --dir /data --bind '* -::*' --appendonly yes \\
  --appendfsync always --maxmemory MAXMEMORYmb --maxmemory-policy POLICY --save ''
"""
VOLUME_TO_MAXMEMORY_RATIO: Final = 4
"""The minimum ratio of the Redis volume's size to `maxmemory`. Redis exits on a full disk.

The append-only file grows to twice the data size before a rewrite, and during the rewrite the old
and the new file both exist.
"""
_MIB: Final = {"Mi": 1, "Gi": 1024, "Ti": 1024**2}
_MAXMEMORY_OPTION: Final = re.compile(r"--maxmemory (\d+)mb")
_CLI: Final = f'REDISCLI_AUTH="$(cat {PASSWORD_PATH}/password)" redis-cli'
_PING: Final = f"{_CLI} ping | grep -q PONG"
_LOAD_CERTIFICATE: Final = (
    f"[ -s {TLS_PATH}/{CERTIFICATE} ] && printf 'config set %s\\n' 'tls-auth-clients no' "
    f"'tls-key-file {TLS_PATH}/{KEY}' 'tls-cert-file {TLS_PATH}/{CERTIFICATE}' "
    f"'tls-port {REDIS_TLS_PORT}' | {_CLI} > /dev/null"
)
"""Makes Redis read its certificate and key, if it has any, and open its TLS port.

Redis never reads these files again by itself, so the startup and liveness probes run this command,
and ignore its result. Open connections are not affected.
"""


def maxmemory_mib(redis: RedisSpec) -> int:
    """Return Redis's `maxmemory` in MiB, capped so that its append-only file fits on the volume."""
    volume = redis.storage.size
    return min(
        redis.maxmemory_mib, int(volume[:-2]) * _MIB[volume[-2:]] // VOLUME_TO_MAXMEMORY_RATIO
    )


def get_maxmemory(pod: Object) -> int:
    """Return the Redis `maxmemory` in a pod spec, in MiB, or 0 if the pod runs no Redis."""
    for container in pod["containers"]:
        found = _MAXMEMORY_OPTION.search(" ".join(container.get("command") or []))
        if found:
            return int(found[1])
    return 0


def set_maxmemory(pod: Object, mib: int) -> None:
    """Set the Redis `maxmemory` in a rendered pod spec, in place."""
    for container in pod["containers"]:
        command = container.get("command") or []
        command[:] = [_MAXMEMORY_OPTION.sub(f"--maxmemory {mib}mb", part) for part in command]


def mounts_identity(pod: Object) -> bool:
    """Return True if a Redis pod or pod template can get a certificate without a restart."""
    return any(volume["name"] == "tls" for volume in pod["spec"].get("volumes") or [])


def redis_ports(ref: ClusterRef) -> dict[str, int]:
    """Return the ports that cache nodes may use, by name."""
    plaintext = {} if ref.tls_only else {"redis": REDIS_PORT}
    return plaintext | ({"rediss": REDIS_TLS_PORT} if ref.tls else {})


def redis_service(ref: ClusterRef) -> Object:
    name = resource_name(ref, "redis")
    spec = {
        "type": "ClusterIP",
        "selector": selector(ref, "redis"),
        "ports": [
            {"name": port_name, "port": port, "targetPort": port_name, "protocol": "TCP"}
            for port_name, port in redis_ports(ref).items()
        ],
    }
    return manifest(ref, "v1", "Service", name, "redis", spec=spec)


def redis_stateful_set(cluster: DSSCluster, ref: ClusterRef) -> Object:
    """Return the Redis StatefulSet, with an append-only file and an fsync on every write."""
    ping = load_and_ping = ["sh", "-c", _PING]
    mib = maxmemory_mib(cluster.redis)
    start = _START.replace("MAXMEMORY", str(mib)).replace("POLICY", cluster.redis.maxmemory_policy)
    ports = [{"name": "redis", "containerPort": REDIS_PORT, "protocol": "TCP"}]
    volumes = [secret_volume("password", resource_name(ref, "redis"), "password")]
    mounts = [mount("password", PASSWORD_PATH)]
    if ref.tls or not ref.redis_predates_tls:
        load_and_ping = ["sh", "-c", f"{_LOAD_CERTIFICATE}; {_PING}"]
        ports.append({"name": "rediss", "containerPort": REDIS_TLS_PORT, "protocol": "TCP"})
        volumes.append(identity_volume(ref, "redis", optional=True))
        mounts.append(tls_mount())
    workload = Workload(
        component="redis",
        replicas=1,
        service=resource_name(ref, "redis"),
        uid=REDIS_UID,
        gid=REDIS_UID,
        container={
            "image": cluster.redis.image or REDIS_IMAGE,
            "command": ["sh", "-ec", start],
            "ports": ports,
            "resources": resources(
                cluster.redis.resources,
                {"cpu": "50m", "memory": "64Mi"},
                # Twice maxmemory, because rewriting the append-only file copies memory pages.
                {"memory": f"{2 * max(mib, REDIS_MIB)}Mi"},
            ),
            "startupProbe": exec_probe(load_and_ping, period=2, failures=300),
            "livenessProbe": exec_probe(load_and_ping, period=10, failures=6),
            "readinessProbe": exec_probe(ping, period=5, failures=3),
            "volumeMounts": mounts,
        },
        volumes=volumes,
        storage_size=cluster.redis.storage.size,
        data_path="/data",
        grace_seconds=30,
    )
    return stateful_set(cluster, ref, workload)
