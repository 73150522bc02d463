"""The cache's main memory: one Redis that keeps what it has acknowledged, unless it may evict.

What must not live here: a Redis of somebody else (spec.redis.externalUrl, secretRef).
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

# The password goes through a file: a process's arguments are visible to all.
_START: Final = f"""\
umask 077
printf 'requirepass %s\\n' "$(cat {PASSWORD_PATH}/password)" > /tmp/auth.conf
exec redis-server /tmp/auth.conf --dir /data --bind '* -::*' --appendonly yes \\
  --appendfsync always --maxmemory MAXMEMORYmb --maxmemory-policy POLICY --save ''
"""
VOLUME_PARTS: Final = 4
"""Redis ends when its volume is full. The append-only file grows to twice its data before it is
rewritten, and then the old and the new one lie side by side."""
_MIB: Final = {"Mi": 1, "Gi": 1024, "Ti": 1024**2}
_GIVEN: Final = re.compile(r"--maxmemory (\d+)mb")
_PING: Final = f'REDISCLI_AUTH="$(cat {PASSWORD_PATH}/password)" redis-cli ping | grep -q PONG'


def maxmemory_mib(redis: RedisSpec) -> int:
    """What Redis may hold, so that its volume (like 512Mi) never gets full."""
    volume = redis.storage.size
    return min(redis.maxmemory_mib, int(volume[:-2]) * _MIB[volume[-2:]] // VOLUME_PARTS)


def given_maxmemory(pod: Object) -> int:
    """What the Redis of a pod's spec may hold, in MiB; 0: there is none in it."""
    for container in pod["containers"]:
        found = _GIVEN.search(" ".join(container.get("command") or []))
        if found:
            return int(found[1])
    return 0


def give_maxmemory(pod: Object, mib: int) -> None:
    """The same in a spec that was rendered."""
    for container in pod["containers"]:
        command = container.get("command") or []
        command[:] = [_GIVEN.sub(f"--maxmemory {mib}mb", part) for part in command]


def redis_service(ref: ClusterRef) -> Object:
    name = resource_name(ref, "redis")
    spec = {
        "type": "ClusterIP",
        "selector": selector(ref, "redis"),
        "ports": [{"name": "redis", "port": REDIS_PORT, "targetPort": "redis", "protocol": "TCP"}],
    }
    return manifest(ref, "v1", "Service", name, "redis", spec=spec)


def redis_stateful_set(cluster: DSSCluster, ref: ClusterRef) -> Object:
    """As in compose: append-only file, fsync before every answer."""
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
                # Twice maxmemory: a rewrite of the append-only file copies pages.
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
