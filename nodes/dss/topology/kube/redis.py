"""Render the operator-managed Redis that serves as the cache's backing store.

Redis persists every write before acknowledging it, and evicts only if `maxmemoryPolicy` allows.

With TLS, Redis listens on a second port. Its plaintext port stays open for the probes, and once no
node uses that port, the Service and the NetworkPolicy omit it. Closing the port in Redis would cost
a second restart.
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
_TLS_OPTIONS: Final = (
    f"--tls-port {REDIS_TLS_PORT} --tls-auth-clients no "
    f"--tls-cert-file {TLS_PATH}/{CERTIFICATE} --tls-key-file {TLS_PATH}/{KEY}"
)
_RELOAD: Final = f"{_CLI} config set tls-cert-file {TLS_PATH}/{CERTIFICATE} > /dev/null"
"""Makes Redis read its certificate and key again, which it never does by itself.

The liveness probe runs this command, and ignores its result. Open connections are not affected.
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
    ping = liveness = ["sh", "-c", _PING]
    mib = maxmemory_mib(cluster.redis)
    start = _START.replace("MAXMEMORY", str(mib)).replace("POLICY", cluster.redis.maxmemory_policy)
    ports = [{"name": "redis", "containerPort": REDIS_PORT, "protocol": "TCP"}]
    volumes = [secret_volume("password", resource_name(ref, "redis"), "password")]
    mounts = [mount("password", PASSWORD_PATH)]
    if ref.tls:
        start = f"{start.rstrip()} {_TLS_OPTIONS}\n"
        liveness = ["sh", "-c", f"{_RELOAD}; {_PING}"]
        ports.append({"name": "rediss", "containerPort": REDIS_TLS_PORT, "protocol": "TCP"})
        volumes.append(identity_volume(ref, "redis"))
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
            "startupProbe": exec_probe(ping, period=2, failures=300),
            "livenessProbe": exec_probe(liveness, period=10, failures=6),
            "readinessProbe": exec_probe(ping, period=5, failures=3),
            "volumeMounts": mounts,
        },
        volumes=volumes,
        storage_size=cluster.redis.storage.size,
        data_path="/data",
        grace_seconds=30,
        tls_mode="allow" if ref.tls else "off",
    )
    return stateful_set(cluster, ref, workload)
