"""Finds the unsafe settings that stay valid, because an earlier release accepted them."""

from __future__ import annotations

from dss.deploy.kube.names import ClusterRef
from dss.deploy.kube.redis import affordable_mib, maxmemory_mib
from dss.deploy.model import DSSCluster


def spec_warnings(cluster: DSSCluster, ref: ClusterRef) -> list[str]:
    """Return one message, with the remedy, for each such setting."""
    warnings = [
        f"the {component} pods lack the default of resources.{part}.{name}: set it in the spec"
        for component, part, name in sorted(ref.omitted_defaults)
    ]
    redis = cluster.redis
    if redis.enabled and affordable_mib(redis) < maxmemory_mib(redis):
        warnings.append(
            f"spec.redis.resources.limits allows only {affordable_mib(redis)} MiB of data. A new "
            "Redis stores no more, and an older one can be OOM-killed: raise the memory limit to "
            f"{2 * maxmemory_mib(redis)}Mi"
        )
    return warnings
