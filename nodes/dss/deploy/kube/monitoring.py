"""Render a cluster's Prometheus, Grafana and ServiceMonitor.

The alert rules and the dashboards are shared with the Compose stack; alerts.py and dashboards.py
define them.
"""

import hashlib
import re
from typing import Final

from dss.deploy.kube.names import (
    TLS_MODE,
    ClusterRef,
    Object,
    headless_name,
    manifest,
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
from dss.deploy.kube.secrets import METRICS
from dss.deploy.kube.tls import BUNDLE, CA_FILE, bundle_name, bundle_volume, tls_mount
from dss.deploy.model import GRAFANA_PORT, PROMETHEUS_PORT, ROLES, DSSCluster
from dss.deploy.monitoring.render_grafana import render_dashboards
from dss.deploy.monitoring.render_prometheus import (
    SCRAPE_INTERVAL,
    ScrapeTls,
    dns_jobs,
    operator_job,
    render_dashboard_provider,
    render_datasource,
    render_prometheus,
    render_rules,
    with_token,
)
from dss.deploy.spec import GRAFANA_IMAGE, PROMETHEUS_IMAGE, AlertmanagerSpec

PROMETHEUS_UID: Final = 65_534
GRAFANA_UID: Final = 472
OPERATOR_METRICS: Final = "dss-operator-metrics"
"""The name of the operator's metrics Service in manifests/operator.yaml."""
OPERATOR_METRICS_PORT: Final = 8_080
GRAFANA_SECRET_PATH: Final = "/etc/dss/grafana"  # noqa: S105 - a path
TOKEN_VOLUME: Final = "dss-metrics-token"  # noqa: S105 - a name
_TOKEN_PATH: Final = f"/etc/dss/{TOKEN_VOLUME}"


def has_metrics_token(cluster: DSSCluster, ref: ClusterRef) -> bool:
    """Return True if the cluster's Prometheus scrapes with a token, and so knows queue names."""
    return cluster.auth.enabled and not ref.prometheus_predates_token


def prometheus_config_map(cluster: DSSCluster, ref: ClusterRef) -> Object:
    services = {role: f"{headless_name(ref, role)}.{ref.namespace}.svc" for role in ROLES}
    # SRV records end in the Kubernetes cluster's domain, which a certificate need not name.
    tls = {role: ScrapeTls(CA_FILE, service_host(ref, role)) for role in ROLES if ref.https}
    jobs = dns_jobs({role: f"_http._tcp.{name}" for role, name in services.items()}, tls)
    if has_metrics_token(cluster, ref):
        jobs = with_token(jobs, f"{_TOKEN_PATH}/{METRICS}")
    if ref.operator_namespace:
        address = f"{OPERATOR_METRICS}.{ref.operator_namespace}.svc:{OPERATOR_METRICS_PORT}"
        jobs.append(operator_job(address, ref.namespace, ref.name))
    targets = [
        _alertmanager(*each) for each in enumerate(cluster.monitoring.prometheus.alertmanagers)
    ]
    data = {
        "prometheus.yml": render_prometheus(
            cluster, jobs=jobs, name=ref.cluster_id, alertmanagers=targets
        ),
        "rules.yml": render_rules(cluster, operator=bool(ref.operator_namespace)),
    }
    name = resource_name(ref, "prometheus")
    return manifest(ref, "v1", "ConfigMap", name, "prometheus", data=data)


def _alertmanager(index: int, spec: AlertmanagerSpec) -> Object:
    scheme, _, address, *path = spec.url.split("/")
    config: Object = {
        "scheme": scheme.removesuffix(":"),
        "path_prefix": f"/{'/'.join(path)}",
        "static_configs": [{"targets": [address]}],
    }
    for volume, _, key in _alertmanager_secrets(index, spec):
        file = f"/etc/dss/{volume}/{key}"
        if key == "password":
            config["basic_auth"] = {"username": spec.username, "password_file": file}
        elif key == "token":
            config["authorization"] = {"credentials_file": file}
        else:
            config["tls_config"] = {"ca_file": file}
    return config


def _alertmanager_secrets(index: int, spec: AlertmanagerSpec) -> list[tuple[str, str, str]]:
    """Return the volume, Secret and key of each file that Prometheus needs for an Alertmanager."""
    files = [
        (f"alertmanager-{index}-ca", spec.ca_secret_name, "ca.crt"),
        (f"alertmanager-{index}-auth", spec.secret_name, "password" if spec.username else "token"),
    ]
    return [(volume, secret, key) for volume, secret, key in files if secret]


def grafana_config_map(ref: ClusterRef) -> Object:
    prometheus = f"http://{resource_name(ref, 'prometheus')}.{ref.namespace}.svc:{PROMETHEUS_PORT}"
    data = {
        "datasource.yml": render_datasource(prometheus),
        "provider.yml": render_dashboard_provider(),
        **render_dashboards(),
    }
    name = resource_name(ref, "grafana")
    return manifest(ref, "v1", "ConfigMap", name, "grafana", data=data)


def prometheus_stateful_set(cluster: DSSCluster, ref: ClusterRef, config: Object) -> Object:
    """Return the Prometheus StatefulSet. It finds nodes by DNS, without the Kubernetes API."""
    spec = cluster.monitoring.prometheus
    name = resource_name(ref, "prometheus")
    volumes = [config_volume("config", name), *[bundle_volume(ref)] * ref.https]
    mounts = [mount("config", "/etc/prometheus"), *[tls_mount()] * ref.https]
    if has_metrics_token(cluster, ref):
        volumes.append(secret_volume(TOKEN_VOLUME, resource_name(ref, "tokens"), METRICS))
        mounts.append(mount(TOKEN_VOLUME, _TOKEN_PATH))
    for index, alertmanager in enumerate(spec.alertmanagers):
        for volume, secret, key in _alertmanager_secrets(index, alertmanager):
            volumes.append(secret_volume(volume, secret, key))
            mounts.append(mount(volume, f"/etc/dss/{volume}"))
    workload = Workload(
        component="prometheus",
        replicas=1,
        service=name,
        uid=PROMETHEUS_UID,
        container={
            "image": spec.image or PROMETHEUS_IMAGE,
            "args": [
                "--config.file=/etc/prometheus/prometheus.yml",
                "--storage.tsdb.path=/prometheus",
                "--storage.tsdb.retention.time=7d",
                "--storage.tsdb.retention.size=1GB",
            ],
            "ports": [{"name": "http", "containerPort": PROMETHEUS_PORT, "protocol": "TCP"}],
            "resources": resources(
                spec.resources, {"cpu": "50m", "memory": "128Mi"}, {"memory": "512Mi"}
            ),
            "startupProbe": http_probe("/-/ready", "http", period=2, failures=300),
            "livenessProbe": http_probe("/-/healthy", "http", period=10, failures=6),
            "readinessProbe": http_probe("/-/ready", "http", period=5, failures=3),
            "volumeMounts": mounts,
        },
        volumes=volumes,
        storage=spec.storage,
        data_path="/prometheus",
        grace_seconds=60,
        config=checksum(config),
    )
    return stateful_set(cluster, ref, workload)


def grafana_stateful_set(cluster: DSSCluster, ref: ClusterRef, config: Object) -> Object:
    """Return the Grafana StatefulSet. Grafana is provisioned from files and needs no PVC."""
    spec = cluster.monitoring.grafana
    name = resource_name(ref, "grafana")
    environment = {
        "GF_SECURITY_ADMIN_USER__FILE": f"{GRAFANA_SECRET_PATH}/admin-user",
        "GF_SECURITY_ADMIN_PASSWORD__FILE": f"{GRAFANA_SECRET_PATH}/admin-password",
        "GF_ANALYTICS_REPORTING_ENABLED": "false",
        "GF_ANALYTICS_CHECK_FOR_UPDATES": "false",
        "GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES": "false",
        "GF_PLUGINS_PREINSTALL_DISABLED": "true",
        "GF_USERS_ALLOW_SIGN_UP": "false",
        "GF_LOG_MODE": "console",
        "GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH": "/etc/grafana/dashboards/dss.json",
    }
    secret = secret_volume("admin", name, "admin-user")
    secret["secret"]["items"].append({"key": "admin-password", "path": "admin-password"})
    workload = Workload(
        component="grafana",
        replicas=1,
        service=name,
        uid=GRAFANA_UID,
        container={
            "image": spec.image or GRAFANA_IMAGE,
            "env": [{"name": key, "value": value} for key, value in environment.items()],
            "ports": [{"name": "http", "containerPort": GRAFANA_PORT, "protocol": "TCP"}],
            "resources": resources(
                spec.resources, {"cpu": "50m", "memory": "128Mi"}, {"memory": "512Mi"}
            ),
            "startupProbe": http_probe("/api/health", "http", period=3, failures=100),
            "livenessProbe": http_probe("/api/health", "http", period=10, failures=6),
            "readinessProbe": http_probe("/api/health", "http", period=5, failures=3),
            "volumeMounts": [
                mount("datasources", "/etc/grafana/provisioning/datasources"),
                mount("providers", "/etc/grafana/provisioning/dashboards"),
                mount("dashboards", "/etc/grafana/dashboards"),
                mount("admin", GRAFANA_SECRET_PATH),
            ],
        },
        volumes=[
            config_volume("datasources", name, ("datasource.yml",)),
            config_volume("providers", name, ("provider.yml",)),
            config_volume("dashboards", name, tuple(render_dashboards())),
            secret,
        ],
        storage=None,
        data_path="/var/lib/grafana",
        grace_seconds=30,
        config=checksum(config),
    )
    return stateful_set(cluster, ref, workload)


def service_monitor(cluster: DSSCluster, ref: ClusterRef) -> Object:
    """Return a ServiceMonitor with which the user's Prometheus Operator scrapes the nodes.

    The Prometheus Operator defines this kind, so a Kubernetes cluster may lack the CRD for it.
    """
    labels = selector(ref, "lock")
    del labels["app.kubernetes.io/component"]
    endpoints = [_tls_endpoint(ref, role) for role in ROLES] if ref.https else [nodes_endpoint()]
    if cluster.auth.enabled:
        credentials = {"name": resource_name(ref, "tokens"), "key": METRICS}
        endpoints = [each | {"authorization": {"credentials": credentials}} for each in endpoints]
    spec = {"selector": {"matchLabels": labels}, "endpoints": endpoints}
    name = resource_name(ref, "nodes")
    return manifest(ref, "monitoring.coreos.com/v1", "ServiceMonitor", name, "cluster", spec=spec)


def _tls_endpoint(ref: ClusterRef, role: str) -> Object:
    authority = {"configMap": {"name": bundle_name(ref.name), "key": BUNDLE}}
    tls = {"ca": authority, "serverName": service_host(ref, role)}
    return nodes_endpoint(role) | {"scheme": "https", "tlsConfig": tls}


def all_clusters_endpoint() -> Object:
    """Return a ServiceMonitor endpoint that scrapes the nodes of any cluster, with or without TLS.

    It cannot verify certificates, because each cluster has its own CA. Nor can it read a cluster's
    metrics token, because a ServiceMonitor may use only the Secrets of its own namespace.
    """
    endpoint = nodes_endpoint()
    mode = f"__meta_kubernetes_pod_annotation_{re.sub(r'[./]', '_', TLS_MODE)}"
    endpoint["relabelings"].append(_label("__scheme__", mode, "allow|require", "https"))
    return endpoint | {"tlsConfig": {"insecureSkipVerify": True}}


def nodes_endpoint(role: str = "") -> Object:
    """Return a ServiceMonitor endpoint that scrapes each node once and sets its labels.

    Each node role (lock, queue or cache) has two Services. Only the headless one is scraped,
    because it also lists the nodes that are not ready, and the `up` metric must cover those.

    Args:
        role: the only role to scrape. The default is all of them.
    """
    roles = role or "|".join(ROLES)
    service, pod = "__meta_kubernetes_service_name", "__meta_kubernetes_pod_name"
    relabelings = [
        {"action": "keep", "sourceLabels": [service], "regex": f".+-(?:{roles})-nodes"},
        _label("job", service, f".+-({roles})-nodes", "dss-$1"),
        _label("node", pod, rf".+-((?:{roles})-\d+)", "$1"),
        _label("cluster", service, f"(.+)-(?:{roles})-nodes", "$1"),
    ]
    return {
        "port": "http",
        "path": "/metrics",
        "interval": SCRAPE_INTERVAL,
        "relabelings": relabelings,
    }


def operator_endpoint() -> Object:
    """Return a ServiceMonitor endpoint that scrapes the operator.

    It sets `honorLabels`, because the labels on the operator's time series name the DSS cluster
    that each series describes. Prometheus must not replace them with the operator pod's labels.
    """
    return {
        "port": "metrics",
        "path": "/metrics",
        "interval": SCRAPE_INTERVAL,
        "honorLabels": True,
        "relabelings": [{"action": "replace", "targetLabel": "job", "replacement": "operator"}],
    }


def _label(name: str, source: str, regex: str, value: str) -> Object:
    return {
        "action": "replace",
        "sourceLabels": [source],
        "regex": regex,
        "targetLabel": name,
        "replacement": value,
    }


def checksum(config_map: Object) -> str:
    """Return a digest of a ConfigMap's data, for the pod template.

    Prometheus and Grafana read their files only at startup, so a change must restart the pod.
    """
    text = "\0".join(f"{key}\0{value}" for key, value in sorted(config_map["data"].items()))
    return hashlib.sha256(text.encode()).hexdigest()[:16]
