"""Render a cluster's NetworkPolicies.

Egress is restricted only for Redis. Other pods need DNS and possibly an external Redis, whose
addresses are unknown.
"""

from dss.deploy.kube.monitoring import has_metrics_token
from dss.deploy.kube.names import ClusterRef, Object, manifest, resource_name, selector
from dss.deploy.kube.redis import redis_ports
from dss.deploy.kube.tls import REDIS_TLS_PORT
from dss.deploy.model import (
    GRAFANA_PORT,
    HTTP_PORT,
    PEER_PORT,
    PROMETHEUS_PORT,
    ROLES,
    DSSCluster,
)

OPERATOR_LABELS = {"app.kubernetes.io/name": "dss-operator"}


def network_policies(cluster: DSSCluster, ref: ClusterRef) -> list[Object]:
    policies = [_nodes(cluster, ref)]
    if cluster.redis.enabled:
        policies.append(_redis(ref))
    if cluster.monitoring.prometheus.enabled:
        policies.append(_web(cluster, ref, "prometheus", PROMETHEUS_PORT))
    if cluster.monitoring.grafana.enabled:
        policies.append(_web(cluster, ref, "grafana", GRAFANA_PORT))
    return policies


def _port(port: int) -> list[Object]:
    return [{"protocol": "TCP", "port": port}]


def _any_node(ref: ClusterRef) -> Object:
    labels = selector(ref, "lock")
    del labels["app.kubernetes.io/component"]
    in_roles = {"key": "app.kubernetes.io/component", "operator": "In", "values": list(ROLES)}
    return {"matchLabels": labels, "matchExpressions": [in_roles]}


def _operator(ref: ClusterRef) -> Object:
    return {
        "namespaceSelector": {
            "matchLabels": {"kubernetes.io/metadata.name": ref.operator_namespace}
        },
        "podSelector": {"matchLabels": dict(OPERATOR_LABELS)},
    }


def _nodes(cluster: DSSCluster, ref: ClusterRef) -> Object:
    """Return the nodes' policy: the peer port is open to nodes, and HTTP to all pods.

    With an Ingress or an external Service, HTTP is open to any source. Ingress controllers often
    use the host network, which no pod selector matches.
    """
    http: Object = {"ports": _port(HTTP_PORT)}
    rules = [{"ports": _port(PEER_PORT), "from": [{"podSelector": _any_node(ref)}]}]
    if cluster.ingress.enabled or any(cluster.service(role).is_external for role in ROLES):
        rules.append(http)
    else:
        rules.append(http | {"from": [{"namespaceSelector": {}}]})
    if ref.operator_namespace:
        rules.append(http | {"from": [_operator(ref)]})
    spec = {"podSelector": _any_node(ref), "policyTypes": ["Ingress"], "ingress": rules}
    name = resource_name(ref, "nodes")
    return manifest(ref, "networking.k8s.io/v1", "NetworkPolicy", name, "cluster", spec=spec)


def _redis(ref: ClusterRef) -> Object:
    """Return the Redis policy: ingress from cache nodes, and replication within a pair.

    The operator may connect to the TLS port, to see which certificate Redis has loaded.
    """
    source = {"podSelector": {"matchLabels": selector(ref, "cache")}}
    rules = [{"ports": _port(port), "from": [source]} for port in redis_ports(ref).values()]
    if ref.tls and ref.operator_namespace:
        rules.append({"ports": _port(REDIS_TLS_PORT), "from": [_operator(ref)]})
    servers = {"podSelector": {"matchLabels": selector(ref, "redis")}}
    spec: Object = {**servers, "policyTypes": ["Ingress", "Egress"], "ingress": rules}
    if ref.pair_names:
        ports = [each for port in redis_ports(ref).values() for each in _port(port)]
        rules.append({"ports": ports, "from": [servers]})
        spec["egress"] = [{"ports": ports, "to": [servers]}]
    name = resource_name(ref, "redis")
    return manifest(ref, "networking.k8s.io/v1", "NetworkPolicy", name, "redis", spec=spec)


def nodes_only_policy(ref: ClusterRef, component: str, port: int) -> Object:
    """Return a policy that opens a component's port to the cluster's nodes only."""
    spec = {
        "podSelector": {"matchLabels": selector(ref, component)},
        "policyTypes": ["Ingress"],
        "ingress": [{"ports": _port(port), "from": [{"podSelector": _any_node(ref)}]}],
    }
    name = resource_name(ref, component)
    return manifest(ref, "networking.k8s.io/v1", "NetworkPolicy", name, component, spec=spec)


def _web(cluster: DSSCluster, ref: ClusterRef, component: str, port: int) -> Object:
    """Return a NetworkPolicy that opens Prometheus's or Grafana's port to its own namespace.

    Prometheus has no login, so it admits only Grafana if the names of queues need a token. Other
    users connect with `kubectl port-forward`, or an external Service.
    """
    is_external = cluster.service(component).is_external
    is_private = component == "prometheus" and has_metrics_token(cluster, ref)
    pods = {"matchLabels": selector(ref, "grafana")} if is_private else {}
    sources: Object = {} if is_external else {"from": [{"podSelector": pods}]}
    spec = {
        "podSelector": {"matchLabels": selector(ref, component)},
        "policyTypes": ["Ingress"],
        "ingress": [{"ports": _port(port), **sources}],
    }
    name = resource_name(ref, component)
    return manifest(ref, "networking.k8s.io/v1", "NetworkPolicy", name, component, spec=spec)
