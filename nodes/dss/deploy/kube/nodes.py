"""Render the lock, queue and cache nodes: peer lists, Services and StatefulSets."""

import json
from typing import Any, Final

from dss.deploy.kube.names import (
    REDIS_SERVERS,
    ClusterRef,
    Object,
    headless_name,
    manifest,
    peer_host,
    resource_name,
    selector,
    service_host,
)
from dss.deploy.kube.pods import (
    Workload,
    config_volume,
    http_probe,
    mount,
    resources,
    secret_volume,
    stateful_set,
)
from dss.deploy.kube.services import http_service, ip_families
from dss.deploy.kube.tls import (
    CA_FILE,
    REDIS_TLS_PORT,
    identity_volume,
    tls_environment,
    tls_mount,
)
from dss.deploy.model import (
    HTTP_PORT,
    PEER_PORT,
    REDIS_PORT,
    ROLES,
    DSSCluster,
    cluster_environment,
)
from dss.server.config.variables import PEER_LISTS

NODE_UID: Final = 10_001
"""The user id in the node image. It must stay the same, because it owns the existing volumes."""
GRACE_SECONDS: Final = 30
"""The termination grace period: twice the 15 s that a node's graceful shutdown may take."""
PEERS_PATH: Final = "/etc/dss/peers"
SECRET_PATH: Final = "/etc/dss/cluster"  # noqa: S105 - a path
AUTH_PATH: Final = "/etc/dss/auth"
MEMORY_PATH: Final = "/etc/dss/memory"
MEMORY_CA_PATH: Final = "/etc/dss/memory-ca"
NO_AUTH: Final = "NO_AUTH"
POD_INDEX_LABEL: Final = "apps.kubernetes.io/pod-index"


def peers_config_map(cluster: DSSCluster, ref: ClusterRef) -> Object:
    """Return the ConfigMap that lists the ids and addresses of all nodes.

    Pods read the lists from mounted files, which Kubernetes updates without a pod restart.
    """
    data = {
        name: json.dumps(
            [
                {
                    "id": member.id,
                    "host": peer_host(ref, member.role, member.ordinal),
                    "port": HTTP_PORT,
                    "peer_port": PEER_PORT,
                }
                for member in cluster.members()
                if member.role == role
            ]
        )
        for name, role in PEER_LISTS.items()
    }
    name = resource_name(ref, "peers")
    return manifest(ref, "v1", "ConfigMap", name, "cluster", data=data)


def node_services(cluster: DSSCluster, ref: ClusterRef) -> list[Object]:
    """Return two Services per node role: a headless one for pod DNS names, and one for clients."""
    found = []
    for role in ROLES:
        http = {"name": "http", "port": HTTP_PORT, "targetPort": "http", "protocol": "TCP"}
        peer = {"name": "peer", "port": PEER_PORT, "targetPort": "peer", "protocol": "TCP"}
        headless = {
            "clusterIP": "None",
            # Nodes must reach each other before they are ready, because readiness needs a quorum.
            "publishNotReadyAddresses": True,
            "selector": selector(ref, role),
            "ports": [http, peer],
            **ip_families(cluster),
        }
        found.append(manifest(ref, "v1", "Service", headless_name(ref, role), role, spec=headless))
        found.append(http_service(cluster, ref, role, HTTP_PORT))
    return found


