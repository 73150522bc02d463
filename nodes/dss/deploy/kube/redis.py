"""Render the operator-managed Redis that serves as the cache's backing store.

Redis persists every write before acknowledging it, and evicts only if `maxmemoryPolicy` allows.
It is one server or a pair, whose roles the cache nodes assign at run time.

Turning TLS on must not restart a single Redis. A Redis pod therefore always mounts the
identity Secret, and Redis opens a second port for TLS once that Secret exists. The plaintext port
stays open for the probes. Once no node uses that port, the Service and the NetworkPolicy omit it.
"""

import re
from typing import Final

from dss.deploy.kube.names import (
    REDIS_SERVERS,
    ClusterRef,
    Object,
    manifest,
    resource_name,
    selector,
)
from dss.deploy.kube.pods import (
    Workload,
    exec_probe,
    mount,
    resources,
    secret_volume,
    stateful_set,
)
from dss.deploy.kube.quantity import value_of
from dss.deploy.kube.tls import (
    ANCHORS,
    CERTIFICATE,
    KEY,
    REDIS_TLS_PORT,
    TLS_PATH,
    identity_volume,
    tls_mount,
)
from dss.deploy.model import REDIS_PORT, DSSCluster
from dss.deploy.spec import REDIS_IMAGE, RedisSpec
from dss.server.common.store_status import ADMITTED_PRIORITY, USER_PREFIX
from dss.server.config.variables import REDIS_MIB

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
_PAIR_OPTION: Final = "--min-replicas-to-write 1"
_PAIR_START: Final = f"rm -f /data/temp-*.rdb\n{_START.rstrip()} {_PAIR_OPTION}\n"
"""Also deletes the partial copy that a standby leaves if it is killed while it synchronizes."""
_PAIR_LOAD_CERTIFICATE: Final = (
    f"[ -s {TLS_PATH}/{CERTIFICATE} ] || {_CLI} config set tls-port 0 > /dev/null; "
    + _LOAD_CERTIFICATE.replace("'tls-key", f"'tls-ca-cert-file {TLS_PATH}/{ANCHORS}' 'tls-key")
)
"""Also closes the TLS port once the files are gone. With the port open, Redis would try to read
them, and so refuse to go back to plaintext replication.
"""
_RESPONDS: Final = f"{_CLI} ping | grep -qE 'PONG|LOADING|MASTERDOWN'"
"""A standby must survive its liveness probe while it loads a large copy of the primary's data."""
_HAS_ROLE: Final = f"""\
state=$(printf '%s\\n' 'info server' 'info replication' 'config get masteruser' |
  {_CLI} | tr '\\r\\n' '  ')
id=${{state#* run_id:}}
case "$state" in
  *" role:master "*" {USER_PREFIX}${{id%% *}} "*) ;;
  *" role:slave "*" master_link_status:up "*" slave_priority:{ADMITTED_PRIORITY} "*) ;;
  *) echo "neither the primary nor an admitted standby"; exit 1 ;;
esac
"""


def maxmemory_mib(redis: RedisSpec) -> int:
    """Return Redis's `maxmemory` in MiB, capped so that its append-only file fits on the volume."""
    volume = redis.storage.size
    return min(
        redis.maxmemory_mib, int(volume[:-2]) * _MIB[volume[-2:]] // VOLUME_TO_MAXMEMORY_RATIO
    )


