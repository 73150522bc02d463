"""Render the operator-managed Redis that serves as the cache's backing store.

Redis persists every write before acknowledging it, and evicts only if `maxmemoryPolicy` allows.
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
_PING: Final = f'REDISCLI_AUTH="$(cat {PASSWORD_PATH}/password)" redis-cli ping | grep -q PONG'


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


def redis_service(ref: ClusterRef) -> Object:
    name = resource_name(ref, "redis")
    spec = {
        "type": "ClusterIP",
        "selector": selector(ref, "redis"),
        "ports": [{"name": "redis", "port": REDIS_PORT, "targetPort": "redis", "protocol": "TCP"}],
    }
    return manifest(ref, "v1", "Service", name, "redis", spec=spec)


def redis_stateful_set(cluster: DSSCluster, ref: ClusterRef) -> Object:
    """Return the Redis StatefulSet, with an append-only file and an fsync on every write."""
    ping = ["sh", "-c", _PING]
    mib = maxmemory_mib(cluster.redis)
    start = _START.replace("MAXMEMORY", str(mib)).replace("POLICY", cluster.redis.maxmemory_policy)
    workload = Workload(
        component="redis",
        replicas=1,
        service=resource_name(ref, "redis"),
        uid=REDIS_UID,
        gid=REDIS_UID,
        container={
            "image": cluster.redis.image or REDIS_IMAGE,
            "command": ["sh", "-ec", start],
            "ports": [{"name": "redis", "containerPort": REDIS_PORT, "protocol": "TCP"}],
            "resources": resources(
                cluster.redis.resources,
                {"cpu": "50m", "memory": "64Mi"},
                # Twice maxmemory, because rewriting the append-only file copies memory pages.
                {"memory": f"{2 * max(mib, REDIS_MIB)}Mi"},
            ),
            "startupProbe": exec_probe(ping, period=2, failures=300),
            "livenessProbe": exec_probe(ping, period=10, failures=6),
            "readinessProbe": exec_probe(ping, period=5, failures=3),
            "volumeMounts": [mount("password", PASSWORD_PATH)],
        },
        volumes=[secret_volume("password", resource_name(ref, "redis"), "password")],
        storage_size=cluster.redis.storage.size,
        data_path="/data",
        grace_seconds=30,
    )
    return stateful_set(cluster, ref, workload)
