"""Render a cluster's TLS objects, and define the names that its certificates must have.

Each component (a node role, or Redis) mounts its own *identity* Secret, which holds a certificate,
its key and the CA bundle. The operator fills these Secrets, even if the user supplies the
certificates, so that pods receive only files that have been validated.
"""

from collections.abc import Mapping
from typing import Final

from dss.deploy.kube.names import (
    REDIS_SERVERS,
    ClusterRef,
    Object,
    headless_name,
    manifest,
    peer_host,
    resource_name,
    service_host,
)
from dss.deploy.kube.pods import SECRET_MODE, config_volume, mount
from dss.deploy.model import ROLES, DSSCluster

CERTIFICATE: Final = "tls.crt"
KEY: Final = "tls.key"
BUNDLE: Final = "ca.crt"
ANCHORS: Final = "anchors.crt"
"""The bundle with each CA marked as a trust anchor, with which a standby verifies its primary."""
TLS_PATH: Final = "/etc/dss/tls"
CA_FILE: Final = f"{TLS_PATH}/{BUNDLE}"
REDIS_TLS_PORT: Final = 6_380


def components(cluster: DSSCluster) -> tuple[str, ...]:
    """Return the components that need a certificate."""
    return (*ROLES, "redis") if cluster.redis.enabled else ROLES


def identity_name(cluster_name: str, component: str) -> str:
    return f"{cluster_name}-{component}-identity"


def authority_name(cluster_name: str) -> str:
    """Return the name of the Secret that holds the operator's CA. No pod mounts it."""
    return f"{cluster_name}-ca-key"


def bundle_name(cluster_name: str) -> str:
    """Return the name of the ConfigMap from which clients get the CA bundle."""
    return f"{cluster_name}-ca"


def tls_secret_names(cluster_name: str) -> tuple[str, ...]:
    """Return the names of all Secrets that a cluster may own because of TLS."""
    identities = (identity_name(cluster_name, each) for each in (*ROLES, "redis"))
    return (authority_name(cluster_name), *identities)


def required_hosts(cluster: DSSCluster, ref: ClusterRef, component: str) -> list[str]:
    """Return the names against which nodes, the operator and Prometheus verify a component."""
    hosts = [service_host(ref, component)]
    if component in ROLES:
        ordinals = range(1, cluster.replicas(component) + 1)
        hosts += [peer_host(ref, component, ordinal) for ordinal in ordinals]
    elif ref.pair_names and ref.served:  # a new cluster falls back to one Redis instead
        hosts += [service_host(ref, server) for server in REDIS_SERVERS]
    if component == "lock" and cluster.restore_from.claim_name and not ref.served:
        hosts.append(service_host(ref, "restore"))
    return hosts


def issued_hosts(cluster: DSSCluster, ref: ClusterRef, component: str) -> tuple[str, ...]:
    """Return the names in a certificate that the operator issues.

    A wildcard covers the pods, so that scaling needs no new certificate. The loopback names are for
    `kubectl port-forward`.
    """
    service = resource_name(ref, component)
    in_dns = [service_host(ref, component)]
    hosts = [service, f"{service}.{ref.namespace}"]
    if component in ROLES:
        in_dns.append(f"*.{headless_name(ref, component)}.{ref.namespace}.svc")
        hosts += ["localhost", "127.0.0.1"]
    elif ref.pair_names or cluster.redis.replicas == len(REDIS_SERVERS):
        in_dns += [service_host(ref, server) for server in REDIS_SERVERS]
    if component == "lock" and cluster.restore_from.claim_name:
        hosts.append(service_host(ref, "restore"))
    return (*in_dns, *(f"{host}.cluster.local" for host in in_dns), *hosts)


def identity_volume(ref: ClusterRef, component: str, *, optional: bool = False) -> Object:
    source = {"secretName": identity_name(ref.name, component), "defaultMode": SECRET_MODE}
    return {"name": "tls", "secret": source | ({"optional": True} if optional else {})}


def bundle_volume(ref: ClusterRef) -> Object:
    """Return the volume of a pod that is only a client of the nodes."""
    return config_volume("tls", bundle_name(ref.name))


def tls_mount() -> Object:
    """Return the mount of either volume. Kubernetes would never update a `subPath` mount."""
    return mount("tls", TLS_PATH)


def tls_environment(mode: str) -> dict[str, str]:
    return {
        "TLS": mode,
        "TLS_CERT_FILE": f"{TLS_PATH}/{CERTIFICATE}",
        "TLS_KEY_FILE": f"{TLS_PATH}/{KEY}",
        "TLS_CA_FILE": CA_FILE,
    }


def tls_secret(ref: ClusterRef, name: str, values: Mapping[str, str]) -> Object:
    return manifest(ref, "v1", "Secret", name, "cluster", type="Opaque", stringData=dict(values))


def bundle_config_map(ref: ClusterRef, bundle: str) -> Object:
    name = bundle_name(ref.name)
    return manifest(ref, "v1", "ConfigMap", name, "cluster", data={BUNDLE: bundle})