def node_stateful_set(cluster: DSSCluster, ref: ClusterRef, role: str) -> Object:
    parts: dict[str, Any] = {"lock": cluster.lock, "queue": cluster.queue, "cache": cluster.cache}
    part = parts[role]
    volumes = [
        config_volume("peers", resource_name(ref, "peers")),
        secret_volume("cluster-secret", resource_name(ref, "cluster"), "cluster-secret"),
    ]
    mounts = [mount("peers", PEERS_PATH), mount("cluster-secret", SECRET_PATH)]
    if cluster.auth.enabled:
        volumes.append(secret_volume("auth", resource_name(ref, "auth"), "tokens.json"))
        mounts.append(mount("auth", AUTH_PATH))
    memory = memory_secret(cluster, ref) if role == "cache" else None
    if memory:
        volumes.append(secret_volume("memory", *memory))
        mounts.append(mount("memory", MEMORY_PATH))
    if role == "cache" and cluster.redis.ca_secret_name:
        volumes.append(secret_volume("memory-ca", cluster.redis.ca_secret_name, "ca.crt"))
        mounts.append(mount("memory-ca", MEMORY_CA_PATH))
    if ref.tls:
        volumes.append(identity_volume(ref, role))
        mounts.append(tls_mount())
    workload = Workload(
        component=role,
        replicas=part.replicas,
        service=headless_name(ref, role),
        uid=NODE_UID,
        container={
            "image": cluster.image,
            "env": node_environment(cluster, ref, role),
            "ports": [
                {"name": "http", "containerPort": HTTP_PORT, "protocol": "TCP"},
                {"name": "peer", "containerPort": PEER_PORT, "protocol": "TCP"},
            ],
            "resources": resources(part.resources, *_default_resources(cluster, role)),
            # Allow ten minutes: a node may read gigabytes of log before it starts listening.
            "startupProbe": http_probe("/healthz", "http", period=2, failures=300, tls=ref.tls),
            "livenessProbe": http_probe("/healthz", "http", period=10, failures=6, tls=ref.tls),
            "readinessProbe": http_probe("/readyz", "http", period=3, failures=3, tls=ref.tls),
            # Keep serving until the endpoints and the ingress have removed the pod.
            "lifecycle": {"preStop": {"sleep": {"seconds": 3}}},
            "volumeMounts": mounts,
        },
        volumes=volumes,
        storage=part.storage,
        data_path="/data",
        grace_seconds=GRACE_SECONDS,
        tls_mode=ref.tls_mode,
    )
    return stateful_set(cluster, ref, workload)


def node_environment(cluster: DSSCluster, ref: ClusterRef, role: str) -> list[Object]:
    """Return the environment of the lock, queue or cache pods.

    Secrets and peer lists are passed as files.
    """
    index = {"fieldRef": {"apiVersion": "v1", "fieldPath": f"metadata.labels['{POD_INDEX_LABEL}']"}}
    plain = {
        "NODE_ID": f"{role}-$(POD_INDEX)",
        "NODE_ROLE": role,
        "DATA_DIR": "/data",
        # Listen on all addresses, because the pod's IP is not known in advance.
        "BIND_HOST": "*" if cluster.network.ipv6 else "0.0.0.0",  # noqa: S104
    }
    plain |= {f"{name}_FILE": f"{PEERS_PATH}/{name}" for name in PEER_LISTS}
    plain |= cluster_environment(cluster) | {"CLUSTER_ID": ref.cluster_id}
    plain |= {"CLUSTER_SECRET_FILE": f"{SECRET_PATH}/cluster-secret", "LOG_FORMAT": "json"}
    if cluster.auth.enabled:
        plain["AUTH_TOKENS_FILE"] = f"{AUTH_PATH}/tokens.json"
    else:
        plain[NO_AUTH] = "1"
        if hosts := [*filter(None, [cluster.ingress.host]), *cluster.auth.allowed_hosts]:
            plain["ALLOWED_HOSTS"] = ",".join(hosts)
    if role == "cache":
        memory = memory_secret(cluster, ref)
        if memory:
            plain["MEMORY_URL_FILE"] = f"{MEMORY_PATH}/{memory[1]}"
        else:
            plain["MEMORY_URL"] = cluster.redis.external_url
        if cluster.redis.ca_secret_name:
            # The operator cannot add `ssl_ca_certs` to a URL in the user's Secret, so it sets
            # OpenSSL's default CA file.
            plain["SSL_CERT_FILE"] = f"{MEMORY_CA_PATH}/ca.crt"
        elif cluster.redis.enabled and ref.tls:
            # Replace the system's bundle. The node would parse it for every connection to Redis,
            # which on a busy machine takes longer than the connect timeout.
            plain["SSL_CERT_FILE"] = CA_FILE
    if ref.tls:
        plain |= tls_environment(ref.tls_mode)
    if cluster.feature_level_max:
        plain["FEATURE_LEVEL_MAX"] = str(cluster.feature_level_max)
    if role == "lock" and ref.test_mode:
        plain |= {"ALLOW_TEST_MODE": "1", "TEST_MODE": ref.test_mode}
    found: list[Object] = [{"name": "POD_INDEX", "valueFrom": index}]
    return found + [{"name": name, "value": value} for name, value in plain.items()]


