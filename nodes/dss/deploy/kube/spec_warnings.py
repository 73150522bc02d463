"""Finds the unsafe settings that stay valid, because an earlier release accepted them."""

from dss.deploy.kube.monitoring import has_metrics_token
from dss.deploy.kube.names import ClusterRef
from dss.deploy.kube.redis import affordable_mib, maxmemory_mib
from dss.deploy.model import DSSCluster


def spec_warnings(cluster: DSSCluster, ref: ClusterRef) -> list[str]:
    """Return one message, with the remedy, for each such setting."""
    warnings = [
        f"the {component} pods lack the default of resources.{part}.{name}: set it in the spec"
        for component, part, name in sorted(ref.omitted_defaults)
    ]
    is_exposed = cluster.monitoring.prometheus.enabled and cluster.service("prometheus").is_external
    if is_exposed and has_metrics_token(cluster, ref):
        warnings.append(
            "Prometheus has no login, so its external Service shows the names of all queues: set "
            "spec.monitoring.prometheus.service.type to ClusterIP, and use Grafana"
        )
    redis = cluster.redis
    if redis.enabled and affordable_mib(redis) < maxmemory_mib(redis):
        warnings.append(
            f"spec.redis.resources.limits allows only {affordable_mib(redis)} MiB of data. A new "
            "Redis stores no more, and an older one can be OOM-killed: raise the memory limit to "
            f"{2 * maxmemory_mib(redis)}Mi"
        )
    return warnings
