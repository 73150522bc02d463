"""Moves each node role's image and pod count towards the spec, and renders the objects for them.

A *stage* is the image and pod count that the lock, queue or cache nodes should have right now.
"""

from collections.abc import Mapping
from http import HTTPStatus
from typing import Final

from msgspec.structs import replace

from dss.deploy.kube import render_objects
from dss.deploy.kube.nodes import peers_config_map
from dss.deploy.model import ROLES, DSSCluster
from dss_operator.changes.context import ReconcileContext
from dss_operator.changes.layout import adopt_layout
from dss_operator.changes.scaling import scale
from dss_operator.changes.upgrade import upgrade
from dss_operator.clients.kube import PODS, ApiError, Kube
from dss_operator.clients.node_client import NodeClient
from dss_operator.observe.members import pods_by_member
from dss_operator.observe.redis_pair import redis_pods
from dss_operator.plan.last_applied import (
    REDIS_STAGE,
    Stage,
    last_applied_of,
    stage_of,
    with_counts,
    with_stage_annotations,
)
from dss_operator.state import Object, key_of

FILES_CHANGED: Final = "dss.io/files-changed"


async def next_stages(context: ReconcileContext, kube: Kube, nodes: NodeClient) -> dict[str, Stage]:
    """Take the next upgrade and scaling steps. Return each node role's new image and pod count.

    May raise ApiError or LeaseNotHeld.
    """
    stages = {role: stage_of(context.spec, context.observed, role) for role in ROLES}
    stages = await upgrade(context, stages, kube)
    upgrading = any(reason == "Upgrading" for reason, _ in context.findings.in_progress)
    stages = await adopt_layout(context, stages, nodes)
    return {r: await scale(context, r, stages[r], nodes, upgrading=upgrading) for r in ROLES}


def render_stages(context: ReconcileContext, stages: Mapping[str, Stage]) -> list[Object]:
    """Render the cluster's Kubernetes objects, except Secrets. May raise ConfigProblem.

    Each node role gets its image and pod count from `stages`, not from the spec.
    """
    spec = with_counts(context.spec, {role: stage.pods for role, stage in stages.items()})
    spec, ref = _with_running_defaults(spec, context), context.ref
    objects = {key_of(obj): obj for obj in render_objects(spec, ref)}
    for role, stage in stages.items():
        key = ("StatefulSet", f"{ref.name}-{role}")
        own = replace(spec, image=stage.image, feature_level_max=stage.level_max)
        if own != spec:
            objects[key] = next(obj for obj in render_objects(own, ref) if key_of(obj) == key)
        objects[key] = with_stage_annotations(objects[key], stage)
    if ref.pair_names:
        redis = objects["StatefulSet", f"{ref.name}-redis"]
        redis["metadata"]["annotations"] = {REDIS_STAGE: ref.redis_stage}
    if (cache := stages["cache"]).in_transit:  # leave the peer list before the pods stop
        listed = with_counts(spec, {"cache": min(cache.pods, context.spec.cache.replicas)})
        peers = peers_config_map(listed, ref)
        objects[key_of(peers)] = peers
    return list(objects.values())


def _with_running_defaults(spec: DSSCluster, context: ReconcileContext) -> DSSCluster:
    """Fill in unset Redis, Prometheus and Grafana images with the ones that are deployed.

    An operator upgrade that brings newer default images then restarts nothing.
    """

    def image(component: str, requested: str) -> str:
        last_applied = (
            last_applied_of(context.observed, f"{spec.name}-{component}")
            if context.ever_ready
            else None
        )
        return requested or (last_applied.images.get(component, "") if last_applied else "")

    prometheus, grafana = spec.monitoring.prometheus, spec.monitoring.grafana
    return replace(
        spec,
        redis=replace(spec.redis, image=image("redis", spec.redis.image)),
        monitoring=replace(
            spec.monitoring,
            prometheus=replace(prometheus, image=image("prometheus", prometheus.image)),
            grafana=replace(grafana, image=image("grafana", grafana.image)),
        ),
    )


async def refresh_mounted_files(context: ReconcileContext, kube: Kube) -> None:
    """Annotate the pods of the members, Prometheus and a Redis with TLS, to refresh their files.

    Without a change to the pod, a kubelet refreshes ConfigMaps and Secrets only about once a
    minute.
    """
    patch = {"metadata": {"annotations": {FILES_CHANGED: f"{context.now:.0f}"}}}
    pods = list(pods_by_member(context.observed).values())
    # Prometheus needs its new token as soon as the nodes have a new cluster secret.
    if prometheus := context.observed.pods.get(f"{context.ref.name}-prometheus-1"):
        pods.append(prometheus)
    redis = redis_pods(context.observed, context.ref.name).values()
    for pod in [*pods, *redis] if context.spec.tls.enabled else pods:
        try:
            await kube.merge(PODS, context.ref.namespace, pod["metadata"]["name"], patch)
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
