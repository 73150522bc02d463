"""Render the Service to which a component's clients connect."""

from dss.deploy.kube.ingress import backend_annotations
from dss.deploy.kube.names import ClusterRef, Object, manifest, resource_name, selector
from dss.deploy.model import ROLES, DSSCluster


def http_service(cluster: DSSCluster, ref: ClusterRef, component: str, port: int) -> Object:
    """Return the Service for a component's HTTP port, with the user's type and annotations."""
    given, is_node = cluster.service(component), component in ROLES
    spec: Object = {
        "type": given.type or "ClusterIP",
        "selector": selector(ref, component),
        "ports": [{"name": "http", "port": port, "targetPort": "http", "protocol": "TCP"}],
    }
    if given.load_balancer_source_ranges:
        spec["loadBalancerSourceRanges"] = given.load_balancer_source_ranges
    if is_node:
        spec |= ip_families(cluster)
    service = manifest(ref, "v1", "Service", resource_name(ref, component), component, spec=spec)
    if annotations := (backend_annotations(cluster, ref) if is_node else {}) | given.annotations:
        service["metadata"]["annotations"] = annotations
    return service


def ip_families(cluster: DSSCluster) -> Object:
    """Return the fields that make a Service of the nodes dual-stack, if they listen on IPv6."""
    return {"ipFamilyPolicy": "PreferDualStack"} if cluster.network.ipv6 else {}