def affordable_mib(redis: RedisSpec) -> int:
    """Return `maxmemory_mib`, capped at half of the memory limit that the spec sets."""
    limit, mib = value_of(redis.resources.limits.get("memory", 0)), maxmemory_mib(redis)
    return min(mib, max(1, int(limit) // 2**21)) if limit else mib


def _redis_containers(pod: Object) -> list[Object]:
    return [each for each in pod["containers"] if each["name"] == "redis"]


def get_maxmemory(pod: Object) -> int:
    """Return the Redis `maxmemory` in a pod spec, in MiB, or 0 if the pod runs no Redis."""
    for container in _redis_containers(pod):
        found = _MAXMEMORY_OPTION.search(" ".join(container.get("command") or []))
        if found:
            return int(found[1])
    return 0


def set_maxmemory(pod: Object, mib: int) -> None:
    """Set the Redis `maxmemory` in a rendered pod spec, in place."""
    for container in _redis_containers(pod):
        command = container.get("command") or []
        command[:] = [_MAXMEMORY_OPTION.sub(f"--maxmemory {mib}mb", part) for part in command]


def mounts_identity(pod: Object) -> bool:
    """Return True if a Redis pod or pod template can get a certificate without a restart."""
    return any(volume["name"] == "tls" for volume in pod["spec"].get("volumes") or [])


def has_pair_settings(pod: Object) -> bool:
    """Return True if a Redis pod runs as a server of a pair."""
    commands = (each.get("command") or [] for each in _redis_containers(pod["spec"]))
    return any(_PAIR_OPTION in part for command in commands for part in command)


def redis_ports(ref: ClusterRef) -> dict[str, int]:
    """Return the ports that cache nodes may use, by name."""
    plaintext = {} if ref.tls_only else {"redis": REDIS_PORT}
    return plaintext | ({"rediss": REDIS_TLS_PORT} if ref.tls else {})


def redis_services_and_budget(ref: ClusterRef) -> list[Object]:
    """Return the Services of Redis, and a pair's PodDisruptionBudget."""
    objects = [_service(ref, "redis", REDIS_SERVERS[0] if ref.pair_names else "")]
    if ref.pair_names:
        objects += [_service(ref, server, server) for server in REDIS_SERVERS]
    if ref.pair_settings:
        objects.append(_disruption_budget(ref))
    return objects


def _service(ref: ClusterRef, name: str, server: str) -> Object:
    """Return a Service for the pod of `server`, or for any Redis pod if `server` is empty.

    A cluster IP outlives its pod, so neither replication nor failover waits for a DNS update.
    """
    spec: Object = {
        "type": "ClusterIP",
        "selector": selector(ref, "redis"),
        "ports": [
            {"name": port_name, "port": port, "targetPort": port_name, "protocol": "TCP"}
            for port_name, port in redis_ports(ref).items()
        ],
    }
    if server:
        spec["selector"]["statefulset.kubernetes.io/pod-name"] = resource_name(ref, server)
    if name == server:  # a server is ready only after the cache nodes have given it a role
        spec["publishNotReadyAddresses"] = True
    return manifest(ref, "v1", "Service", resource_name(ref, name), "redis", spec=spec)


def _disruption_budget(ref: ClusterRef) -> Object:
    """Return a budget that allows a server's eviction only while the other server has a role.

    This also covers an unready pod, which may be the only complete server and still loading.
    """
    spec = {
        "minAvailable": 1,
        "unhealthyPodEvictionPolicy": "IfHealthyBudget",
        "selector": {"matchLabels": selector(ref, "redis")},
    }
    name = resource_name(ref, "redis")
    return manifest(ref, "policy/v1", "PodDisruptionBudget", name, "redis", spec=spec)


def _probes(*, pair: bool, mounts_certificate: bool) -> Object:
    def probe(script: str, period: int, failures: int) -> Object:
        return exec_probe(["sh", "-c", script], period=period, failures=failures)

    load = (
        f"{_PAIR_LOAD_CERTIFICATE if pair else _LOAD_CERTIFICATE}; " if mounts_certificate else ""
    )
    return {
        "startupProbe": probe(load + _PING, 2, 300),
        "livenessProbe": probe(load + (_RESPONDS if pair else _PING), 10, 6),
        # The disruption budget must soon learn that a standby has been dropped.
        "readinessProbe": probe(_HAS_ROLE, 2, 2) if pair else probe(_PING, 5, 3),
    }


def redis_stateful_set(cluster: DSSCluster, ref: ClusterRef) -> Object:
    """Return the Redis StatefulSet, with an append-only file and an fsync on every write."""
    pair = ref.pair_settings
    mib = affordable_mib(cluster.redis)
    start = _PAIR_START if pair else _START
    start = start.replace("MAXMEMORY", str(mib)).replace("POLICY", cluster.redis.maxmemory_policy)
    ports = [{"name": "redis", "containerPort": REDIS_PORT, "protocol": "TCP"}]
    volumes = [secret_volume("password", resource_name(ref, "redis"), "password")]
    mounts = [mount("password", PASSWORD_PATH)]
    mounts_certificate = pair or ref.tls or not ref.redis_predates_tls
    if mounts_certificate:
        ports.append({"name": "rediss", "containerPort": REDIS_TLS_PORT, "protocol": "TCP"})
        volumes.append(identity_volume(ref, "redis", optional=True))
        mounts.append(tls_mount())
    workload = Workload(
        component="redis",
        replicas=ref.redis_pods,
        service=resource_name(ref, "redis"),
        uid=REDIS_UID,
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
            **_probes(pair=pair, mounts_certificate=mounts_certificate),
            "volumeMounts": mounts,
        },
        volumes=volumes,
        storage=cluster.redis.storage,
        data_path="/data",
        grace_seconds=30,
    )
    return stateful_set(cluster, ref, workload)