def without_no_auth(spec: Object) -> Object:
    """Return a pod spec without the variable NO_AUTH, which only permits a node to start."""
    containers = [
        container | {"env": [each for each in container.get("env", ()) if each["name"] != NO_AUTH]}
        for container in spec["containers"]
    ]
    return spec | {"containers": containers}


def memory_secret(cluster: DSSCluster, ref: ClusterRef) -> tuple[str, str] | None:
    """Return the name and key of the Secret that holds the URL of the cache's backing store.

    Return None if the spec gives the URL directly, in `spec.redis.externalUrl`.
    """
    if cluster.redis.secret_ref.name:
        return cluster.redis.secret_ref.name, cluster.redis.secret_ref.key
    if cluster.redis.external_url:
        return None
    # Each URL has its own key, because all cache nodes exit at once if their URL file changes.
    # Redis gets its certificate last, so it is certain to speak TLS only in the mode `require`.
    return resource_name(ref, "redis"), _url_key(tls=ref.tls_mode == "require", pair=ref.pair_url)


def memory_urls(ref: ClusterRef, password: str) -> dict[str, str]:
    """Return each URL of the managed Redis that a cache pod may use, by its key in the Secret."""
    return {
        _url_key(tls=tls, pair=pair): _memory_url(ref, password, tls=tls, pair=pair)
        for tls in (False, ref.tls)
        for pair in (False, ref.pair_names)
    }


def uses_pair_url(pod: Object) -> bool:
    """Return True if a cache pod or pod template mounts a URL of the managed pair."""
    volumes = (each for each in pod["spec"].get("volumes") or [] if each["name"] == "memory")
    items = (item for each in volumes for item in each.get("secret", {}).get("items") or [])
    return any(item["key"].startswith("pair-") for item in items)


def _url_key(*, tls: bool, pair: bool) -> str:
    return f"{'pair-' if pair else ''}{'tls-' if tls else ''}url"


def _memory_url(ref: ClusterRef, password: str, *, tls: bool, pair: bool) -> str:
    scheme, port = ("rediss", REDIS_TLS_PORT) if tls else ("redis", REDIS_PORT)
    services = REDIS_SERVERS if pair else ("redis",)
    hosts = ",".join(f"{service_host(ref, service)}:{port}" for service in services)
    return f"{scheme}{'+pair' if pair else ''}://:{password}@{hosts}/0"


def _default_resources(cluster: DSSCluster, role: str) -> tuple[Object, Object]:
    """Return a node role's default resource requests and limits (docs/operations/production.md)."""
    limit_mib = 512
    if role == "cache":
        limit_mib = 256 + cluster.cache.capacity_mib * 3 // 2
    return {"cpu": "50m", "memory": "128Mi"}, {"memory": f"{limit_mib}Mi"}


def disruption_budget(ref: ClusterRef, role: str) -> Object:
    """Return a node role's PodDisruptionBudget, which by default allows one eviction at a time.

    An unready pod can always be evicted; otherwise it would block the drain of its machine.
    """
    spec = {
        "maxUnavailable": ref.unavailable.get(role, 1),
        "unhealthyPodEvictionPolicy": "AlwaysAllow",
        "selector": {"matchLabels": selector(ref, role)},
    }
    name = resource_name(ref, role)
    return manifest(ref, "policy/v1", "PodDisruptionBudget", name, role, spec=spec)


def service_account(ref: ClusterRef) -> Object:
    """Return the pods' ServiceAccount. It mounts no token, as no pod calls the API server."""
    name = resource_name(ref, "nodes")
    return manifest(
        ref, "v1", "ServiceAccount", name, "cluster", automountServiceAccountToken=False
    )
