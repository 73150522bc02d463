"""Render a DSSCluster as Kubernetes objects.

Rendering is deterministic and never contacts the API server. Comparing the result with the live
objects is the job of `dss_operator`.

If you change how a pod template is rendered, the next operator upgrade restarts those pods in every
cluster. The same applies to a ConfigMap whose checksum is in a pod template.

* A cluster's objects: `nodes.py`, `redis.py`, `monitoring.py`, `services.py`, `ingress.py`,
  `policies.py`, `secrets.py` and `tls.py`. `restore.py` adds the init containers of a restore.
* Short-lived pods: `backup.py` for a DSSBackup, `move.py` for a member's move, and `trial.py` for a
  new image. `peer_rules.py` adapts a member's scheduling rules for a move.
* The operator's own objects: `rbac.py` and `crd_protection.py`.
* Building blocks: `names.py`, `pods.py` and `quantity.py`.
* Users' settings: `override_checks.py` validates a `podTemplate`, and `overrides.py` merges it.
  `spec_warnings.py` finds settings that are valid but unsafe.
"""

from typing import Final

from dss.deploy.kube.ingress import ingress
from dss.deploy.kube.monitoring import (
    grafana_config_map,
    grafana_stateful_set,
    prometheus_config_map,
    prometheus_stateful_set,
    service_monitor,
)
from dss.deploy.kube.names import ClusterRef, Object
from dss.deploy.kube.nodes import (
    disruption_budget,
    node_services,
    node_stateful_set,
    peers_config_map,
    service_account,
)
from dss.deploy.kube.policies import network_policies
from dss.deploy.kube.redis import redis_services_and_budget, redis_stateful_set
from dss.deploy.kube.restore import with_restore
from dss.deploy.kube.secrets import render_secrets, secret_names
from dss.deploy.kube.services import http_service
from dss.deploy.model import GRAFANA_PORT, PROMETHEUS_PORT, ROLES, DSSCluster, ensure_valid

__all__ = [
    "MANAGED_KINDS",
    "OPTIONAL_KINDS",
    "ClusterRef",
    "Object",
    "render_objects",
    "render_secrets",
    "secret_names",
]

MANAGED_KINDS: Final = (
    ("v1", "ServiceAccount", "serviceaccounts"),
    ("v1", "ConfigMap", "configmaps"),
    ("v1", "Service", "services"),
    ("policy/v1", "PodDisruptionBudget", "poddisruptionbudgets"),
    ("networking.k8s.io/v1", "NetworkPolicy", "networkpolicies"),
    ("apps/v1", "StatefulSet", "statefulsets"),
    ("networking.k8s.io/v1", "Ingress", "ingresses"),
)
"""The (apiVersion, kind, plural) of each kind that a cluster owns, in apply order.

Secrets are not listed here, because the operator reads them by name.
"""
OPTIONAL_KINDS: Final = (("monitoring.coreos.com/v1", "ServiceMonitor", "servicemonitors"),)
"""The Kubernetes kinds that a cluster may own, but whose third-party CRD may not be installed.

A 404 on listing such a kind means that there are no objects of it.
"""


def render_objects(cluster: DSSCluster, ref: ClusterRef) -> list[Object]:
    """Return all of a cluster's objects except its Secrets, in apply order.

    Raises:
        ConfigProblem: the model is invalid.
    """
    ensure_valid(cluster)
    monitoring = cluster.monitoring
    objects = [service_account(ref), peers_config_map(cluster, ref)]
    objects += node_services(cluster, ref)
    objects += [disruption_budget(ref, role) for role in ROLES]
    objects += network_policies(cluster, ref)
    if cluster.redis.enabled:
        objects += [*redis_services_and_budget(ref), redis_stateful_set(cluster, ref)]
    objects += [node_stateful_set(cluster, ref, role) for role in ROLES]
    if monitoring.prometheus.enabled:
        config = prometheus_config_map(cluster, ref)
        service = http_service(cluster, ref, "prometheus", PROMETHEUS_PORT)
        objects += [config, service, prometheus_stateful_set(cluster, ref, config)]
    if monitoring.grafana.enabled:
        config = grafana_config_map(ref)
        service = http_service(cluster, ref, "grafana", GRAFANA_PORT)
        objects += [config, service, grafana_stateful_set(cluster, ref, config)]
    if monitoring.service_monitor:
        objects.append(service_monitor(cluster, ref))
    if cluster.ingress.enabled:
        objects.append(ingress(cluster, ref))
    switches = {
        "PodDisruptionBudget": cluster.policies.disruption_budgets,
        "NetworkPolicy": cluster.policies.network_policies,
    }
    objects = with_restore(objects, cluster, ref)
    return [obj for obj in objects if switches.get(obj["kind"]) is not False]
